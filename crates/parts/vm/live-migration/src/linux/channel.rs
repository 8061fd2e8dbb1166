//! Byte streams over any transport.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::sockopt::{self, Timeout};
use tcp_mesh::{Security, Stream};

/// One stream between the hosts. A connection has one or more.
///
/// Its two directions are used by two threads at the same time.
pub struct Channel {
    pub(super) reader: Box<dyn Read + Send>,
    pub(super) writer: Box<dyn Write + Send>,
    pub(super) close: Close,
    /// The underlying socket, if both directions use it directly. This allows pages to be
    /// transferred straight between the socket and guest memory.
    pub(super) socket: Option<OwnedFd>,
}

/// Closes a stream, from any thread.
pub(super) type Close = Box<dyn Fn(Shutdown) + Send + Sync>;

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel")
    }
}

impl Channel {
    /// Wraps any stream. `close` must shut down one or both directions, and unblock a pending read.
    /// The caller must have authenticated the other side.
    pub fn new(
        reader: impl Read + Send + 'static,
        writer: impl Write + Send + 'static,
        close: impl Fn(Shutdown) + Send + Sync + 'static,
    ) -> Self {
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
            close: Box::new(close),
            socket: None,
        }
    }

    /// A plain TCP connection within this host, from either side.
    ///
    /// # Errors
    ///
    /// If it is not on a loopback address. Use [`over`](Self::over) there.
    pub fn tcp(stream: TcpStream) -> io::Result<Self> {
        Self::over(Security::Loopback.accept(stream)?)
    }

    /// A connection from [`Security::dial`] or [`Port::accept`](super::Port::accept).
    ///
    /// # Errors
    ///
    /// If the TLS handshake fails. After `PermissionDenied`, further connections with the same
    /// credentials would fail too.
    pub fn over(stream: Stream) -> io::Result<Self> {
        let socket = stream.socket();
        // Enable keepalive. Otherwise the connection to a host that has lost power or its network
        // would stay open for hours.
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, PEER_TIMEOUT / 2)?;
        sockopt::set_tcp_keepintvl(socket, PEER_TIMEOUT / 5)?;
        let silence = u32::try_from(PEER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(socket, silence)?;
        socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        stream.handshake()?;
        socket.set_read_timeout(None)?;
        let socket = match stream.is_plain() {
            true => Some(socket.try_clone()?.into()),
            false => None,
        };
        let channel = Self::new(stream.clone(), stream.clone(), move |how| {
            // Ignore errors, which mean that the socket is already closed.
            let _ = stream.socket().shutdown(how);
        });
        Ok(Self { socket, ..channel })
    }

    /// Sets the read timeout, if this is a socket. `None` disables it.
    pub(super) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        if let Some(socket) = &self.socket {
            sockopt::set_socket_timeout(socket, Timeout::Recv, timeout)?;
        }
        Ok(())
    }

    /// A Unix socket.
    pub fn unix(stream: UnixStream) -> io::Result<Self> {
        let (reader, closer) = (stream.try_clone()?, stream.try_clone()?);
        let socket = Some(stream.try_clone()?.into());
        let channel = Self::new(reader, stream, move |how| {
            let _ = closer.shutdown(how);
        });
        Ok(Self { socket, ..channel })
    }
}

/// The time without an answer after which a TCP connection is closed.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the first message on a new socket.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
