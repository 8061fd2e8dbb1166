#![doc = include_str!("../README.md")]
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The maximum number of descriptors in a message: Linux's `SCM_MAX_FD`.
pub const MAX: usize = 253;

/// Sends all bytes, and attaches the descriptors to the first byte.
///
/// # Errors
///
/// If there are descriptors but no bytes, or more than [`MAX`] descriptors, and if the other side
/// has disconnected.
pub fn send(
    mut socket: &UnixStream,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        let fits = control.push(SendAncillaryMessage::ScmRights(descriptors));
        if !fits || descriptors.len() > MAX || bytes.is_empty() {
            let reason = "send 1 to 253 descriptors, with at least one byte";
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }
    }
    let slices = [IoSlice::new(bytes)];
    let sent = retry_on_intr(|| sendmsg(socket, &slices, &mut control, SendFlags::NOSIGNAL))?;
    socket.write_all(&bytes[sent..])
}

/// Receives some bytes, and the descriptors that were sent with them. Returns the number of bytes:
/// 0 if the other side has disconnected.
///
/// # Errors
///
/// If the socket fails, or not all descriptors arrive.
pub fn receive(socket: &UnixStream, bytes: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(bytes)];
    let flags = RecvFlags::CMSG_CLOEXEC;
    let received = retry_on_intr(|| recvmsg(socket, &mut slices, &mut control, flags))?;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = message {
            descriptors.extend(files);
        }
    }
    if received.flags.contains(ReturnFlags::CTRUNC) {
        let reason =
            "descriptors of a message did not arrive: raise this process's limit of open files";
        return Err(io::Error::other(reason));
    }
    Ok((received.bytes, descriptors))
}

/// Fills `bytes`, and returns the descriptors that were sent with the first byte. Returns `None` if
/// the peer disconnected before sending any byte.
///
/// # Errors
///
/// As [`receive`], and if the other side disconnects in the middle.
pub fn receive_exact(
    mut socket: &UnixStream,
    bytes: &mut [u8],
) -> io::Result<Option<Vec<OwnedFd>>> {
    let (received, descriptors) = receive(socket, bytes)?;
    if received == 0 && !bytes.is_empty() {
        return Ok(None);
    }
    socket.read_exact(&mut bytes[received..])?;
    Ok(Some(descriptors))
}

const SPACE: usize = rustix::cmsg_space!(ScmRights(MAX));
