//! Open character devices: the host side of serial and virtio ports.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use linux_guests::output;
use machine::devices::virtio_console::Terminal;
use parking_lot::Mutex;
use rustix::net::Shutdown;

use super::chardev_config::{Backend, ChardevConfig, Socket};
use super::host_io::{SocketFile, open_output, pipe, serve_connections, standard_input};

/// A character device. It receives guest output, and supplies guest input.
#[derive(Debug)]
pub struct Chardev {
    output: Output,
    log: Option<File>,
    input: ChardevInput,
    /// The first write error that has not been reported.
    lost: Option<io::Error>,
}

#[derive(Debug)]
enum Output {
    Null,
    Stdio,
    File(File),
    /// Output that a separate thread writes to the peer, because the peer may read slowly.
    Peer(Writer),
}

#[derive(Debug)]
struct Writer {
    chunks: Option<Sender<Vec<u8>>>,
    peer: Arc<Peer>,
    /// Signalled when the writer thread has drained its queue.
    drained: Receiver<()>,
}

/// The input half of a character device.
#[derive(Debug, Default)]
pub struct ChardevInput {
    chunks: Option<Receiver<Vec<u8>>>,
    peer: Arc<Peer>,
    buffer: VecDeque<u8>,
    /// Unlinks the socket on drop.
    _file: Option<SocketFile>,
}

/// State shared between the I/O threads and the device.
#[derive(Debug, Default)]
struct Peer {
    is_connected: AtomicBool,
    /// Bytes of guest output that are still queued.
    unsent: AtomicUsize,
    /// Input chunks that are still queued.
    unread: AtomicUsize,
    connection: Mutex<Option<File>>,
}

impl Chardev {
    /// Opens the backend. Blocks if it is a server socket that waits for a client.
    pub fn open(stream: &ChardevConfig) -> Result<Self, crate::Error> {
        let (output, input) = match &stream.to {
            Backend::Null => (Output::Null, ChardevInput::default()),
            Backend::Stdio => (
                Output::Stdio,
                ChardevInput::from_file(standard_input().context("stdin")?),
            ),
            Backend::File(path) => (Output::File(open_output(path)?), ChardevInput::default()),
            Backend::Pipe(path) => {
                let (from, to) = pipe(path)?;
                let input = ChardevInput::from_file(from);
                (Output::Peer(Writer::to_file(to)), input)
            }
            Backend::Socket(socket) => {
                let peer = Arc::<Peer>::default();
                let input = ChardevInput::from_socket(socket, &peer)?;
                (Output::Peer(Writer::new(peer)), input)
            }
        };
        let log = stream.log.as_deref().map(open_output).transpose()?;
        // Mark a backend without input as connected, because it has no peer to wait for.
        if input.chunks.is_none() {
            input.peer.is_connected.store(true, Ordering::Release);
        }
        Ok(Self {
            output,
            log,
            input,
            lost: None,
        })
    }

    /// Writes guest output.
    ///
    /// # Errors
    ///
    /// Returns the I/O error and the number of bytes written. Output to a disconnected peer is
    /// dropped without an error.
    pub fn put(&mut self, bytes: &[u8]) -> Result<(), (io::Error, usize)> {
        if let Some(log) = &self.log {
            output::write_all(log, bytes)?;
        }
        match &mut self.output {
            Output::Null => Ok(()),
            Output::Stdio => output::write_all(io::stdout(), bytes),
            Output::File(file) => output::write_all(file, bytes),
            Output::Peer(writer) => {
                writer.write(bytes);
                Ok(())
            }
        }
    }

    /// Separates output from input.
    pub(crate) fn split(mut self) -> (Self, ChardevInput) {
        let input = std::mem::take(&mut self.input);
        (self, input)
    }
}

impl Terminal for Chardev {
    fn show(&mut self, text: &[u8]) {
        if let Err((reason, _)) = self.put(text) {
            self.lost.get_or_insert(reason);
        }
    }

    fn take_error(&mut self) -> Option<io::Error> {
        self.lost.take()
    }

    fn has_input(&self) -> bool {
        self.input.has_data()
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        self.input.fill_buffer();
        &mut self.input.buffer
    }

    fn has_room(&self) -> bool {
        match &self.output {
            Output::Peer(writer) => writer.peer.unsent.load(Ordering::Acquire) < UNSENT_MAX,
            _ => true,
        }
    }

    /// Whether a peer is connected. After a disconnect, this stays true until the guest has read
    /// the remaining input.
    fn is_connected(&self) -> bool {
        self.input.peer.is_connected.load(Ordering::Acquire) || self.input.has_data()
    }
}

impl ChardevInput {
    /// Takes the input that has arrived.
    pub fn take(&mut self) -> Vec<u8> {
        self.fill_buffer();
        self.buffer.drain(..).collect()
    }

    fn has_data(&self) -> bool {
        !self.buffer.is_empty() || self.peer.unread.load(Ordering::Acquire) > 0
    }

    fn fill_buffer(&mut self) {
        while self.buffer.len() < CHUNK_SIZE
            && let Some(chunk) = self.chunks.as_ref().and_then(|all| all.try_recv().ok())
        {
            self.buffer.extend(chunk);
            self.peer.unread.fetch_sub(1, Ordering::AcqRel);
        }
    }

    fn from_file(file: File) -> Self {
        let peer = Arc::<Peer>::default();
        peer.is_connected.store(true, Ordering::Release);
        let (sender, chunks) = mpsc::sync_channel(QUEUE_LENGTH);
        let shared = Arc::clone(&peer);
        thread::spawn(move || {
            forward_input(&file, &shared, &sender);
            shared.is_connected.store(false, Ordering::Release);
        });
        Self {
            chunks: Some(chunks),
            peer,
            ..Self::default()
        }
    }

    fn from_socket(socket: &Socket, peer: &Arc<Peer>) -> Result<Self> {
        let (sender, chunks) = mpsc::sync_channel(QUEUE_LENGTH);
        let shared = Arc::clone(peer);
        let file = serve_connections(socket, move |connection| {
            serve(&connection, &shared, &sender);
        })?;
        Ok(Self {
            chunks: Some(chunks),
            peer: Arc::clone(peer),
            buffer: VecDeque::new(),
            _file: file,
        })
    }
}

impl Writer {
    fn new(peer: Arc<Peer>) -> Self {
        let (chunks, queue) = mpsc::channel::<Vec<u8>>();
        let (end, drained) = mpsc::channel();
        let shared = Arc::clone(&peer);
        thread::spawn(move || {
            for chunk in queue {
                let connection = shared.connection();
                // Without a peer, output is dropped.
                let _ = connection.map(|to| output::write_all(to, &chunk));
                shared.unsent.fetch_sub(chunk.len(), Ordering::AcqRel);
            }
            let _ = end.send(());
        });
        Self {
            chunks: Some(chunks),
            peer,
            drained,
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
        if let Some(chunks) = &self.chunks {
            let _ = chunks.send(bytes.to_vec());
        }
    }
}

/// Drains the queue, with a timeout in case the peer does not read.
impl Drop for Writer {
    fn drop(&mut self) {
        self.chunks = None;
        let _ = self.drained.recv_timeout(DRAIN_TIMEOUT);
    }
}

impl Peer {
    fn connection(&self) -> Option<File> {
        let connection = self.connection.lock();
        connection.as_ref().and_then(|file| file.try_clone().ok())
    }

    fn set_connection(&self, file: Option<File>) {
        self.is_connected.store(file.is_some(), Ordering::Release);
        *self.connection.lock() = file;
    }
}

/// Serves one connection until it closes.
fn serve(connection: &File, peer: &Peer, sender: &SyncSender<Vec<u8>>) {
    let Ok(shared) = connection.try_clone() else {
        return;
    };
    peer.set_connection(Some(shared));
    forward_input(connection, peer, sender);
    peer.set_connection(None);
    // Unblocks the writer thread.
    let _ = rustix::net::shutdown(connection, Shutdown::Both);
}

fn forward_input(mut from: &File, peer: &Peer, sender: &SyncSender<Vec<u8>>) {
    let mut bytes = [0; CHUNK_SIZE];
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

/// The size of one read.
const CHUNK_SIZE: usize = 16 << 10;
/// The input queue's length, in chunks. A full queue blocks the sender.
const QUEUE_LENGTH: usize = 16;
/// Queued output bytes at which the guest gets backpressure.
const UNSENT_MAX: usize = 1 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_error_is_reported_once() {
        let stream = ChardevConfig {
            to: Backend::File("/dev/full".into()),
            log: None,
            is_multiplexed: false,
        };
        let mut end = Chardev::open(&stream).unwrap();
        end.show(b"lost");
        let error = end.take_error().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(end.take_error().is_none());
    }
}
