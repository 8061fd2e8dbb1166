//! The messages between a program and the servers of `rdd-ballista`. Not a stable interface.
//!
//! A message is a 64-bit little-endian length, then a postcard value.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub use serde_bytes::ByteBuf;
use tcp_mesh::tls::Tls;
use tcp_mesh::{Security, Stream};

pub use super::credentials::{Credentials, SERVER_NAME};
pub use crate::executor::address::ADDRESS_VARIABLE;
use crate::executor::address::{CLUSTER_SCHEME, invalid_address};

/// The environment variable that gives a worker the path of its executor's Unix socket.
pub const WORKER_VARIABLE: &str = "RDD_CLUSTER_WORKER";
/// The protocol name and version. Increment the version when the messages change.
const GREETING: &[u8; 8] = b"rdd-gw/3";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to the gateway. Each reply is a `Result<_, String>`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Starts a session that lasts as long as the connection. The reply is the session number.
    Open,
    /// Selects the session for the following requests.
    Attach(u64),
    /// Requests the cluster's [`Status`].
    Status,
    /// Stores a blob.
    Put(Blob, ByteBuf),
    /// Fetches a blob.
    Get(Blob),
    /// Runs the given partitions of a [`Blob::Stage`] as a Ballista job. The reply holds an
    /// optional [`Blob::Report`] for each partition.
    Run(u64, Vec<u64>),
    /// Waits until the session ends or, if no session is selected, until the gateway exits.
    AwaitEnd,
    /// Ties the executor with this ID to the connection. Ballista removes the executor when the
    /// connection closes.
    Register(String),
    /// Long-polls for new tasks, given the last generation number seen. The reply is a new
    /// generation number, or the same number after a timeout.
    AwaitTasks(u64),
    /// Asks whether the driver is still waiting for the report of this stage and partition.
    IsPending(u64, u64),
}

/// The state of a cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    /// The port of Ballista's scheduler, on the gateway's host.
    pub scheduler_port: u16,
    /// The Arrow Flight addresses of the executors.
    pub executors: Vec<String>,
    /// Number of tasks that can run at once.
    pub slots: usize,
}

/// Identifies a piece of data that the gateway stores for a session.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Blob {
    /// The driver's executable.
    Program,
    /// The driver's [`Invocation`].
    Invocation,
    /// A result that the driver recorded for workers to replay, identified by step number.
    Step(u64),
    /// The description of a submitted stage.
    Stage(u64),
    /// The outcome of a stage's partition, as a `Result<_, String>`.
    Report(u64, u64),
    /// A replica of a persisted partition, identified by file number.
    Copy(u64),
}

/// How the driver was started.
#[derive(Debug, Serialize, Deserialize)]
pub struct Invocation {
    /// The arguments, with the program's name first.
    pub arguments: Vec<OsString>,
    /// The environment variables for workers.
    pub variables: Vec<(OsString, OsString)>,
    /// The working directory.
    pub directory: OsString,
    /// The number of task slots that the cluster had when the driver connected.
    pub slots: usize,
}

/// A file of blocks on an executor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The executor's Arrow Flight address.
    pub executor: String,
    /// A random number that names the file.
    pub file: u64,
}

/// An executor's first message to a worker. Tasks follow as `(stage, partition)` pairs.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerSetup {
    /// Host and port of the gateway.
    pub gateway: String,
    /// The session's number.
    pub session: u64,
    /// The directory for spills.
    pub directory: PathBuf,
}

/// A worker's message to its executor during a task.
#[derive(Debug, Serialize, Deserialize)]
pub enum WorkerRequest {
    /// Requests the [`Location`] and local path for a new file.
    Create,
    /// Fetches a byte range of a file. The reply is an error, or a local path and range where the
    /// bytes can be read until the task ends.
    Fetch(Location, Range<u64>),
    /// Signals that the task has ended and its report is stored at the gateway.
    Done,
}

/// Returns the `HOST:PORT` of a cluster's address.
///
/// # Errors
///
/// If the address is not of the form `ballista://HOST:PORT`.
pub fn parse_address(address: &str) -> io::Result<&str> {
    let has_port = |rest: &&str| {
        rest.rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    address
        .strip_prefix(CLUSTER_SCHEME)
        .filter(has_port)
        .ok_or_else(|| invalid_address(address))
}

/// Encodes a message or blob.
///
/// # Errors
///
/// If the value cannot be serialized.
pub fn to_bytes(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(io::Error::other)
}

/// Decodes a message or blob.
///
/// # Errors
///
/// If the bytes do not encode a `T`.
pub fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes)
        .map_err(|error| io::Error::other(format!("a message cannot be decoded: {error}")))
}

/// Writes one message.
///
/// # Errors
///
/// If serializing or writing fails.
pub fn send(stream: &mut dyn Write, message: &impl Serialize) -> io::Result<()> {
    write_frame(stream, &to_bytes(message)?)
}

/// Reads one message.
///
/// # Errors
///
/// If reading fails, or the message does not encode a `T`.
pub fn receive<T: DeserializeOwned>(stream: &mut dyn Read) -> io::Result<T> {
    from_bytes(&read_frame(stream)?)
}

/// Writes one encoded message.
///
/// # Errors
///
/// If writing fails.
pub fn write_frame(stream: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    let mut stream = io::BufWriter::new(stream);
    stream.write_all(&(bytes.len() as u64).to_le_bytes())?;
    stream.write_all(bytes)?;
    stream.flush()
}

/// Reads one encoded message. The buffer grows as bytes arrive, so a bogus length prefix cannot
/// cause a large allocation.
///
/// # Errors
///
/// If reading fails, or the stream ends before the message does.
pub fn read_frame(stream: &mut dyn Read) -> io::Result<Vec<u8>> {
    let (mut length, mut bytes) = ([0; 8], Vec::new());
    stream.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    if stream.take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// Performs the gateway's handshake on a connection that it has accepted.
///
/// # Errors
///
/// If the client lacks the cluster's credentials, or speaks another protocol.
pub fn accept(socket: TcpStream, tls: &Tls) -> io::Result<Stream> {
    greet(Security::Tls(tls.clone()).accept(socket)?)
}

/// Performs a client's handshake on a connection to the gateway.
///
/// # Errors
///
/// If the gateway has other credentials, or speaks another protocol.
pub fn open(socket: TcpStream, tls: &Tls) -> io::Result<Stream> {
    socket.set_nodelay(true)?;
    greet(tls.connect(socket, SERVER_NAME)?)
}

/// Both sides send the greeting. From the gateway's, a client also learns that it was accepted.
fn greet(mut stream: Stream) -> io::Result<Stream> {
    stream.socket().set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    stream.write_all(GREETING)?;
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting)?;
    if greeting != *GREETING {
        return Err(io::Error::other("the peer is another server or version"));
    }
    stream.socket().set_read_timeout(None)?;
    Ok(stream)
}

/// A connection to the gateway.
#[derive(Debug)]
pub struct Gateway {
    connection: Stream,
}

impl Gateway {
    /// Connects to `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// If the gateway is unreachable, or the handshake fails.
    pub fn connect(address: &str, credentials: &Credentials) -> io::Result<Self> {
        let opened = TcpStream::connect(address).and_then(|socket| open(socket, &credentials.tls));
        let connection = opened.map_err(|error| {
            let advice = match error.kind() {
                io::ErrorKind::PermissionDenied => format!(
                    "set {} to a copy of that cluster's credentials, in place of {}",
                    Security::VARIABLE,
                    credentials.directory.display()
                ),
                _ => "start `rdd-ballista cluster` of this version there".to_owned(),
            };
            let message = format!("cannot connect to {address} ({error}): {advice}");
            io::Error::new(error.kind(), message)
        })?;
        Ok(Self { connection })
    }

    /// Selects an existing session.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the gateway rejects the request.
    pub fn in_session(mut self, session: u64) -> io::Result<Self> {
        self.call::<()>(&Request::Attach(session)).map(|()| self)
    }

    /// Returns the local and the remote IP address of the connection.
    ///
    /// # Errors
    ///
    /// If the socket is no longer connected.
    pub fn addresses(&self) -> io::Result<(IpAddr, IpAddr)> {
        let socket = self.connection.socket();
        Ok((socket.local_addr()?.ip(), socket.peer_addr()?.ip()))
    }

    /// Sends a request and returns its reply.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the gateway rejects the request.
    pub fn call<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<T> {
        from_bytes::<Result<T, String>>(&self.exchange(request)?)?.map_err(io::Error::other)
    }

    fn exchange(&mut self, request: &Request) -> io::Result<Vec<u8>> {
        let reply =
            send(&mut self.connection, request).and_then(|()| read_frame(&mut self.connection));
        reply.map_err(|error| {
            let message = format!("the scheduler is gone ({error}): restart it and the program");
            io::Error::new(error.kind(), message)
        })
    }

    /// Stores a blob.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the gateway rejects the request.
    pub fn put(&mut self, blob: Blob, bytes: Vec<u8>) -> io::Result<()> {
        self.call(&Request::Put(blob, bytes.into()))
    }

    /// Reads a blob.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the gateway rejects the request.
    pub fn get(&mut self, blob: Blob) -> io::Result<Vec<u8>> {
        self.call(&Request::Get(blob)).map(ByteBuf::into_vec)
    }
}
