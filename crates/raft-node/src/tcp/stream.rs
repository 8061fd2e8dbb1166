//! A connection with its handshake, and frames on it.

use std::io;
use std::time::Duration;

use rustix::net::sockopt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tcp_mesh::Security;
use tcp_mesh::tls::{explain_error, server_name};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::error::prefix_error_with;
use crate::frame;

/// A connection ends after this time without progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A client leaves a node that is silent for this long. Nodes of 0.1.3 send keepalives each second.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 64 << 10;
const PROTOCOL: &str = "raft-node 1";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Role {
    Peer,
    Client,
}

pub(super) type Writer = Box<dyn AsyncWrite + Send + Unpin>;

pub(super) struct Connection {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

impl Connection {
    pub(super) async fn open(
        address: &str,
        security: &Security,
        cluster: &str,
        role: Role,
    ) -> io::Result<Self> {
        let open = async {
            let resolved = Vec::from_iter(lookup_host(address).await?);
            let permitted = security.resolve(&resolved[..])?;
            let socket = configure(TcpStream::connect(&permitted[..]).await?)?;
            let mut connection = match security.tls() {
                Some(tls) => Self::new(
                    TlsConnector::from(tls.client_config())
                        .connect(server_name(address)?, socket)
                        .await?,
                ),
                None => Self::new(socket),
            };
            connection.send(&(PROTOCOL, cluster, role)).await?;
            let verdict: Result<(), String> = connection.reader.decode().await?;
            verdict.map(|()| connection).map_err(io::Error::other)
        };
        handshake(open).await.map_err(prefix_error_with(address))
    }

    /// Receives the handshake of an incoming connection. The remote side then waits to be accepted
    /// or refused.
    pub(super) async fn accept(
        socket: TcpStream,
        security: &Security,
        cluster: &str,
    ) -> io::Result<(Self, Result<Role, String>)> {
        handshake(async {
            let mut connection = match security.tls() {
                Some(tls) => Self::new(
                    TlsAcceptor::from(tls.server_config())
                        .accept(configure(socket)?)
                        .await?,
                ),
                None => Self::new(configure(socket)?),
            };
            let (protocol, theirs, role): (String, String, _) = connection.reader.decode().await?;
            let role = (protocol == PROTOCOL && theirs == cluster).then_some(role);
            Ok((
                connection,
                role.ok_or_else(|| {
                    format!("this is cluster {cluster:?} ({PROTOCOL}): check names and addresses")
                }),
            ))
        })
        .await
    }

    fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: Reader {
                stream: Box::new(reader),
                buffer: Vec::new(),
                start: 0,
                patience: None,
            },
            writer: Box::new(writer),
        }
    }

    pub(super) async fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.writer.write_all(&encode(value)?).await?;
        self.writer.flush().await
    }
}

async fn handshake<T>(steps: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = timeout(STALL_TIMEOUT, steps)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?;
    result.map_err(|error| {
        let error = explain_error(error);
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => io::Error::new(
                error.kind(),
                "the handshake has failed: the connection was cut, or only one side uses TLS",
            ),
            _ => error,
        }
    })
}

/// Sets the socket's options. The user timeout closes a stalled connection, because after a
/// partition TCP's retransmission backoff could delay the next packet by minutes.
fn configure(socket: TcpStream) -> io::Result<TcpStream> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, 12 * STALL_TIMEOUT)?;
    sockopt::set_tcp_user_timeout(&socket, 15_000)?;
    Ok(socket)
}

pub(super) struct Reader {
    stream: Box<dyn AsyncRead + Send + Unpin>,
    buffer: Vec<u8>,
    start: usize,
    /// The time without data after which a read fails.
    pub(super) patience: Option<Duration>,
}

impl Reader {
    /// Returns the next frame with its header.
    pub(super) async fn next(&mut self) -> io::Result<&[u8]> {
        loop {
            if let Some((_, length)) =
                frame::first(&self.buffer[self.start..]).map_err(invalid_frame_error)?
            {
                self.start += length;
                return Ok(&self.buffer[self.start - length..self.start]);
            }
            self.buffer.drain(..std::mem::take(&mut self.start));
            if self.buffer.is_empty() {
                self.buffer.shrink_to(2 * BUFFER_BYTES);
            }
            self.buffer.reserve(BUFFER_BYTES);
            let read = self.stream.read_buf(&mut self.buffer);
            let count = match self.patience {
                Some(patience) => timeout(patience, read).await??,
                None => read.await?,
            };
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    pub(super) async fn decode<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        frame::decode(&self.next().await?[frame::HEADER_BYTES..]).map_err(invalid_frame_error)
    }
}

pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(256);
    frame::push(value, &mut bytes)
        .map(|()| bytes)
        .map_err(invalid_frame_error)
}

/// Writes `buffer` and then the queued frames, in batches. The `T` that accompanies a frame is
/// dropped once the frame is written.
pub(super) async fn write_frames<T>(
    mut writer: Writer,
    mut buffer: Vec<u8>,
    frames: &mut mpsc::UnboundedReceiver<(Vec<u8>, T)>,
) -> io::Result<()> {
    let mut guards = Vec::new();
    loop {
        while buffer.len() < BUFFER_BYTES
            && let Ok((frame, guard)) = frames.try_recv()
        {
            buffer.extend(frame);
            guards.push(guard);
        }
        writer.write_all(&std::mem::take(&mut buffer)).await?;
        writer.flush().await?;
        guards.clear();
        let Some((frame, guard)) = frames.recv().await else {
            return Ok(());
        };
        buffer = frame;
        guards.push(guard);
    }
}

fn invalid_frame_error(error: frame::FrameError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
