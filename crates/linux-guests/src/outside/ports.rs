//! Lets other threads forward and connect to a running guest's ports.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Sender};

/// A handle to an [`Outside`](super::Outside) network. Requests are carried out while its VM runs,
/// so the VM's own thread must not make them.
#[derive(Clone, Debug)]
pub struct Ports(Sender<Order>);

#[derive(Debug)]
pub(super) enum Order {
    Forward {
        address: SocketAddr,
        to: u16,
        answer: Sender<io::Result<u16>>,
    },
    Close {
        address: SocketAddr,
        answer: Sender<()>,
    },
    Connect {
        socket: UnixStream,
        to: u16,
    },
}

impl Ports {
    pub(super) fn new(orders: Sender<Order>) -> Self {
        Self(orders)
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
        self.ask(|answer| Order::Forward {
            address,
            to,
            answer,
        })?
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
        self.ask(|answer| Order::Close { address, answer })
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
        let sent = self.0.send(Order::Connect { socket, to });
        sent.map(|()| ours).map_err(|_| gone())
    }

    fn ask<T>(&self, order: impl FnOnce(Sender<T>) -> Order) -> io::Result<T> {
        let (answer, answered) = mpsc::channel();
        self.0.send(order(answer)).map_err(|_| gone())?;
        answered.recv().map_err(|_| gone())
    }
}

fn gone() -> io::Error {
    io::Error::new(ErrorKind::NotConnected, "the machine has ended")
}
