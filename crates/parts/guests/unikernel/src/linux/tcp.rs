//! Implements the file operations for TCP sockets.

use alloc::sync::Arc;
use alloc::vec;
use core::net::SocketAddrV4;
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP, S_IFSOCK};
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp::{self, RecvError, State};
use syscalls::Errno;

use super::Result;
use super::open::FileOps;
use super::wait_queue::WaitQueue;
use crate::net::{self, stack};
use crate::shared::Shared;

/// A TCP socket, which may be new, listening or connected.
pub(super) struct Socket {
    state: Shared<SocketState>,
    /// Whether `shutdown` has closed the read side.
    is_read_shut_down: AtomicBool,
    /// Whether both ends are known to have closed their write sides.
    is_closed_by_both: AtomicBool,
    is_error_reported: AtomicBool,
    wait_queue: Arc<WaitQueue>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SocketState {
    /// A socket that is neither listening nor connected, with its bound address. The address is all
    /// zeros before `bind`.
    New(SocketAddrV4),
    Listener(SocketAddrV4),
    /// A connection. `is_connecting` is set by `connect`, and cleared once the handshake is known
    /// to have succeeded.
    Connection {
        handle: SocketHandle,
        is_connecting: bool,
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
    pub(super) fn new(state: SocketState) -> Self {
        Self {
            state: Shared::new(state),
            is_read_shut_down: AtomicBool::new(false),
            is_closed_by_both: AtomicBool::new(false),
            is_error_reported: AtomicBool::new(false),
            wait_queue: Arc::default(),
        }
    }

    pub(super) fn state(&self) -> SocketState {
        self.state.with(|state| *state)
    }

    /// Sets the state, and wakes the threads that wait on the socket.
    pub(super) fn set_state(&self, new: SocketState) {
        self.state.with(|state| *state = new);
        // Wake the waiting threads, so that they register their wakers with the new socket state.
        self.wait_queue.wake_all();
    }

    /// Calls `call` with the smoltcp socket. Fails with `ENOTCONN` if the socket has no connection.
    pub(super) fn with_tcp<T>(
        &self,
        call: impl FnOnce(&mut tcp::Socket<'static>) -> Result<T>,
    ) -> Result<T> {
        let SocketState::Connection {
            handle,
            is_connecting,
        } = self.state()
        else {
            return Err(Errno::ENOTCONN);
        };
        let (result, state) = stack::with(|stack| {
            let tcp = stack.socket(handle);
            Ok((call(tcp), tcp.state()))
        })?;
        // smoltcp does not record why a socket closed, so remember how far the connection got.
        if is_connecting && !matches!(state, State::SynSent | State::SynReceived | State::Closed) {
            let connected = SocketState::Connection {
                handle,
                is_connecting: false,
            };
            self.state.with(|state| *state = connected);
        }
        if matches!(state, State::Closing | State::LastAck | State::TimeWait) {
            self.is_closed_by_both.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Returns the error that ended the connection, unless a system call has reported it.
    fn pending_error(&self, tcp: &mut tcp::Socket<'static>) -> Option<Errno> {
        let is_orderly = self.is_closed_by_both.load(Ordering::Relaxed) && tcp.send_queue() == 0;
        let is_reported = self.is_error_reported.load(Ordering::Relaxed);
        if tcp.state() != State::Closed || is_orderly || is_reported {
            return None;
        }
        Some(match self.state() {
            SocketState::Connection {
                is_connecting: true,
                ..
            } => Errno::ECONNREFUSED,
            // Report `EPIPE` if the peer sent a FIN before the reset.
            _ if tcp.peek(0) == Err(RecvError::Finished) => Errno::EPIPE,
            _ => Errno::ECONNRESET,
        })
    }

    /// Marks the socket's error as reported, which clears `SO_ERROR` and `POLLERR`. Returns
    /// `error`.
    fn mark_error_reported(&self, error: Errno) -> Errno {
        self.is_error_reported.store(true, Ordering::Relaxed);
        error
    }

    /// Returns and clears `SO_ERROR`.
    pub(super) fn take_error(&self) -> u32 {
        match self.with_tcp(|tcp| Ok(self.pending_error(tcp))) {
            Ok(Some(error)) => self.mark_error_reported(error).into_raw().cast_unsigned(),
            _ => 0,
        }
    }

    /// Returns the result of `connect` and marks it as reported, or `EAGAIN` during the handshake.
    pub(super) fn take_connect_result(&self) -> Result {
        match self.with_tcp(|tcp| Ok(tcp.state()))? {
            State::SynSent | State::SynReceived => Err(Errno::EAGAIN),
            State::Closed => Err(self.mark_error_reported(Errno::ECONNREFUSED)),
            _ => Ok(0),
        }
    }

    /// Makes reads return the end of the stream after the data received so far.
    pub(super) fn shutdown_read(&self) {
        self.is_read_shut_down.store(true, Ordering::Relaxed);
        self.wait_queue.wake_all();
    }

    /// Calls `copy`, which reads or peeks up to `wanted` bytes, and translates its result.
    fn receive(
        &self,
        wanted: usize,
        copy: impl FnOnce(&mut tcp::Socket<'static>) -> core::result::Result<usize, RecvError>,
    ) -> Result {
        let is_shut_down = self.is_read_shut_down.load(Ordering::Relaxed);
        self.with_tcp(|tcp| {
            if tcp.state() == State::SynSent {
                return Err(Errno::EAGAIN);
            }
            match copy(tcp) {
                Ok(0) if wanted > 0 && !is_shut_down && can_receive_more(tcp) => Err(Errno::EAGAIN),
                Ok(count) => Ok(count),
                Err(RecvError::Finished) => Ok(0),
                // Return `ECONNRESET` from every read instead of only the first. A caller that has
                // already read some data discards the error, so the program could otherwise miss
                // it.
                Err(RecvError::InvalidState) => Err(self.mark_error_reported(Errno::ECONNRESET)),
            }
        })
    }
}

/// Returns whether more data can arrive before the program consumes any.
fn can_receive_more(tcp: &tcp::Socket<'_>) -> bool {
    matches!(
        tcp.state(),
        State::Established | State::FinWait1 | State::FinWait2
    ) && tcp.recv_queue() < tcp.recv_capacity()
}

impl FileOps for Socket {
    fn read(&self, into: &mut [u8]) -> Result {
        self.receive(into.len(), |tcp| tcp.recv_slice(into))
    }

    fn peek(&self, offset: usize, into: &mut [u8]) -> Result {
        self.receive(into.len(), |tcp| {
            // Call `peek` first to detect the end of the stream or a reset, because `peek_slice`
            // reports neither.
            tcp.peek(0)?;
            let mut queued = vec![0_u8; tcp.recv_queue().min(offset + into.len())];
            let count = tcp.peek_slice(&mut queued)?;
            let rest = &queued[offset.min(count)..count];
            into[..rest.len()].copy_from_slice(rest);
            Ok(rest.len())
        })
    }

    fn write(&self, from: &[u8]) -> Result {
        if let SocketState::New(_) = self.state() {
            return Err(Errno::EPIPE);
        }
        self.with_tcp(|tcp| match tcp.send_slice(from) {
            Ok(0) if !from.is_empty() => Err(Errno::EAGAIN),
            Ok(count) => Ok(count),
            Err(_) if tcp.state() == State::SynSent => Err(Errno::EAGAIN),
            Err(_) if tcp.state() == State::Closed => Err(self.mark_error_reported(Errno::EPIPE)),
            Err(_) => Err(Errno::EPIPE),
        })
    }

    fn ready_events(&self) -> u32 {
        match self.state() {
            SocketState::New(_) => POLLOUT | POLLHUP,
            SocketState::Listener(at) => {
                let has_pending = stack::with(|stack| Ok(stack.has_pending(at.port())));
                if has_pending == Ok(true) { POLLIN } else { 0 }
            }
            SocketState::Connection { .. } => {
                let ready = self.with_tcp(|tcp| {
                    Ok(match tcp.state() {
                        State::SynSent | State::SynReceived => 0,
                        State::Closed | State::TimeWait => {
                            let error = self.pending_error(tcp).map_or(0, |_| POLLERR);
                            POLLIN | POLLOUT | POLLHUP | POLLRDHUP | error
                        }
                        _ => {
                            let is_eof =
                                !tcp.may_recv() || self.is_read_shut_down.load(Ordering::Relaxed);
                            let can_read = if is_eof || tcp.can_recv() { POLLIN } else { 0 };
                            let can_write = if tcp.can_send() { POLLOUT } else { 0 };
                            let rest = if is_eof && !tcp.can_recv() {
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

    fn register_waker(&self, events: u32, waker: &Waker) {
        self.wait_queue.add(waker);
        let all = Waker::from(Arc::clone(&self.wait_queue));
        match self.state() {
            SocketState::New(_) => {}
            SocketState::Listener(at) => {
                // Ignore errors. They occur only without a network stack, in which case no
                // connection can arrive.
                let _ = stack::with(|stack| {
                    stack.register_accept_waker(at.port(), all);
                    Ok(())
                });
            }
            SocketState::Connection { .. } => {
                let _ = self.with_tcp(|tcp| {
                    tcp.register_recv_waker(&all);
                    if events & POLLOUT != 0 {
                        tcp.register_send_waker(&all);
                    }
                    Ok(())
                });
            }
        }
    }

    fn readable_bytes(&self) -> Result {
        self.with_tcp(|tcp| Ok(tcp.recv_queue()))
    }

    fn file_type(&self) -> u32 {
        S_IFSOCK
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let state = self.state();
        let _ = stack::with(|stack| {
            match state {
                SocketState::New(_) => {}
                SocketState::Listener(at) => stack.stop_listening(at.port()),
                SocketState::Connection { handle, .. } => stack.close(handle),
            }
            Ok(())
        });
    }
}
