//! Byte streams over any transport.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::sockopt::{self, Timeout};

/// One stream between the hosts. A connection has one or more.
///
/// Its two directions are used by two threads at the same time. TLS libraries with one object for
/// both directions need an adapter, such as a pair of sockets and a thread that copies.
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

    /// A TCP connection.
    pub fn tcp(stream: TcpStream) -> io::Result<Self> {
        // Disable Nagle's algorithm, so that a page that the guest is waiting for is sent
        // immediately.
        stream.set_nodelay(true)?;
        // Enable keepalive. Otherwise the connection to a host that has lost power or its network
        // would stay open for hours.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, PEER_TIMEOUT / 2)?;
        sockopt::set_tcp_keepintvl(&stream, PEER_TIMEOUT / 5)?;
        let silence = u32::try_from(PEER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(&stream, silence)?;
        let (reader, closer) = (stream.try_clone()?, stream.try_clone()?);
        let socket = Some(stream.try_clone()?.into());
        let channel = Self::new(reader, stream, move |how| {
            // Ignore errors, which mean that the socket is already closed.
            let _ = closer.shutdown(how);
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
