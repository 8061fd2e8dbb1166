//! TCP sockets with an API like `std::net`. They use the machine's first virtio network adapter.
//!
//! The address is obtained by DHCP, or from the command line: `ip=10.0.2.15/24 gateway=10.0.2.2`.

mod link;
pub(crate) mod stack;

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use embedded_io::{ErrorKind, ErrorType, Read, Write};
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp::{self, RecvError, State};

use crate::thread::{park, waker};
use crate::virtio::VirtioError;
use stack::with;

pub(crate) use stack::{may_sleep, receive, send};

/// Why a network operation has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The machine has no network adapter that the driver supports.
    Adapter(VirtioError),
    /// The machine has no IP address.
    NoAddress,
    /// The given address is not IPv4, or an address on the command line is invalid.
    InvalidAddress,
    /// The port is invalid or already in use.
    Port,
    /// There was no answer, or the connection was refused.
    Refused,
    /// The peer has reset the connection.
    Reset,
    /// This end of the connection is closed.
    Closed,
    /// There is no memory for another connection.
    Memory,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Adapter(error) => return error.fmt(f),
            Self::NoAddress => "no DHCP server gave an address; or set ip=ADDRESS/BITS",
            Self::InvalidAddress => {
                "no IPv4 address; on the command line ip=10.0.2.15/24 gateway=10.0.2.2"
            }
            Self::Port => "the port is in use or invalid",
            Self::Refused => "the connection was refused",
            Self::Reset => "the connection was reset",
            Self::Closed => "the connection is closed",
            Self::Memory => "no memory for another connection",
        })
    }
}

impl core::error::Error for Error {}

impl embedded_io::Error for Error {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused => ErrorKind::ConnectionRefused,
            Self::Reset => ErrorKind::ConnectionReset,
            Self::Closed => ErrorKind::NotConnected,
            Self::Port => ErrorKind::AddrInUse,
            Self::Memory => ErrorKind::OutOfMemory,
            _ => ErrorKind::AddrNotAvailable,
        }
    }
}

/// Conversion to a socket address, as in `std` but without name lookup. Accepts `"10.0.2.2:7"`,
/// `("10.0.2.2", 7)` and address types from `core::net`.
pub trait ToSocketAddrs {
    /// Returns the socket address, or `None` if it is not a valid IPv4 address.
    fn to_socket_addr(&self) -> Option<SocketAddrV4>;
}

impl ToSocketAddrs for str {
    fn to_socket_addr(&self) -> Option<SocketAddrV4> {
        self.parse().ok()
    }
}

impl ToSocketAddrs for SocketAddr {
    fn to_socket_addr(&self) -> Option<SocketAddrV4> {
        match self {
            Self::V4(address) => Some(*address),
            Self::V6(_) => None,
        }
    }
}

impl ToSocketAddrs for (&str, u16) {
    fn to_socket_addr(&self) -> Option<SocketAddrV4> {
        Some(SocketAddrV4::new(self.0.parse().ok()?, self.1))
    }
}

impl ToSocketAddrs for (Ipv4Addr, u16) {
    fn to_socket_addr(&self) -> Option<SocketAddrV4> {
        Some(SocketAddrV4::new(self.0, self.1))
    }
}

impl<T: ToSocketAddrs + ?Sized> ToSocketAddrs for &T {
    fn to_socket_addr(&self) -> Option<SocketAddrV4> {
        (**self).to_socket_addr()
    }
}

/// Returns this machine's IP address.
///
/// # Errors
///
/// Fails if the machine has no IP address.
pub fn address() -> Result<Ipv4Addr, Error> {
    with(|stack| Ok(stack.address()))
}

/// A TCP server socket, like `std::net::TcpListener`.
///
/// # Examples
///
/// ```no_run
/// use unikernel::io::Write;
/// use unikernel::net::TcpListener;
///
/// let listener = TcpListener::bind("0.0.0.0:7000")?;
/// for stream in listener.incoming() {
///     stream?.write_all(b"hello\n")?;
/// }
/// # Ok::<(), unikernel::net::Error>(())
/// ```
#[derive(Debug)]
pub struct TcpListener {
    port: u16,
}

/// A TCP connection, closed on drop. Use it through [`Read`] and [`Write`].
pub struct TcpStream {
    handle: SocketHandle,
}

impl TcpListener {
    /// Listens on the port of `address`, on all of this machine's addresses. Port 0 selects a free
    /// port, which [`local_addr`](Self::local_addr) reports.
    ///
    /// # Errors
    ///
    /// Fails if there is no network, or if the port is in use.
    pub fn bind(address: impl ToSocketAddrs) -> Result<Self, Error> {
        let port = address
            .to_socket_addr()
            .ok_or(Error::InvalidAddress)?
            .port();
        let port = with(|stack| stack.listen(port))?;
        Ok(Self { port })
    }

    /// Returns the address on which the socket listens.
    ///
    /// # Errors
    ///
    /// Never fails.
    pub fn local_addr(&self) -> Result<SocketAddr, Error> {
        Ok(SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.port)))
    }

    /// Waits for the next connection; returns it with the peer's address.
    ///
    /// # Errors
    ///
    /// Never fails.
    pub fn accept(&self) -> Result<(TcpStream, SocketAddr), Error> {
        loop {
            let accepted = with(|stack| Ok(stack.accept(self.port)))?;
            if let Some((handle, from)) = accepted {
                return Ok((TcpStream { handle }, from));
            }
            park();
        }
    }

    /// Returns an endless iterator over incoming connections.
    pub fn incoming(&self) -> impl Iterator<Item = Result<TcpStream, Error>> {
        core::iter::repeat_with(|| Ok(self.accept()?.0))
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        let _ = with(|stack| {
            stack.stop_listening(self.port);
            Ok(())
        });
    }
}

impl TcpStream {
    /// Connects to another machine.
    ///
    /// # Errors
    ///
    /// Fails if there is no network, or if the peer does not accept the connection.
    pub fn connect(address: impl ToSocketAddrs) -> Result<Self, Error> {
        let address = address.to_socket_addr().ok_or(Error::InvalidAddress)?;
        let stream = Self {
            handle: with(|stack| stack.connect(address))?,
        };
        loop {
            match stream
                .with_socket(|socket| (socket.state(), socket.register_send_waker(&waker())).0)?
            {
                State::SynSent | State::SynReceived => park(),
                State::Closed => return Err(Error::Refused),
                _ => return Ok(stream),
            }
        }
    }

    /// Returns the peer's address.
    ///
    /// # Errors
    ///
    /// Fails if the connection has ended.
    pub fn peer_addr(&self) -> Result<SocketAddr, Error> {
        self.with_socket(|socket| socket.remote_endpoint())?
            .map(|end| SocketAddr::new(IpAddr::from(end.addr), end.port))
            .ok_or(Error::Closed)
    }

    /// Ends the connection immediately: waiting reads and writes return [`Error::Reset`]. Data that
    /// was not sent yet is lost.
    ///
    /// # Errors
    ///
    /// Never fails.
    pub fn abort(&self) -> Result<(), Error> {
        self.with_socket(tcp::Socket::abort)
    }

    /// Sets `TCP_NODELAY`. When it is set, small segments are sent immediately, even if earlier
    /// data is still unacknowledged.
    ///
    /// # Errors
    ///
    /// Never fails.
    pub fn set_nodelay(&self, nodelay: bool) -> Result<(), Error> {
        self.with_socket(|socket| socket.set_nagle_enabled(!nodelay))
    }

    fn with_socket<R>(&self, f: impl FnOnce(&mut tcp::Socket<'static>) -> R) -> Result<R, Error> {
        with(|stack| Ok(f(stack.socket(self.handle))))
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        let _ = with(|stack| {
            stack.close(self.handle);
            Ok(())
        });
    }
}

impl ErrorType for TcpStream {
    type Error = Error;
}

impl ErrorType for &TcpStream {
    type Error = Error;
}

impl Read for &TcpStream {
    /// Waits for data. Returns 0 after the peer has closed its end.
    fn read(&mut self, into: &mut [u8]) -> Result<usize, Error> {
        loop {
            let read = self.with_socket(|socket| match socket.recv_slice(into) {
                Ok(0) if !into.is_empty() => {
                    socket.register_recv_waker(&waker());
                    None
                }
                Ok(count) => Some(Ok(count)),
                Err(RecvError::Finished) => Some(Ok(0)),
                Err(RecvError::InvalidState) => Some(Err(Error::Reset)),
            })?;
            match read {
                Some(read) => return read,
                None => park(),
            }
        }
    }
}

impl Write for &TcpStream {
    /// Waits until some of the bytes fit into the buffer.
    fn write(&mut self, from: &[u8]) -> Result<usize, Error> {
        loop {
            let written = self.with_socket(|socket| match socket.send_slice(from) {
                Ok(0) if !from.is_empty() => {
                    socket.register_send_waker(&waker());
                    None
                }
                Ok(count) => Some(Ok(count)),
                Err(_) => Some(Err(Error::Reset)),
            })?;
            match written {
                Some(written) => return written,
                None => park(),
            }
        }
    }

    /// Does nothing, because written data is sent no later than when the thread next blocks.
    fn flush(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

impl Read for TcpStream {
    fn read(&mut self, into: &mut [u8]) -> Result<usize, Error> {
        (&*self).read(into)
    }
}

impl Write for TcpStream {
    fn write(&mut self, from: &[u8]) -> Result<usize, Error> {
        (&*self).write(from)
    }

    fn flush(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

impl fmt::Debug for TcpStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TcpStream").field(&self.handle).finish()
    }
}
