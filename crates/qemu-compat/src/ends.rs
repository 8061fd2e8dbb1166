//! The host's ends of the guest's lines, once they are open.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use linux_guests::output;
use machine::virtio_console::Terminal;
use rustix::net::Shutdown;

use super::places::{SocketFile, attend_each, pipe, standard_input, write_to};
use super::stream::{Socket, Stream, To};

/// A line's end: what the guest says is written there, and what comes from there is for the guest.
#[derive(Debug)]
pub struct End {
    output: Output,
    log: Option<File>,
    input: Input,
    /// Why something is lost that the guest said on a port.
    lost: Option<io::Error>,
}

#[derive(Debug)]
enum Output {
    Nowhere,
    Standard,
    File(File),
    /// A thread writes, since whoever reads may be slow.
    Peer(Writer),
}

#[derive(Debug)]
struct Writer {
    pieces: Option<Sender<Vec<u8>>>,
    peer: Arc<Peer>,
    /// Says when all is written.
    ended: Receiver<()>,
}

/// What comes for the guest.
#[derive(Debug, Default)]
pub struct Input {
    pieces: Option<Receiver<Vec<u8>>>,
    peer: Arc<Peer>,
    typed: VecDeque<u8>,
    /// The socket's file, which goes with it.
    _file: Option<SocketFile>,
}

/// What the threads at an end and the guest's side know of each other.
#[derive(Debug, Default)]
struct Peer {
    /// Somebody is there.
    is_there: AtomicBool,
    /// Bytes that the guest said and nobody has read.
    unsent: AtomicUsize,
    /// Pieces that came and the guest has not read.
    unread: AtomicUsize,
    connection: Mutex<Option<File>>,
}

impl End {
    /// Opens what `stream` names.
    pub fn open(stream: &Stream) -> Result<Self, crate::Error> {
        let (output, input) = match &stream.to {
            To::Nowhere => (Output::Nowhere, Input::default()),
            To::Standard => (
                Output::Standard,
                Input::from_file(standard_input().context("stdin")?),
            ),
            To::File(path) => (Output::File(write_to(path)?), Input::default()),
            To::Pipe(path) => {
                let (from, to) = pipe(path)?;
                let input = Input::from_file(from);
                (Output::Peer(Writer::to_file(to)), input)
            }
            To::Socket(socket) => {
                let peer = Arc::<Peer>::default();
                let input = Input::from_socket(socket, &peer)?;
                (Output::Peer(Writer::new(peer)), input)
            }
        };
        let log = stream.log.as_deref().map(write_to).transpose()?;
        // Nobody types, and somebody listens.
        if input.pieces.is_none() {
            input.peer.is_there.store(true, Ordering::Release);
        }
        Ok(Self {
            output,
            log,
            input,
            lost: None,
        })
    }

    /// Writes what the guest says.
    ///
    /// # Errors
    ///
    /// With what the host says, and how many bytes were written before. To a peer who has gone it
    /// is lost, as on any line.
    pub fn put(&mut self, bytes: &[u8]) -> Result<(), (io::Error, usize)> {
        if let Some(log) = &self.log {
            output::write_all(log, bytes)?;
        }
        match &mut self.output {
            Output::Nowhere => Ok(()),
            Output::Standard => output::write_all(io::stdout(), bytes),
            Output::File(file) => output::write_all(file, bytes),
            Output::Peer(writer) => {
                writer.write(bytes);
                Ok(())
            }
        }
    }

    /// The two ways apart.
    pub(crate) fn split(mut self) -> (Self, Input) {
        let input = std::mem::take(&mut self.input);
        (self, input)
    }
}

impl Terminal for End {
    fn show(&mut self, text: &[u8]) {
        if let Err((reason, _)) = self.put(text) {
            self.lost.get_or_insert(reason);
        }
    }

    fn take_error(&mut self) -> Option<io::Error> {
        self.lost.take()
    }

    fn has_input(&self) -> bool {
        self.input.is_waiting()
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        self.input.fetch();
        &mut self.input.typed
    }

    fn has_room(&self) -> bool {
        match &self.output {
            Output::Peer(writer) => writer.peer.unsent.load(Ordering::Acquire) < UNSENT_MAX,
            _ => true,
        }
    }

    /// Until the guest has read all that somebody left.
    fn is_connected(&self) -> bool {
        self.input.peer.is_there.load(Ordering::Acquire) || self.input.is_waiting()
    }
}

impl Input {
    /// What has come since the last time.
    pub fn take(&mut self) -> Vec<u8> {
        self.fetch();
        self.typed.drain(..).collect()
    }

    fn is_waiting(&self) -> bool {
        !self.typed.is_empty() || self.peer.unread.load(Ordering::Acquire) > 0
    }

    fn fetch(&mut self) {
        while self.typed.len() < PIECE
            && let Some(piece) = self.pieces.as_ref().and_then(|all| all.try_recv().ok())
        {
            self.typed.extend(piece);
            self.peer.unread.fetch_sub(1, Ordering::AcqRel);
        }
    }

    fn from_file(file: File) -> Self {
        let peer = Arc::<Peer>::default();
        peer.is_there.store(true, Ordering::Release);
        let (sender, pieces) = mpsc::sync_channel(PIECES);
        let own = Arc::clone(&peer);
        thread::spawn(move || {
            read_all(&file, &own, &sender);
            own.is_there.store(false, Ordering::Release);
        });
        Self {
            pieces: Some(pieces),
            peer,
            ..Self::default()
        }
    }

    fn from_socket(socket: &Socket, peer: &Arc<Peer>) -> Result<Self> {
        let (sender, pieces) = mpsc::sync_channel(PIECES);
        let own = Arc::clone(peer);
        let file = attend_each(socket, move |connection| attend(&connection, &own, &sender))?;
        Ok(Self {
            pieces: Some(pieces),
            peer: Arc::clone(peer),
            typed: VecDeque::new(),
            _file: file,
        })
    }
}

impl Writer {
    fn new(peer: Arc<Peer>) -> Self {
        let (pieces, said) = mpsc::channel::<Vec<u8>>();
        let (end, ended) = mpsc::channel();
        let own = Arc::clone(&peer);
        thread::spawn(move || {
            for piece in said {
                let connection = own.connection();
                // To nobody it is lost, as on any line.
                let _ = connection.map(|to| output::write_all(to, &piece));
                own.unsent.fetch_sub(piece.len(), Ordering::AcqRel);
            }
            let _ = end.send(());
        });
        Self {
            pieces: Some(pieces),
            peer,
            ended,
        }
    }

    fn to_file(file: File) -> Self {
        let peer = Peer {
            connection: Mutex::new(Some(file)),
            ..Peer::default()
        };
        Self::new(Arc::new(peer))
    }

    fn write(&mut self, bytes: &[u8]) {
        self.peer.unsent.fetch_add(bytes.len(), Ordering::AcqRel);
        if let Some(pieces) = &self.pieces {
            let _ = pieces.send(bytes.to_vec());
        }
    }
}

/// The last words are written, unless nobody reads them.
impl Drop for Writer {
    fn drop(&mut self) {
        self.pieces = None;
        let _ = self.ended.recv_timeout(PATIENCE);
    }
}

impl Peer {
    fn connection(&self) -> Option<File> {
        let connection = self.connection.lock();
        let connection = connection.unwrap_or_else(PoisonError::into_inner);
        connection.as_ref().and_then(|file| file.try_clone().ok())
    }

    fn set_connection(&self, file: Option<File>) {
        self.is_there.store(file.is_some(), Ordering::Release);
        *self
            .connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = file;
    }
}

/// Sees to one connection until it ends.
fn attend(connection: &File, peer: &Peer, sender: &SyncSender<Vec<u8>>) {
    let Ok(own) = connection.try_clone() else {
        return;
    };
    peer.set_connection(Some(own));
    read_all(connection, peer, sender);
    peer.set_connection(None);
    // Whoever still writes there is to stop.
    let _ = rustix::net::shutdown(connection, Shutdown::Both);
}

fn read_all(mut from: &File, peer: &Peer, sender: &SyncSender<Vec<u8>>) {
    let mut bytes = [0; PIECE];
    loop {
        match from.read(&mut bytes) {
            Ok(count @ 1..) => {
                peer.unread.fetch_add(1, Ordering::AcqRel);
                if sender.send(bytes[..count].to_vec()).is_err() {
                    return;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => return,
        }
    }
}

/// Bytes that are read at once.
const PIECE: usize = 16 << 10;
/// Pieces that wait for the guest; a faster writer waits, too.
const PIECES: usize = 16;
/// Bytes that wait for a slow reader before the guest does.
const UNSENT_MAX: usize = 1 << 20;
/// How long the last words wait for one.
const PATIENCE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_full_disk_refuses_is_told_once() {
        let stream = Stream {
            to: To::File("/dev/full".into()),
            log: None,
            has_commands: false,
        };
        let mut end = End::open(&stream).unwrap();
        end.show(b"lost");
        let error = end.take_error().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(end.take_error().is_none());
    }
}
