//! Decides where a node may listen and connect, and whom it accepts.

use std::env;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::accept::Listener;
use crate::dial;
use crate::stream::Stream;
#[cfg(feature = "tls")]
use crate::tls::Tls;

/// How the connections of a cluster are protected. All its nodes and clients must choose alike.
///
/// A program usually calls [`from_env`](Self::from_env), which leaves the choice to its operator.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Security {
    /// Plain TCP within this host. Any address but a loopback address is refused.
    #[default]
    Loopback,
    /// Mutual TLS, on any address. Only the holders of the cluster's credentials are accepted.
    #[cfg(feature = "tls")]
    Tls(Tls),
    /// Plain TCP, on any address. Anyone who reaches a port can read and change all data.
    Insecure,
}

impl Security {
    /// The environment variable that [`from_env`](Self::from_env) reads.
    pub const VARIABLE: &str = "SOFTMETAL_CREDENTIALS";

    /// Loads the directory that `SOFTMETAL_CREDENTIALS` names, which the command
    /// `cluster-credentials` creates. The value `insecure` gives [`Insecure`](Self::Insecure), and
    /// no value gives [`Loopback`](Self::Loopback).
    ///
    /// # Errors
    ///
    /// If the directory cannot be used, or the program was built without the feature `tls`.
    pub fn from_env() -> io::Result<Self> {
        let value = env::var_os(Self::VARIABLE).unwrap_or_default();
        if value.is_empty() {
            return Ok(Self::Loopback);
        }
        if value == "insecure" {
            return Ok(Self::Insecure);
        }
        #[cfg(feature = "tls")]
        let loaded = Tls::from_directory(value.as_ref()).map(Self::Tls);
        #[cfg(not(feature = "tls"))]
        let loaded = Err(io::Error::other("this program lacks the feature `tls`"));
        loaded.map_err(|error| io::Error::other(format!("cannot use {}: {error}", Self::VARIABLE)))
    }

    /// Returns the credentials, if connections use TLS.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        match self {
            Self::Tls(tls) => Some(tls),
            Self::Loopback | Self::Insecure => None,
        }
    }

    /// Checks that a node may listen on `address`, or connect to it.
    ///
    /// # Errors
    ///
    /// `PermissionDenied` if that needs credentials. The message says how to get them.
    pub fn check(&self, address: SocketAddr) -> io::Result<()> {
        let is_loopback = address.ip().to_canonical().is_loopback();
        if is_loopback || !matches!(self, Self::Loopback) {
            return Ok(());
        }
        let text = format!(
            "{} is not a loopback address, so it needs credentials: run `cluster-credentials \
             DIRECTORY` once, copy that directory to each host, and name it in {}, which \
             `Security::from_env` reads",
            address.ip(),
            Self::VARIABLE
        );
        Err(io::Error::new(ErrorKind::PermissionDenied, text))
    }

    /// Returns the IP addresses of `address`, after [checking](Self::check) each of them.
    ///
    /// # Errors
    ///
    /// If the name is unknown, or one of its addresses is refused.
    pub fn resolve(&self, address: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
        let addresses = Vec::from_iter(address.to_socket_addrs()?);
        for address in &addresses {
            self.check(*address)?;
        }
        Ok(addresses)
    }

    /// Listens on `address`.
    ///
    /// # Errors
    ///
    /// If the address is [refused](Self::check), invalid or in use.
    pub fn listen(&self, address: impl ToSocketAddrs) -> io::Result<Port> {
        self.adopt(TcpListener::bind(&self.resolve(address)?[..])?)
    }

    /// Like [`listen`](Self::listen), for a listener that the caller has bound.
    ///
    /// # Errors
    ///
    /// If its address is [refused](Self::check).
    pub fn adopt(&self, listener: TcpListener) -> io::Result<Port> {
        self.check(listener.local_addr()?)?;
        Ok(Port {
            listener,
            security: self.clone(),
        })
    }

    /// Tries each IP address of `HOST:PORT` once, for at most `timeout`, which must not be zero.
    /// The stream blocks, and has `TCP_NODELAY`.
    ///
    /// # Errors
    ///
    /// If the address is [refused](Self::check), or no connection is made.
    pub fn dial(&self, address: &str, timeout: Duration) -> io::Result<Stream> {
        let mut socket = Err(ErrorKind::AddrNotAvailable.into());
        for address in self.resolve(address)? {
            socket = socket.or_else(|_| dial::connect(address, timeout));
        }
        let socket = socket?;
        #[cfg(feature = "tls")]
        if let Self::Tls(tls) = self {
            return tls.connect(socket, address);
        }
        Ok(Stream::plain(socket))
    }

    /// Protects a connection that the caller has accepted.
    ///
    /// # Errors
    ///
    /// If its own address is [refused](Self::check), or it has ended.
    pub fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        self.check(socket.local_addr()?)?;
        // Some systems refuse this option on a connection that was reset.
        socket
            .set_nodelay(true)
            .map_err(|_| ErrorKind::ConnectionAborted)?;
        #[cfg(feature = "tls")]
        if let Self::Tls(tls) = self {
            return Stream::encrypted(socket, tls.server()?.into());
        }
        Ok(Stream::plain(socket))
    }
}

#[cfg(feature = "tls")]
impl From<Option<Tls>> for Security {
    fn from(tls: Option<Tls>) -> Self {
        tls.map_or(Self::Loopback, Self::Tls)
    }
}

/// A listener that its [`Security`] permits, and whose connections have that protection.
#[derive(Debug)]
pub struct Port {
    listener: TcpListener,
    security: Security,
}

impl Port {
    /// The address on which it listens, with the port that the system has chosen.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Waits for a connection. If it is a stranger's, its first read or write fails.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub fn accept(&self) -> io::Result<Stream> {
        self.listener.set_nonblocking(false)?;
        self.security.accept(self.listener.accept()?.0)
    }
}

impl Listener for Port {
    type Stream = Stream;

    fn accept_nonblocking(&self) -> io::Result<Stream> {
        self.listener.set_nonblocking(true)?;
        let (socket, _) = self.listener.accept()?;
        socket.set_nonblocking(true)?;
        self.security.accept(socket)
    }
}
