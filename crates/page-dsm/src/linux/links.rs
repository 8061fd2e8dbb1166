//! The full mesh of connections between nodes.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::frame::{self, Hello, Inbox};
use super::peer_memory::{self, PeerMemory};
use crate::ConfigError;

/// The addresses of the nodes that share a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peers {
    /// All nodes are on this host, and use Unix sockets in this directory. Any process that may
    /// write there may join.
    Folder(PathBuf),
    /// Node n listens at the n-th address. Any process that can connect may join, and traffic is
    /// not encrypted.
    Tcp(Vec<SocketAddr>),
}

/// An error from [`Region::join`](super::Region::join).
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The configuration is invalid.
    #[error("these nodes cannot share a memory")]
    Config(#[from] ConfigError),
    /// `parts` is not a power of two, or the total number of subpages is 0 or exceeds 32 bits.
    #[error("{pages} pages cannot be split into {parts} parts each")]
    Parts {
        /// The number of pages.
        pages: u32,
        /// The number of parts per page.
        parts: u8,
    },
    /// The region could not be mapped or registered with userfaultfd.
    #[error(
        "userfaultfd is not available: it takes Linux 6.6 or later, and in a container a seccomp \
         profile that allows it"
    )]
    Memory(#[source] io::Error),
    /// The snapshot to restore the region from cannot be read.
    #[error("cannot read the snapshot")]
    Snapshot(#[source] io::Error),
    /// This node has no address.
    #[error("no address for node {0}")]
    NoAddress(u8),
    /// Not all nodes have connected in time, or a connection failed.
    #[error("cannot connect to all nodes")]
    Connect(#[source] io::Error),
    /// The given node was started with different options.
    #[error("node {0} has different options than this one")]
    OtherOptions(u8),
}

/// A connection to one node.
#[derive(Debug)]
pub(super) struct Link {
    stream: Stream,
    pub(super) inbox: Inbox,
    pub(super) outbox: Vec<u8>,
    sent: usize,
    /// The socket's buffer is full.
    pub(super) is_full: bool,
    /// A handle for reading the peer's memory directly, if that is possible.
    pub(super) peer_memory: Option<PeerMemory>,
}

/// The result of receiving data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// No data was available.
    Nothing,
    /// All available data was read. An EOF may still follow it.
    All,
    /// Some data was read, and more may be waiting.
    Some,
    /// The connection has ended.
    End,
}

#[derive(Debug)]
enum Stream {
    Unix(UnixStream),
    Tcp(TcpStream),
}

enum Listener {
    Unix(UnixListener),
    Tcp(TcpListener),
}

/// Connects to every node with a lower ID, and accepts a connection from every node with a higher
/// ID.
pub(super) fn connect(
    peers: &Peers,
    hello: &Hello,
    limit: usize,
    timeout: Duration,
    memory: BorrowedFd<'_>,
) -> Result<Vec<Option<Link>>, JoinError> {
    let deadline = Instant::now() + timeout;
    let (me, nodes) = (hello.node, hello.sequential.nodes);
    let listener = listen(peers, me)?;
    let mut links: Vec<Option<Link>> = (0..nodes).map(|_| None).collect();
    for node in 0..me {
        let stream = dial(peers, node, deadline)?;
        let (link, other) = handshake(stream, hello, limit, deadline, memory)?;
        if other != node {
            return Err(JoinError::OtherOptions(node));
        }
        links[usize::from(node)] = Some(link);
    }
    for _ in me + 1..nodes {
        let stream = accept(&listener, deadline).map_err(JoinError::Connect)?;
        let (link, node) = handshake(stream, hello, limit, deadline, memory)?;
        match links.get_mut(usize::from(node)) {
            Some(slot @ None) if node > me => *slot = Some(link),
            _ => return Err(JoinError::OtherOptions(node)),
        }
    }
    for link in links.iter().flatten() {
        link.stream.set_nonblocking().map_err(JoinError::Connect)?;
    }
    Ok(links)
}

fn listen(peers: &Peers, me: u8) -> Result<Listener, JoinError> {
    let listener = match peers {
        Peers::Folder(directory) => with_socket_path(directory, me, bind).and_then(|listener| {
            listener.set_nonblocking(true)?;
            Ok(Listener::Unix(listener))
        }),
        Peers::Tcp(addresses) => {
            let address = addresses.get(usize::from(me));
            let address = address.ok_or(JoinError::NoAddress(me))?;
            TcpListener::bind(address).and_then(|listener| {
                listener.set_nonblocking(true)?;
                Ok(Listener::Tcp(listener))
            })
        }
    };
    listener.map_err(JoinError::Connect)
}

/// Calls `f` with the socket path of a node. A path that is too long for `sockaddr_un` is shortened
/// through `/proc/self/fd`.
fn with_socket_path<T>(
    directory: &Path,
    node: u8,
    f: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let name = format!("{node}.sock");
    let path = directory.join(&name);
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return f(&path);
    }
    let directory = File::open(directory)?;
    let directory = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
    f(&directory.join(name))
}

/// Binds a Unix socket, replacing a stale socket file if nothing listens on it.
fn bind(path: &Path) -> io::Result<UnixListener> {
    let bound = UnixListener::bind(path);
    let in_use = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
    let is_socket = || fs::metadata(path).is_ok_and(|old| old.file_type().is_socket());
    if bound.as_ref().is_err_and(in_use) && is_socket() && UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
        return UnixListener::bind(path);
    }
    bound
}

/// Connects to `node`, retrying until it listens or the deadline passes.
fn dial(peers: &Peers, node: u8, deadline: Instant) -> Result<Stream, JoinError> {
    loop {
        let stream = match peers {
            Peers::Folder(directory) => {
                with_socket_path(directory, node, |path| UnixStream::connect(path))
                    .map(Stream::Unix)
            }
            Peers::Tcp(addresses) => {
                let address = addresses.get(usize::from(node));
                let address = address.ok_or(JoinError::NoAddress(node))?;
                let remaining = deadline.saturating_duration_since(Instant::now());
                let remaining = remaining.max(Duration::from_millis(1));
                TcpStream::connect_timeout(address, remaining)
                    .and_then(|stream| reject_self_connection(stream, address))
                    .map(Stream::Tcp)
            }
        };
        match stream {
            Ok(stream) => return Ok(stream),
            Err(error) if Instant::now() >= deadline => return Err(JoinError::Connect(error)),
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
    }
}

/// Rejects a socket that is connected to itself. This can happen when connecting to a local
/// ephemeral port on which nothing listens.
fn reject_self_connection(stream: TcpStream, address: &SocketAddr) -> io::Result<TcpStream> {
    if stream.local_addr()? == *address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

fn accept(listener: &Listener, deadline: Instant) -> io::Result<Stream> {
    loop {
        let accepted = match listener {
            Listener::Unix(listener) => listener.accept().map(|(stream, _)| Stream::Unix(stream)),
            Listener::Tcp(listener) => listener.accept().map(|(stream, _)| Stream::Tcp(stream)),
        };
        match accepted {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if Instant::now() >= deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Exchanges `Hello` messages and checks that both sides use the same options. Returns the link and
/// the peer's node ID.
fn handshake(
    mut stream: Stream,
    hello: &Hello,
    limit: usize,
    deadline: Instant,
    memory: BorrowedFd<'_>,
) -> Result<(Link, u8), JoinError> {
    let mut peer_memory = None;
    let mut exchange = || {
        let remaining = deadline.saturating_duration_since(Instant::now());
        stream.set_socket_options(remaining.max(Duration::from_millis(1)))?;
        let mut bytes = Vec::new();
        frame::write(hello, &mut bytes)?;
        stream.send_with_memory(&bytes, memory)?;
        let mut inbox = Inbox::new(limit);
        loop {
            if let Some(other) = inbox.next::<Hello>()? {
                return Ok((inbox, other));
            }
            // Read byte by byte, so as not to consume data that follows the handshake.
            peer_memory = stream
                .receive_with_memory(&mut inbox.spare_capacity()[..1])?
                .or_else(|| peer_memory.take());
            inbox.mark_filled(1);
        }
    };
    let (inbox, other) = exchange().map_err(JoinError::Connect)?;
    let node = other.node;
    let same = Hello {
        node,
        ..hello.clone()
    };
    if other != same {
        return Err(JoinError::OtherOptions(node));
    }
    let link = Link {
        stream,
        inbox,
        outbox: Vec::new(),
        sent: 0,
        is_full: false,
        peer_memory,
    };
    Ok((link, node))
}

const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum length of a unix socket's path, without the final zero.
const SOCKET_PATH_MAX: usize = 107;
/// The idle time after which TCP keepalive probes begin.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const USER_TIMEOUT: Duration = Duration::from_secs(30);

impl Link {
    /// Reads available data into the inbox. Set `check_eof` if epoll might not report that the peer
    /// has closed the connection.
    pub(super) fn receive(&mut self, check_eof: bool) -> Received {
        let received = self.receive_once();
        // Only TCP needs a second read to detect EOF; Unix sockets report it with `EPOLLHUP`.
        if received == Received::All && check_eof && matches!(self.stream, Stream::Tcp(_)) {
            return match self.receive_once() {
                Received::All => Received::Some,
                next => next,
            };
        }
        received
    }

    fn receive_once(&mut self) -> Received {
        let buffer = self.inbox.spare_capacity();
        let length = buffer.len();
        match self.stream.read(buffer) {
            Ok(0) => Received::End,
            Ok(count) => {
                self.inbox.mark_filled(count);
                if count < length {
                    Received::All
                } else {
                    Received::Some
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Received::Some,
            Err(error) if is_retryable(&error) => Received::Nothing,
            Err(_) => Received::End,
        }
    }

    /// Sends as much as the socket accepts.
    pub(super) fn send(&mut self) -> io::Result<()> {
        while self.has_output() {
            match self.stream.write(&self.outbox[self.sent..]) {
                Ok(count) => self.sent += count,
                Err(error) if is_retryable(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.outbox.clear();
        self.sent = 0;
        Ok(())
    }

    pub(super) fn has_output(&self) -> bool {
        self.sent < self.outbox.len()
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.stream {
            Stream::Unix(stream) => stream.as_fd(),
            Stream::Tcp(stream) => stream.as_fd(),
        }
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}

impl Stream {
    fn set_socket_options(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Self::Unix(stream) => {
                stream.set_nonblocking(false)?;
                stream.set_read_timeout(Some(timeout))
            }
            Self::Tcp(stream) => {
                stream.set_nonblocking(false)?;
                stream.set_nodelay(true)?;
                sockopt::set_socket_keepalive(stream, true)?;
                sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
                sockopt::set_tcp_keepintvl(stream, KEEPALIVE_IDLE / 2)?;
                let millis = u32::try_from(USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
                sockopt::set_tcp_user_timeout(stream, millis)?;
                stream.set_read_timeout(Some(timeout))
            }
        }
    }

    /// Sends `bytes`. On a Unix socket, also passes the file descriptor of this node's memory.
    fn send_with_memory(&mut self, bytes: &[u8], memory: BorrowedFd<'_>) -> io::Result<()> {
        match self {
            Self::Unix(stream) => peer_memory::send(stream, bytes, memory),
            Self::Tcp(stream) => stream.write_all(bytes),
        }
    }

    fn receive_with_memory(&mut self, byte: &mut [u8]) -> io::Result<Option<PeerMemory>> {
        match self {
            Self::Unix(stream) => peer_memory::receive(stream, byte),
            Self::Tcp(stream) => stream.read_exact(byte).map(|()| None),
        }
    }

    fn set_nonblocking(&self) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_nonblocking(true),
            Self::Tcp(stream) => stream.set_nonblocking(true),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Unix(stream) => stream.read(buffer),
            Self::Tcp(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Unix(stream) => stream.write(bytes),
            Self::Tcp(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
