//! `-netdev stream` and `-netdev socket`: Ethernet frames on a stream socket, each after its length
//! as four bytes in network order. The peer is a network stack such as passt or gvproxy, or another
//! machine.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use linux_guests::output;
use machine::network::Wire;
use parking_lot::Mutex;
use rustix::net::{Shutdown, sockopt};

use super::chardev_config::{Address, Socket};
use super::host_io::{SocketFile, connect, serve_connections};
use super::properties::Properties;

/// A network backend on a stream socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketNetdev {
    pub(crate) socket: Socket,
    /// The delay before a client reconnects.
    reconnect: Option<Duration>,
}

/// An open backend. It drops frames if the peer is absent or slow.
struct OpenNetdev {
    sent: SyncSender<Vec<u8>>,
    received: Receiver<Vec<u8>>,
    poll_at: u64,
    used_at: u64,
    _file: Option<SocketFile>,
}

type Peer = Arc<Mutex<Option<Arc<File>>>>;

impl SocketNetdev {
    pub(crate) fn from_stream(properties: &Properties) -> Result<Self> {
        let value = |name| {
            properties
                .get(name)
                .with_context(|| format!("it needs {name}"))
        };
        let address = match value("addr.type")? {
            "unix" if properties.is_on("addr.abstract", false) => {
                bail!("abstract sockets are not supported: use a path")
            }
            "unix" => Address::Unix(
                properties
                    .path("addr.path")
                    .context("it needs addr.path")?
                    .into(),
            ),
            "inet" => Address::Tcp(format!("{}:{}", value("addr.host")?, value("addr.port")?)),
            "fd" => Address::parse_inherited_fd(value("addr.str")?)?,
            other => bail!("addr.type={other}: it must be unix, inet or fd"),
        };
        let number = |name| {
            properties
                .get(name)
                .map(|text| text.parse().context(name))
                .transpose()
        };
        let seconds = number("reconnect")?.map(Duration::from_secs);
        let reconnect = number("reconnect-ms")?
            .map(Duration::from_millis)
            .or(seconds);
        Ok(Self {
            reconnect: reconnect.filter(|time| !time.is_zero()),
            ..Self::new(address, properties.is_on("server", false), properties)
        })
    }

    pub(crate) fn from_socket(properties: &Properties) -> Result<Self> {
        // QEMU defaults to all interfaces. Like `hostfwd`, this backend defaults to loopback.
        let tcp = |text: &str| match text.starts_with(':') {
            true => Address::Tcp(format!("127.0.0.1{text}")),
            false => Address::Tcp(text.to_owned()),
        };
        match ["listen", "connect", "fd"].map(|name| properties.get(name)) {
            [Some(at), None, None] => Ok(Self::new(tcp(at), true, properties)),
            [None, Some(to), None] => Ok(Self::new(tcp(to), false, properties)),
            [None, None, Some(number)] => Ok(Self::new(
                Address::parse_inherited_fd(number)?,
                false,
                properties,
            )),
            _ => bail!("it needs one of listen, connect and fd"),
        }
    }

    fn new(address: Address, is_server: bool, properties: &Properties) -> Self {
        let socket = Socket {
            address,
            is_server,
            waits: false,
            is_insecure: properties.is_on("insecure", false),
        };
        let reconnect = None;
        Self { socket, reconnect }
    }

    /// Connects or listens; threads read and write the socket.
    pub fn open(&self) -> Result<Box<dyn Wire>, crate::Error> {
        let (sent, outgoing) = mpsc::sync_channel::<Vec<u8>>(QUEUE);
        let (incoming, received) = mpsc::sync_channel(QUEUE);
        let peer = Peer::default();
        let shared = Arc::clone(&peer);
        let serve = move |socket| serve(socket, &shared, &incoming);
        let file = match self.reconnect.filter(|_| !self.socket.is_server) {
            None => serve_connections(&self.socket, serve).context("-netdev")?,
            Some(pause) => {
                let address = self.socket.address.clone();
                thread::spawn(move || {
                    loop {
                        connect(&address).into_iter().for_each(&serve);
                        thread::sleep(pause);
                    }
                });
                None
            }
        };
        thread::spawn(move || {
            for frame in outgoing {
                let socket = peer.lock().clone();
                let _ = socket.map(|socket| output::write_all(socket, &frame));
            }
        });
        Ok(Box::new(OpenNetdev {
            sent,
            received,
            poll_at: 0,
            used_at: 0,
            _file: file,
        }))
    }
}

/// Reads a peer's frames until it disconnects.
fn serve(socket: File, peer: &Peer, incoming: &SyncSender<Vec<u8>>) {
    let _ = sockopt::set_tcp_nodelay(&socket, true);
    let socket = Arc::new(socket);
    let set = |socket| *peer.lock() = socket;
    set(Some(Arc::clone(&socket)));
    let mut reader = BufReader::with_capacity(FRAME_MAX, &*socket);
    loop {
        match read_frame(&mut reader).map(|frame| incoming.send(frame)) {
            Ok(Ok(())) => continue,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                log::warn!("-netdev: {error}");
            }
            _ => {}
        }
        break;
    }
    set(None);
    let _ = rustix::net::shutdown(&*socket, Shutdown::Both);
}

fn read_frame(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > FRAME_MAX {
        let reason = format!("the peer sent a frame of {length} bytes, and was disconnected");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut frame = vec![0; length];
    from.read_exact(&mut frame).map(|()| frame)
}

impl Wire for OpenNetdev {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.used_at = now;
        self.poll_at = self.poll_at.min(now + BUSY_NS);
        if let Ok(length) = u32::try_from(frame.len()) {
            let _ = self.sent.try_send([&length.to_be_bytes(), frame].concat());
        }
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        // Frames that the guest has no buffers for stay in the socket.
        let capacity = BATCH.saturating_sub(frames.len());
        frames.extend(self.received.try_iter().take(capacity));
        let is_busy = now.saturating_sub(self.used_at) < IDLE_AFTER_NS;
        self.poll_at = now + if is_busy { BUSY_NS } else { QUIET_NS };
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.poll_at)
    }
}

/// The maximum frame size, as in QEMU.
const FRAME_MAX: usize = 68 << 10;
/// The queue length in each direction, in frames.
const QUEUE: usize = 1024;
const BATCH: usize = 64;
/// The intervals at which the socket is polled: `BUSY_NS` while the guest is sending, and
/// `QUIET_NS` while it is idle.
const BUSY_NS: u64 = 200_000;
const QUIET_NS: u64 = 2_000_000;
const IDLE_AFTER_NS: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixListener;

    use super::*;

    fn next_frame(wire: &mut dyn Wire) -> Vec<u8> {
        let mut frames = VecDeque::new();
        loop {
            wire.advance(0, &mut frames);
            match frames.pop_front() {
                Some(frame) => return frame,
                None => thread::yield_now(),
            }
        }
    }

    #[test]
    fn exchanges_frames_and_reconnects() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cable");
        let open = |more: &str| {
            let line = format!("stream,addr.type=unix,addr.path={}{more}", path.display());
            SocketNetdev::from_stream(&Properties::new(line))
                .unwrap()
                .open()
        };
        assert!(open("").is_err(), "nobody listens");
        let mut wire = open(",reconnect-ms=1").unwrap();
        let listener = UnixListener::bind(&path).unwrap();
        for _ in 0..2 {
            let (mut peer, _) = listener.accept().unwrap();
            peer.write_all(b"\0\0\0\x04pi").unwrap();
            peer.write_all(b"ng").unwrap();
            assert_eq!(next_frame(&mut *wire), b"ping");
            wire.send(b"pong", 0);
            assert_eq!(read_frame(&mut peer).unwrap(), b"pong");
            peer.write_all(&[0xff; 4]).unwrap();
            assert_eq!(peer.read(&mut [0]).unwrap(), 0);
        }
    }
}
