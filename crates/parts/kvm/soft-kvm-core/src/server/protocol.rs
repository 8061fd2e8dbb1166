//! Messages between the broker and a VM's process. Both run the same build.
//!
//! A VM has one control channel, and one channel per vCPU for `KVM_RUN`. On each, the broker's
//! requests alternate with replies. Each direction has its own socket, because Linux also wakes a
//! socket's reader when its peer consumes data.

use std::ffi::c_int;
use std::io::{self, Read};
use std::mem::offset_of;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use kvm_bindings::{kvm_run, kvm_sync_regs};
use zerocopy::IntoBytes;

use crate::server::error::{Error, Result, from_register, to_register};

/// The part of `kvm_run` that is in use. Run messages contain it, followed by PIO data.
pub(crate) const RUN_STATE: usize = offset_of!(kvm_run, s) + size_of::<kvm_sync_regs>();
/// The offset of the PIO data in a vCPU's mapping, and its maximum length.
pub(crate) const PIO: usize = 4096;
/// The target ID that addresses the VM itself instead of a vCPU.
pub(crate) const THE_VM: u64 = u64::MAX;

/// A request of the broker. Addresses are the VMM's.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Request {
    /// The first request, which makes the process confine itself. It carries one socket for replies
    /// and one for signals to stubs.
    Confine {
        uid: u32,
        gid: u32,
    },
    /// Handles an ioctl. The payload is a `CopiedArgument`, and the reply returns its updated
    /// bytes.
    Ioctl {
        target: u64,
        code: u32,
        value: u64,
    },
    /// Creates a vCPU. The message carries the vCPU's request and reply sockets.
    CreateVcpu {
        id: u64,
    },
    /// Validates the `kvm_userspace_memory_region` in the payload, without applying it.
    CheckSlot,
    /// Sets the slot that the `kvm_userspace_memory_region` in the payload describes.
    SetSlot,
    /// Maps the attached file at a range. If no file is attached, the range becomes inaccessible.
    Map {
        start: u64,
        end: u64,
        offset: u64,
        is_writable: bool,
    },
    /// Runs a vCPU. The sequence number keeps a late `Cancel` from ending the next run.
    Run {
        sequence: u64,
        is_cancelled: bool,
    },
    Cancel {
        id: u64,
        sequence: u64,
    },
}

/// A message header: a value, followed by the length of the payload. In a reply, the value is the
/// result. In a request, it is unused.
type Header = [u64; 2];
/// The size of the first read of a message, which is enough for most messages.
const FIRST_READ: usize = 1024;

pub(crate) fn send_request(
    socket: &UnixStream,
    request: Request,
    payload: &[u8],
    files: &[BorrowedFd<'_>],
) -> Result<()> {
    let mut buffer = [0; 64];
    let request = postcard::to_slice(&request, &mut buffer).expect("a request has few fields");
    let header: Header = [0, (request.len() + payload.len()) as u64];
    let message = [header.as_bytes(), request, payload].concat();
    scm_rights::send(socket, &message, files).map_err(|error| vm_process_lost_error(&error))
}

/// Receives the next request, with its payload and descriptors. Returns `None` once the broker has
/// exited.
pub(crate) fn receive_request(socket: &UnixStream) -> Option<(Request, Vec<u8>, Vec<OwnedFd>)> {
    let mut first = [0; FIRST_READ];
    let (length, files) = scm_rights::receive(socket, &mut first).ok()?;
    let (_, bytes) = read_rest_of_message(socket, &first[..length], usize::MAX).ok()?;
    let (request, payload) = postcard::take_from_bytes(&bytes).ok()?;
    Some((request, payload.to_vec(), files))
}

pub(crate) fn send_reply(socket: &UnixStream, result: &Result<u64>, payload: &[u8]) {
    let header: Header = [to_register(result), payload.len() as u64];
    // Ignore errors: if the broker has exited, the next `receive_request` detects that.
    let _ = scm_rights::send(socket, &[header.as_bytes(), payload].concat(), &[]);
}

/// Receives an untrusted reply with at most `limit` bytes of payload, and no descriptors.
pub(crate) fn receive_reply(
    mut socket: &UnixStream,
    limit: usize,
) -> Result<(Result<u64>, Vec<u8>)> {
    let mut first = [0; FIRST_READ];
    let length = loop {
        match socket.read(&mut first) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => break result.map_err(|error| vm_process_lost_error(&error))?,
        }
    };
    let (value, payload) = read_rest_of_message(socket, &first[..length], limit)?;
    // Reject errno values above `EHWPOISON`, which are internal to the kernel.
    if !(-i64::from(libc::EHWPOISON)..=c_int::MAX.into()).contains(&value.cast_signed()) {
        return Err(Error::invalid_reply());
    }
    Ok((from_register(value), payload))
}

fn read_rest_of_message(socket: &UnixStream, first: &[u8], limit: usize) -> Result<(u64, Vec<u8>)> {
    let mut input = first.chain(socket);
    let mut header = Header::default();
    input
        .read_exact(header.as_mut_bytes())
        .map_err(|error| vm_process_lost_error(&error))?;
    let [value, length] = header;
    if length > limit as u64 {
        return Err(Error::invalid_reply());
    }
    let mut payload = vec![0; length as usize];
    input
        .read_exact(&mut payload)
        .map_err(|error| vm_process_lost_error(&error))?;
    Ok((value, payload))
}

fn vm_process_lost_error(error: &io::Error) -> Error {
    Error::Fatal(match error.kind() {
        io::ErrorKind::WouldBlock => "the VM's process does not reply".into(),
        _ => "the VM's process has died".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_or_out_of_range_sandbox_replies_are_rejected() {
        let relay = |result, length| {
            let (broker, sandbox) = UnixStream::pair().unwrap();
            send_reply(&sandbox, &result, &vec![7; length]);
            receive_reply(&broker, 2000)
        };
        assert_eq!(relay(Ok(1), 2000), Ok((Ok(1), vec![7; 2000])));
        for (result, length) in [(Ok(0), 2001), (Ok(1 << 31), 0), (Err(512.into()), 0)] {
            assert_eq!(relay(result, length), Err(Error::invalid_reply()));
        }
    }
}
