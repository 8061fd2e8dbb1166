//! The full mesh of connections between nodes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv, sockopt};
use tcp_mesh::{Acceptor, Inbox, Port, Security, frame};

use super::frame::{Hello, PROTOCOL_NAME, Packet};
use super::peer_memory::{self, PeerMemory};
use crate::ConfigError;

/// The addresses of the nodes that share a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peers {
    /// All nodes are on this host, and use Unix sockets in this directory. Any process that may
    /// write there may join.
    Folder(PathBuf),
    /// Node n listens at the n-th address. Addresses beyond loopback need credentials in
    /// [`Options::security`](super::Options::security).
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
        "the memory exceeds a limit, or userfaultfd is not available: it takes Linux 6.6 or later, \
         and in a container a seccomp profile that allows it"
    )]
    Memory(#[source] io::Error),
    /// The snapshot to restore the region from cannot be read, the nodes do not share the snapshot
    /// directory, or another cluster uses it.
    #[error("cannot use the snapshot directory")]
    Snapshot(#[source] io::Error),
    /// This node has no address.
    #[error("no address for node {0}")]
    NoAddress(u8),
    /// Not all nodes have connected in time, or a connection failed.
    #[error("cannot connect to all nodes")]
    Connect(#[source] io::Error),
    /// The given node was started with different options.
    #[error("node {0} has different options than this one, or another node uses its address")]
    OtherOptions(u8),
}

/// A connection to one node.
#[derive(Debug)]
pub(super) struct Link {
    stream: Stream,
    inbox: Inbox,
    /// Maximum length of a packet from the peer.
    limit: usize,
    pub(super) outbox: Vec<u8>,
    sent: usize,
    /// The socket's buffer is full.
    pub(super) is_full: bool,
    /// The first error. Linux reports a reset only once, and then acts as after an orderly close.
    failure: Option<io::ErrorKind>,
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
    Tcp(tcp_mesh::Stream),
}

enum Listener {
    Unix(UnixListener),
    Tcp(Port),
}

/// What has arrived of a peer's [`Hello`].
#[derive(Default)]
struct Greeting {
    inbox: Inbox,
    peer_memory: Option<PeerMemory>,
}

/// The connections of a node that is joining.
struct Mesh<'a> {
    peers: &'a Peers,
    security: &'a Security,
    hello: &'a Hello,
    limit: usize,
    memory: BorrowedFd<'a>,
    deadline: Instant,
    acceptor: Acceptor<Listener, Greeting>,
    links: Vec<Option<Link>>,
    /// The nodes that have not connected, or whose connection has ended since.
    missing: BTreeSet<u8>,
    /// The last node with other options.
    refused: Option<u8>,
    /// The last failure of TLS. It explains more than a later timeout.
    rejection: Option<io::Error>,
}

/// Connects to every node with a lower ID, and accepts a connection from every node with a higher
/// ID. A node with other options may belong to another cluster, so it is reported only if the right
/// node has not connected by the deadline. A node that restarts meanwhile is connected again.
pub(super) fn connect(
    peers: &Peers,
    security: &Security,
    hello: &Hello,
    limit: usize,
    timeout: Duration,
    memory: BorrowedFd<'_>,
) -> Result<Vec<Option<Link>>, JoinError> {
    let deadline = Instant::now() + timeout;
    let nodes = 0..hello.sequential.nodes;
    let mut mesh = Mesh {
        peers,
        security,
        hello,
        limit,
        memory,
        deadline,
        acceptor: Acceptor::new(listen(peers, security, hello.node)?),
        links: nodes.clone().map(|_| None).collect(),
        missing: nodes.filter(|&node| node != hello.node).collect(),
        refused: None,
        rejection: None,
    };
    match tcp_mesh::retry(|| Instant::now() >= deadline, || mesh.connect_missing()) {
        Ok(result) => result?,
        // A node that has connected and has not come back may have joined and then failed. The
        // protocol handles that like any later failure.
        Err(error) => {
            let is_absent = |node: &&u8| mesh.links[usize::from(**node)].is_none();
            if let Some(&node) = mesh.missing.iter().find(is_absent) {
                let cause = mesh.rejection.unwrap_or(error);
                return Err(join_error(peers, node, mesh.refused, &cause));
            }
        }
    }
    Ok(mesh.links)
}

impl Mesh<'_> {
    /// Tries each missing node once. The outer error is that of the first node that has never
    /// connected, and is worth another attempt.
    fn connect_missing(&mut self) -> io::Result<Result<(), JoinError>> {
        let mut cause = None;
        for node in self.missing.clone() {
            let result = if node < self.hello.node {
                self.open(node).map(Ok)
            } else {
                self.accept(node)
            };
            match result {
                Ok(Err(error)) => return Ok(Err(error)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    self.rejection = Some(error);
                }
                Err(error) if self.links[usize::from(node)].is_none() => {
                    cause.get_or_insert(error);
                }
                _ => {}
            }
        }
        if self.missing.is_empty() {
            return Ok(Ok(()));
        }
        for (node, link) in (0..).zip(&self.links) {
            if link.as_ref().is_some_and(Link::is_closed) {
                self.missing.insert(node);
            }
        }
        Err(cause.unwrap_or_else(|| io::ErrorKind::TimedOut.into()))
    }

    fn open(&mut self, node: u8) -> io::Result<()> {
        let mut stream = dial(self.peers, self.security, node, self.deadline)?;
        stream.send_hello(self.hello, self.memory)?;
        let mut greeting = Greeting::default();
        if greeting.receive(&mut stream)? != self.hello.of_node(node) {
            self.refused = Some(node);
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.add(node, stream, greeting)
    }

    /// Accepts one node, which need not be `awaited`. The inner error ends the join.
    fn accept(&mut self, awaited: u8) -> io::Result<Result<(), JoinError>> {
        let (mut stream, greeting, other) = self.acceptor.try_accept(recognize_node)?;
        // Answer before any check, so that both nodes can report a difference.
        stream.send_hello(self.hello, self.memory)?;
        let other = match other {
            Ok(other) => other,
            Err(error) => return Ok(Err(join_error(self.peers, awaited, None, &error))),
        };
        let is_expected = (self.hello.node + 1..self.hello.sequential.nodes).contains(&other.node);
        if !is_expected || other != self.hello.of_node(other.node) {
            self.refused = Some(other.node);
            return Err(io::ErrorKind::InvalidData.into());
        }
        // Nothing shows which of two running nodes with the same ID and options is the right one.
        let earlier = self.links[usize::from(other.node)].as_ref();
        if earlier.is_some_and(|link| !link.is_closed()) {
            let cause = io::Error::other("two nodes have this ID: stop the one of another cluster");
            return Ok(Err(join_error(self.peers, other.node, None, &cause)));
        }
        self.add(other.node, stream, greeting).map(Ok)
    }

    fn add(&mut self, node: u8, stream: Stream, greeting: Greeting) -> io::Result<()> {
        self.links[usize::from(node)] = Some(Link::new(stream, greeting, self.limit)?);
        self.missing.remove(&node);
        self.refused.take_if(|refused| *refused == node);
        Ok(())
    }
}

/// Explains why there is no connection to `node`. `refused` is the last node with other options.
fn join_error(peers: &Peers, node: u8, refused: Option<u8>, cause: &io::Error) -> JoinError {
    if let Some(refused) = refused {
        return JoinError::OtherOptions(refused);
    }
    let address = match peers {
        Peers::Folder(directory) => directory.display().to_string(),
        Peers::Tcp(addresses) => match addresses.get(usize::from(node)) {
            Some(address) => address.to_string(),
            None => "an unknown address".into(),
        },
    };
    let text = format!("node {node} at {address}: {cause}");
    JoinError::Connect(io::Error::new(cause.kind(), text))
}

/// Succeeds if the connection is from a node. The inner error is for a node of another version or
/// build, whose `Hello` cannot be decoded.
fn recognize_node(stream: &mut Stream, greeting: &mut Greeting) -> io::Result<io::Result<Hello>> {
    let hello = greeting.receive(stream);
    let body = greeting.inbox.unread().get(frame::HEADER_BYTES..);
    let names_protocol = body.is_some_and(|body| body.starts_with(PROTOCOL_NAME));
    match hello {
        Ok(hello) if hello.magic.starts_with(PROTOCOL_NAME) => Ok(Ok(hello)),
        Ok(_) => Err(io::ErrorKind::InvalidData.into()),
        Err(error) if names_protocol && error.kind() == io::ErrorKind::InvalidData => {
            Ok(Err(error))
        }
        Err(error) => Err(error),
    }
}

fn listen(peers: &Peers, security: &Security, me: u8) -> Result<Listener, JoinError> {
    let listener = match peers {
        Peers::Folder(directory) => with_socket_path(directory, me, bind).map(Listener::Unix),
        Peers::Tcp(addresses) => {
            let address = addresses.get(usize::from(me));
            security
                .listen(address.ok_or(JoinError::NoAddress(me))?)
                .map(Listener::Tcp)
        }
    };
    listener.map_err(|error| join_error(peers, me, None, &error))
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

/// Makes one attempt to connect to a node with a lower ID. Reads time out at the deadline.
fn dial(peers: &Peers, security: &Security, node: u8, deadline: Instant) -> io::Result<Stream> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let remaining = remaining.max(Duration::from_millis(1));
    match peers {
        Peers::Folder(directory) => {
            let stream = with_socket_path(directory, node, |path| UnixStream::connect(path))?;
            stream.set_read_timeout(Some(remaining))?;
            Ok(Stream::Unix(stream))
        }
        Peers::Tcp(addresses) => {
            // `listen` has found this node's address, so those of the lower IDs exist too.
            let stream = security.dial(&addresses[usize::from(node)].to_string(), remaining)?;
            stream.socket().set_read_timeout(Some(remaining))?;
            Ok(Stream::Tcp(stream))
        }
    }
}

impl tcp_mesh::Listener for Listener {
    type Stream = Stream;

    fn accept_nonblocking(&self) -> io::Result<Stream> {
        match self {
            Self::Unix(listener) => {
                listener.set_nonblocking(true)?;
                let (stream, _) = listener.accept()?;
                stream.set_nonblocking(true)?;
                Ok(Stream::Unix(stream))
            }
            Self::Tcp(listener) => listener.accept_nonblocking().map(Stream::Tcp),
        }
    }
}

impl Greeting {
    /// After `WouldBlock`, the next call continues the `Hello`.
    fn receive(&mut self, stream: &mut Stream) -> io::Result<Hello> {
        let reader = HelloReader {
            stream,
            peer_memory: &mut self.peer_memory,
        };
        let decode = |bytes: &[u8]| frame::decode(bytes, HELLO_BYTES_MAX);
        self.inbox.receive(reader, decode)
    }
}

/// Keeps the descriptor that comes with a `Hello`.
struct HelloReader<'a> {
    stream: &'a mut Stream,
    peer_memory: &'a mut Option<PeerMemory>,
}

impl Read for HelloReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Stream::Unix(stream) = self.stream else {
            return self.stream.read(buffer);
        };
        let (count, memory) = peer_memory::receive(stream, buffer)?;
        if memory.is_some() {
            *self.peer_memory = memory;
        }
        Ok(count)
    }
}

const HELLO_BYTES_MAX: usize = 256;
/// Maximum length of a unix socket's path, without the final zero.
const SOCKET_PATH_MAX: usize = 107;
/// The idle time after which TCP keepalive probes begin.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const USER_TIMEOUT: Duration = Duration::from_secs(30);

impl Link {
    fn new(stream: Stream, greeting: Greeting, limit: usize) -> io::Result<Self> {
        stream.set_socket_options()?;
        Ok(Self {
            stream,
            inbox: greeting.inbox,
            limit,
            outbox: Vec::new(),
            sent: 0,
            is_full: false,
            failure: None,
            peer_memory: greeting.peer_memory,
        })
    }

    fn is_closed(&self) -> bool {
        // A node that has sent packets has joined, so its end is a failure and no restart.
        if !self.inbox.unread().is_empty() {
            return false;
        }
        let peeked = recv(self, &mut [0], RecvFlags::PEEK);
        !matches!(peeked, Ok((_, 1..)) | Err(Errno::AGAIN | Errno::INTR))
    }

    /// Whether a network could cut this connection.
    pub(super) fn is_tcp(&self) -> bool {
        matches!(self.stream, Stream::Tcp(_))
    }

    /// Tells the peer that this node has ended. Closing alone sends a reset if input is unread.
    pub(super) fn announce_end(&self) {
        if let Stream::Tcp(stream) = &self.stream {
            // This fails only if the connection has ended already.
            let _ = stream.socket().shutdown(Shutdown::Write);
        }
    }

    /// Ends the connection, and returns whether the peer is known to have ended. A peer that may
    /// be running gets a reset, because it would take an orderly close for this node's end.
    pub(super) fn close(self) -> bool {
        let Stream::Tcp(stream) = &self.stream else {
            return true;
        };
        // This fails only for a descriptor that is no socket.
        let _ = sockopt::set_socket_linger(stream.socket(), Some(Duration::ZERO));
        // Linux gives `EPIPE` for a reset that follows an orderly close.
        matches!(
            self.failure,
            Some(io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe)
        )
    }

    /// Decodes the next packet, or returns `None` if it has not fully arrived.
    pub(super) fn next_packet(&mut self) -> io::Result<Option<Packet>> {
        self.inbox.take(|bytes| frame::decode(bytes, self.limit))
    }

    /// Reads available data into the inbox. Set `check_eof` if epoll might not report that the peer
    /// has closed the connection.
    pub(super) fn receive(&mut self, check_eof: bool) -> Received {
        let received = self.receive_once();
        // Only TCP needs a second read to detect EOF; Unix sockets report it with `EPOLLHUP`.
        if received == Received::All && check_eof && self.is_tcp() {
            return match self.receive_once() {
                Received::All => Received::Some,
                next => next,
            };
        }
        received
    }

    fn receive_once(&mut self) -> Received {
        // TLS returns one record at a time, so only `WouldBlock` shows that all were read.
        let is_encrypted = matches!(&self.stream, Stream::Tcp(stream) if !stream.is_plain());
        match self.inbox.fill(&mut self.stream) {
            Ok(is_full) if is_full || is_encrypted => Received::Some,
            Ok(_) => Received::All,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Received::Some,
            Err(error) if is_retryable(&error) => Received::Nothing,
            Err(error) => {
                self.failure.get_or_insert_with(|| error.kind());
                Received::End
            }
        }
    }

    /// Sends as much as the socket accepts.
    pub(super) fn send(&mut self) -> io::Result<()> {
        while self.has_output() {
            match self.stream.write(&self.outbox[self.sent..]) {
                Ok(count) => self.sent += count,
                Err(error) if is_retryable(&error) => return Ok(()),
                Err(error) => {
                    self.failure.get_or_insert_with(|| error.kind());
                    return Err(error);
                }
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
            Stream::Tcp(stream) => stream.socket().as_fd(),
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
    fn set_socket_options(&self) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_nonblocking(true),
            Self::Tcp(stream) => {
                let stream = stream.socket();
                sockopt::set_socket_keepalive(stream, true)?;
                sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
                sockopt::set_tcp_keepintvl(stream, KEEPALIVE_IDLE / 2)?;
                let millis = u32::try_from(USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
                sockopt::set_tcp_user_timeout(stream, millis)?;
                stream.set_nonblocking(true)
            }
        }
    }

    /// On a Unix socket, this also passes the file descriptor of this node's memory.
    fn send_hello(&mut self, hello: &Hello, memory: BorrowedFd<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        frame::encode(hello, &mut bytes)?;
        match self {
            Self::Unix(stream) => scm_rights::send(stream, &bytes, &[memory]),
            Self::Tcp(stream) => stream.write_all(&bytes),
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
