//! Lets other threads forward and connect to a running guest's ports.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Sender};

/// A handle to an [`Outside`](super::Outside) network. Requests are carried out while its VM runs,
/// so the VM's own thread must not make them.
#[derive(Clone, Debug)]
pub struct Ports(Sender<PortRequest>);

#[derive(Debug)]
pub(super) enum PortRequest {
    Forward {
        address: SocketAddr,
        to: u16,
        reply: Sender<io::Result<u16>>,
    },
    Close {
        address: SocketAddr,
        reply: Sender<()>,
    },
    Connect {
        socket: UnixStream,
        to: u16,
    },
}

impl Ports {
    pub(super) fn new(commands: Sender<PortRequest>) -> Self {
        Self(commands)
    }

    /// As [`Outside::forward`](super::Outside::forward); the port is open when this returns.
    ///
    /// # Errors
    ///
    /// When the port is in use or privileged, or the VM has stopped.
    pub fn forward(&self, port: u16, to: u16) -> io::Result<u16> {
        self.forward_at((Ipv4Addr::LOCALHOST, port).into(), to)
    }

    pub(crate) fn forward_at(&self, address: SocketAddr, to: u16) -> io::Result<u16> {
        self.call(|reply| PortRequest::Forward { address, to, reply })?
    }

    /// Closes a forwarded port of the host. Its open connections continue.
    ///
    /// # Errors
    ///
    /// When the VM has stopped.
    pub fn close(&self, port: u16) -> io::Result<()> {
        self.close_at((Ipv4Addr::LOCALHOST, port).into())
    }

    pub(crate) fn close_at(&self, address: SocketAddr) -> io::Result<()> {
        self.call(|reply| PortRequest::Close { address, reply })
    }

    /// Connects to a TCP port of the guest without opening a port of the host. If the guest refuses
    /// the connection, the stream ends.
    ///
    /// # Errors
    ///
    /// When the host has no more sockets, or the VM has stopped.
    pub fn connect(&self, to: u16) -> io::Result<UnixStream> {
        let (ours, socket) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let sent = self.0.send(PortRequest::Connect { socket, to });
        sent.map(|()| ours).map_err(|_| machine_ended_error())
    }

    fn call<T>(&self, request: impl FnOnce(Sender<T>) -> PortRequest) -> io::Result<T> {
        let (reply, replies) = mpsc::channel();
        self.0
            .send(request(reply))
            .map_err(|_| machine_ended_error())?;
        replies.recv().map_err(|_| machine_ended_error())
    }
}

fn machine_ended_error() -> io::Error {
    io::Error::new(ErrorKind::NotConnected, "the machine has ended")
}
