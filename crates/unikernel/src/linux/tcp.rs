//! Sockets for TCP as open files.

use alloc::sync::Arc;
use core::net::SocketAddrV4;
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP, S_IFSOCK};
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp::{self, RecvError, State};
use syscalls::Errno;

use super::Result;
use super::open::Object;
use super::watch::Watchers;
use crate::net::{self, stack};
use crate::shared::Shared;

/// A socket in any state.
pub(super) struct Socket {
    role: Shared<Role>,
    /// Reading was shut down.
    is_deaf: AtomicBool,
    watchers: Arc<Watchers>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    /// A new socket, with the address to which it is bound, or zeros.
    New(SocketAddrV4),
    Listener(SocketAddrV4),
    /// `is_new` until the result of connecting was reported.
    Connection {
        handle: SocketHandle,
        is_new: bool,
    },
}

impl From<net::Error> for Errno {
    fn from(error: net::Error) -> Self {
        match error {
            net::Error::Adapter(_) | net::Error::NoAddress => Self::ENETDOWN,
            net::Error::InvalidAddress => Self::EADDRNOTAVAIL,
            net::Error::Port => Self::EADDRINUSE,
            net::Error::Refused => Self::ECONNREFUSED,
            net::Error::Reset => Self::ECONNRESET,
            net::Error::Closed => Self::ENOTCONN,
            net::Error::Memory => Self::ENOMEM,
        }
    }
}

impl Socket {
    pub(super) fn new(role: Role) -> Self {
        Self {
            role: Shared::new(role),
            is_deaf: AtomicBool::new(false),
            watchers: Arc::default(),
        }
    }

    pub(super) fn role(&self) -> Role {
        self.role.with(|role| *role)
    }

    pub(super) fn set(&self, new: Role) {
        self.role.with(|role| *role = new);
        // Waiting threads must register with the new state.
        self.watchers.wake_all();
    }

    pub(super) fn tcp<T>(
        &self,
        call: impl FnOnce(&mut tcp::Socket<'static>) -> Result<T>,
    ) -> Result<T> {
        let Role::Connection { handle, .. } = self.role() else {
            return Err(Errno::ENOTCONN);
        };
        stack::with(|stack| Ok(call(stack.socket(handle))))?
    }

    /// Takes the error of a failed attempt to connect; it is reported once.
    pub(super) fn take_error(&self) -> u32 {
        let Role::Connection {
            handle,
            is_new: true,
        } = self.role()
        else {
            return 0;
        };
        match self.tcp(|tcp| Ok(tcp.state())) {
            Ok(State::Closed) => Errno::ECONNREFUSED.into_raw().cast_unsigned(),
            Ok(State::SynSent) => 0,
            _ => {
                self.role.with(|role| {
                    *role = Role::Connection {
                        handle,
                        is_new: false,
                    };
                });
                0
            }
        }
    }

    /// Makes reads return the end of the stream after the data received so far.
    pub(super) fn stop_listening(&self) {
        self.is_deaf.store(true, Ordering::Relaxed);
        self.watchers.wake_all();
    }

    pub(super) fn peek(&self, into: &mut [u8]) -> Result {
        self.tcp(|tcp| received(tcp.peek_slice(into), into.len()))
    }
}

fn received(result: core::result::Result<usize, RecvError>, wanted: usize) -> Result {
    match result {
        Ok(0) if wanted > 0 => Err(Errno::EAGAIN),
        Ok(count) => Ok(count),
        Err(RecvError::Finished) => Ok(0),
        Err(RecvError::InvalidState) => Err(Errno::ECONNRESET),
    }
}

impl Object for Socket {
    fn read(&self, into: &mut [u8]) -> Result {
        self.tcp(|tcp| {
            if tcp.state() == State::SynSent {
                return Err(Errno::EAGAIN);
            }
            match received(tcp.recv_slice(into), into.len()) {
                Err(Errno::EAGAIN) if self.is_deaf.load(Ordering::Relaxed) => Ok(0),
                received => received,
            }
        })
    }

    fn write(&self, from: &[u8]) -> Result {
        if let Role::New(_) = self.role() {
            return Err(Errno::EPIPE);
        }
        self.tcp(|tcp| match tcp.send_slice(from) {
            Ok(0) if !from.is_empty() => Err(Errno::EAGAIN),
            Ok(count) => Ok(count),
            Err(_) if tcp.state() == State::SynSent => Err(Errno::EAGAIN),
            Err(_) => Err(Errno::EPIPE),
        })
    }

    fn ready(&self) -> u32 {
        match self.role() {
            Role::New(_) => POLLOUT | POLLHUP,
            Role::Listener(at) => {
                let has_come = stack::with(|stack| Ok(stack.has_come(at.port())));
                if has_come == Ok(true) { POLLIN } else { 0 }
            }
            Role::Connection { .. } => {
                let ready = self.tcp(|tcp| {
                    Ok(match tcp.state() {
                        State::SynSent | State::SynReceived => 0,
                        State::Closed => POLLIN | POLLOUT | POLLERR | POLLHUP | POLLRDHUP,
                        _ => {
                            let is_over = !tcp.may_recv() || self.is_deaf.load(Ordering::Relaxed);
                            let can_read = if is_over || tcp.can_recv() { POLLIN } else { 0 };
                            let can_write = if tcp.can_send() { POLLOUT } else { 0 };
                            let rest = if is_over && !tcp.can_recv() {
                                POLLRDHUP
                            } else {
                                0
                            };
                            can_read | can_write | rest
                        }
                    })
                });
                ready.unwrap_or(POLLERR)
            }
        }
    }

    fn watch(&self, events: u32, waker: &Waker) {
        self.watchers.add(waker);
        let all = Waker::from(Arc::clone(&self.watchers));
        match self.role() {
            Role::New(_) => {}
            Role::Listener(at) => {
                // A closed listener wakes no thread.
                let _ = stack::with(|stack| {
                    stack.wake_by_next(at.port(), all);
                    Ok(())
                });
            }
            Role::Connection { .. } => {
                let _ = self.tcp(|tcp| {
                    tcp.register_recv_waker(&all);
                    if events & POLLOUT != 0 {
                        tcp.register_send_waker(&all);
                    }
                    Ok(())
                });
            }
        }
    }

    fn unread(&self) -> Result {
        self.tcp(|tcp| Ok(tcp.recv_queue()))
    }

    fn file_type(&self) -> u32 {
        S_IFSOCK
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let role = self.role();
        let _ = stack::with(|stack| {
            match role {
                Role::New(_) => {}
                Role::Listener(at) => stack.stop_listening(at.port()),
                Role::Connection { handle, .. } => stack.finish(handle),
            }
            Ok(())
        });
    }
}
