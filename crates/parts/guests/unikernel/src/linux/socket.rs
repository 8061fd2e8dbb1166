//! Socket system calls, implemented on the unikernel's own TCP stack.

use alloc::sync::Arc;
use core::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use linux_raw_sys::general::{O_NONBLOCK, O_RDWR};
use linux_raw_sys::net::{
    AF_INET, AF_UNIX, IPPROTO_TCP, MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_WAITALL, SHUT_RD,
    SHUT_WR, SO_ERROR, SO_RCVBUF, SO_SNDBUF, SO_TYPE, SOCK_STREAM, SOL_SOCKET, TCP_NODELAY,
};
use syscalls::Errno;

use super::open::OpenFile;
use super::process::Process;
use super::task::Task;
use super::tcp::{Socket, SocketState};
use super::transfer::{for_each_iovec, raise_sigpipe_on_epipe, wait_for, write_all};
use super::{Result, pipe};
use crate::net::{self, stack};

pub(super) fn socket(process: &Process, family: usize, kind: usize) -> Result {
    if family as u32 != AF_INET {
        return Err(Errno::EAFNOSUPPORT);
    }
    if kind as u32 & 0xf != SOCK_STREAM {
        return Err(Errno::EPROTONOSUPPORT);
    }
    let flags = kind as u32;
    process.files.add(
        OpenFile::new(Socket::new(SocketState::New(UNBOUND)), open_flags(flags)),
        flags,
    )
}

pub(super) fn socketpair(
    process: &Process,
    family: usize,
    kind: usize,
    fds_address: usize,
) -> Result {
    if family as u32 != AF_UNIX {
        return Err(Errno::EAFNOSUPPORT);
    }
    pipe::socketpair(process, kind, fds_address)
}

/// Converts the flags of `socket` or `accept4` to the open flags of the new socket. `SOCK_NONBLOCK`
/// and `SOCK_CLOEXEC` have the same values as `O_NONBLOCK` and `O_CLOEXEC`.
fn open_flags(flags: u32) -> u32 {
    O_RDWR | flags & O_NONBLOCK
}

/// Calls `call` with the socket that `fd` refers to, and with its open file.
fn with_socket<T>(
    process: &Process,
    fd: usize,
    call: impl FnOnce(&Socket, &OpenFile) -> Result<T>,
) -> Result<T> {
    let open = process.files.get(fd)?;
    call(open.downcast().ok_or(Errno::ENOTSOCK)?, &open)
}

pub(super) fn bind(process: &Process, fd: usize, address: usize, length: usize) -> Result {
    let address = read_address(process, address, length)?;
    with_socket(process, fd, |socket, _| {
        let SocketState::New(UNBOUND) = socket.state() else {
            return Err(Errno::EINVAL);
        };
        let port = stack::with(|stack| {
            let (ip, own) = (*address.ip(), stack.address());
            let is_own = ip.is_unspecified() || ip.is_loopback() || ip == own;
            match address.port() {
                _ if !is_own => Err(net::Error::InvalidAddress),
                0 => Ok(stack.free_port()),
                port if stack.is_listening(port) => Err(net::Error::Port),
                port => Ok(port),
            }
        })?;
        socket.set_state(SocketState::New(SocketAddrV4::new(*address.ip(), port)));
        Ok(0)
    })
}

pub(super) fn listen(process: &Process, fd: usize) -> Result {
    with_socket(process, fd, |socket, _| match socket.state() {
        SocketState::New(at) => {
            let port = stack::with(|stack| stack.listen(at.port()))?;
            socket.set_state(SocketState::Listener(SocketAddrV4::new(*at.ip(), port)));
            Ok(0)
        }
        SocketState::Listener(_) => Ok(0),
        SocketState::Connection { .. } => Err(Errno::EINVAL),
    })
}

pub(super) fn accept(
    task: &Arc<Task>,
    fd: usize,
    address: usize,
    length: usize,
    flags: usize,
) -> Result {
    let flags = flags as u32;
    let (handle, from) = with_socket(&task.process, fd, |socket, open| {
        let SocketState::Listener(at) = socket.state() else {
            return Err(Errno::EINVAL);
        };
        wait_for(task, open, None, || {
            let connection = stack::with(|stack| Ok(stack.take_established(at.port())))?;
            connection.ok_or(Errno::EAGAIN)
        })
    })?;
    let state = SocketState::Connection {
        handle,
        is_connecting: false,
    };
    let accepted = task
        .process
        .files
        .add(OpenFile::new(Socket::new(state), open_flags(flags)), flags)?;
    write_address(&task.process, address, length, from)?;
    Ok(accepted)
}

pub(super) fn connect(task: &Arc<Task>, fd: usize, address: usize, length: usize) -> Result {
    let to = read_address(&task.process, address, length)?;
    with_socket(&task.process, fd, |socket, open| {
        if let SocketState::New(_) = socket.state() {
            let handle = stack::with(|stack| stack.connect(to))?;
            socket.set_state(SocketState::Connection {
                handle,
                is_connecting: true,
            });
            if !open.is_blocking() {
                return Err(Errno::EINPROGRESS);
            }
        }
        wait_for(task, open, None, || socket.take_connect_result())
    })
}

pub(super) fn shutdown(process: &Process, fd: usize, how: usize) -> Result {
    with_socket(process, fd, |socket, _| {
        let SocketState::Connection { handle, .. } = socket.state() else {
            return Err(Errno::ENOTCONN);
        };
        if how as u32 != SHUT_RD {
            stack::with(|stack| {
                stack.shutdown_write(handle);
                Ok(())
            })?;
        }
        if how as u32 != SHUT_WR {
            socket.shutdown_read();
        }
        // Call `with_tcp` only for its side effect of recording the connection's new state.
        socket.with_tcp(|_| Ok(0))
    })
}

pub(super) fn getsockname(process: &Process, fd: usize, address: usize, length: usize) -> Result {
    let own = with_socket(process, fd, |socket, _| match socket.state() {
        SocketState::New(at) | SocketState::Listener(at) => Ok(at.into()),
        SocketState::Connection { .. } => socket.with_tcp(|tcp| {
            let end = tcp.local_endpoint().ok_or(Errno::ENOTCONN)?;
            Ok(SocketAddr::new(end.addr.into(), end.port))
        }),
    })?;
    write_address(process, address, length, own)
}

pub(super) fn getpeername(process: &Process, fd: usize, address: usize, length: usize) -> Result {
    let other = with_socket(process, fd, |socket, _| {
        socket.with_tcp(|tcp| {
            let end = tcp.remote_endpoint().ok_or(Errno::ENOTCONN)?;
            Ok(SocketAddr::new(end.addr.into(), end.port))
        })
    })?;
    write_address(process, address, length, other)
}

pub(super) fn setsockopt(
    process: &Process,
    fd: usize,
    level: usize,
    option: usize,
    value: usize,
) -> Result {
    let (level, option) = (level as u32, option as u32);
    with_socket(process, fd, |socket, _| {
        if level == IPPROTO_TCP as u32 && option == TCP_NODELAY {
            let nodelay = process.read::<u32>(value)? != 0;
            if let SocketState::Connection { .. } = socket.state() {
                socket.with_tcp(|tcp| {
                    tcp.set_nagle_enabled(!nodelay);
                    Ok(0)
                })?;
            }
        }
        // Accept and ignore all other socket options, which are only hints.
        Ok(0)
    })
}

pub(super) fn getsockopt(
    process: &Process,
    fd: usize,
    level: usize,
    option: usize,
    value: usize,
    length: usize,
) -> Result {
    let result = with_socket(process, fd, |socket, _| {
        let is_socket = level as u32 == SOL_SOCKET;
        Ok(match option as u32 {
            SO_ERROR if is_socket => socket.take_error(),
            SO_TYPE if is_socket => SOCK_STREAM,
            SO_SNDBUF | SO_RCVBUF if is_socket => 16 << 10,
            _ => 0,
        })
    })?;
    process.write(value, result)?;
    process.write(length, 4_u32)?;
    Ok(0)
}

pub(super) fn recv(
    task: &Arc<Task>,
    fd: usize,
    address: usize,
    length: usize,
    flags: usize,
) -> Result {
    recv_part(task, fd, address, length, flags, 0)
}

/// Receives into one buffer, after `offset` bytes went to earlier buffers.
fn recv_part(
    task: &Arc<Task>,
    fd: usize,
    address: usize,
    length: usize,
    flags: usize,
    offset: usize,
) -> Result {
    let open = task.process.files.get(fd)?;
    let into = task.process.bytes_mut(address, length)?;
    let flags = flags as u32;
    // As on Linux, a peek at a socket pair ignores `MSG_WAITALL`.
    let waits_for_all =
        flags & MSG_WAITALL != 0 && (flags & MSG_PEEK == 0 || open.downcast::<Socket>().is_some());
    let is_blocking = flags & MSG_DONTWAIT == 0 && (offset == 0 || waits_for_all);
    let mut done = 0;
    loop {
        let mut attempt = || match flags & MSG_PEEK {
            0 => open.object.read(&mut into[done..]),
            _ => open.object.peek(offset + done, &mut into[done..]),
        };
        let received = match attempt() {
            Err(Errno::EAGAIN) if is_blocking => wait_for(task, &open, None, attempt),
            received => received,
        };
        match received {
            Err(_) if done > 0 => return Ok(done),
            Ok(count) if count > 0 && waits_for_all && is_blocking => done += count,
            received => return received.map(|count| done + count),
        }
        if done == into.len() {
            return Ok(done);
        }
    }
}

pub(super) fn send(
    task: &Arc<Task>,
    fd: usize,
    address: usize,
    length: usize,
    flags: usize,
) -> Result {
    let flags = flags as u32;
    let open = task.process.files.get(fd)?;
    let from = task.process.bytes(address, length)?;
    let sent = if flags & MSG_DONTWAIT == 0 {
        write_all(task, &open, from)
    } else {
        open.object.write(from)
    };
    if flags & MSG_NOSIGNAL == 0 {
        raise_sigpipe_on_epipe(task, sent)
    } else {
        sent
    }
}

/// Reads `msg_iov` and `msg_iovlen` from a `struct msghdr`.
fn read_iovecs(process: &Process, message: usize) -> Result<[usize; 2]> {
    process.read(message + 16)
}

pub(super) fn sendmsg(task: &Arc<Task>, fd: usize, message: usize, flags: usize) -> Result {
    let [list, count] = read_iovecs(&task.process, message)?;
    for_each_iovec(&task.process, list, count, |_, address, length| {
        send(task, fd, address, length, flags)
    })
}

pub(super) fn recvmsg(task: &Arc<Task>, fd: usize, message: usize, flags: usize) -> Result {
    let [list, count] = read_iovecs(&task.process, message)?;
    let received = for_each_iovec(&task.process, list, count, |done, address, length| {
        recv_part(task, fd, address, length, flags, done)
    })?;
    // Report no source address, no ancillary data and no flags.
    task.process.write(message + 8, 0_u32)?;
    task.process.write(message + 40, [0_usize, 0])?;
    Ok(received)
}

/// The address of an unbound socket.
const UNBOUND: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

/// Reads a `struct sockaddr_in` from the program's memory.
fn read_address(process: &Process, address: usize, length: usize) -> Result<SocketAddrV4> {
    if length < 8 {
        return Err(Errno::EINVAL);
    }
    let [low, high, port_high, port_low, a, b, c, d] = process.read::<[u8; 8]>(address)?;
    if u32::from(u16::from_le_bytes([low, high])) != AF_INET {
        return Err(Errno::EAFNOSUPPORT);
    }
    let port = u16::from_be_bytes([port_high, port_low]);
    Ok(SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), port))
}

fn write_address(process: &Process, to: usize, length: usize, address: SocketAddr) -> Result {
    if to == 0 {
        return Ok(0);
    }
    let mut bytes = [0; 16];
    bytes[..2].copy_from_slice(&(AF_INET as u16).to_le_bytes());
    bytes[2..4].copy_from_slice(&address.port().to_be_bytes());
    if let SocketAddr::V4(address) = address {
        bytes[4..8].copy_from_slice(&address.ip().octets());
    }
    let capacity = process.read::<u32>(length)? as usize;
    let count = capacity.min(bytes.len());
    process
        .bytes_mut(to, count)?
        .copy_from_slice(&bytes[..count]);
    process.write(length, bytes.len() as u32)?;
    Ok(0)
}
