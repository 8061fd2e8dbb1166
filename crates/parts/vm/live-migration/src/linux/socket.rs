//! Transfers pages between guest memory and a socket, without copying them.

use std::hash::Hasher;
use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{SendFlags, send as send_bytes};
use twox_hash::XxHash3_64;
use vm_memory::{ReadVolatile, WriteVolatile};

use super::GuestRam;
use crate::PageRange;
use crate::wire::HEADER_LEN;

/// Sends a header, pages and records. The pages must not be written meanwhile, or the receiver will
/// find a wrong checksum.
pub(super) fn send(
    mut socket: &OwnedFd,
    ram: &GuestRam,
    (header, pages, records): ([u8; HEADER_LEN], Vec<PageRange>, &[u8]),
) -> io::Result<()> {
    // `MSG_MORE` lets the kernel coalesce header, pages and records into full packets.
    send_all(socket, &header, SendFlags::MORE)?;
    for range in pages {
        for (_, slice) in ram.slices(range) {
            let sent = socket.write_all_volatile(&slice);
            sent.map_err(io::Error::other)?;
        }
    }
    send_all(socket, records, SendFlags::empty())
}

fn send_all(socket: &OwnedFd, mut bytes: &[u8], flags: SendFlags) -> io::Result<()> {
    while !bytes.is_empty() {
        match send_bytes(socket, bytes, flags | SendFlags::NOSIGNAL) {
            Ok(sent) => bytes = &bytes[sent..],
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads pages from the socket into guest memory, and updates `sum` with them.
pub(super) fn receive(
    mut socket: &OwnedFd,
    ram: &GuestRam,
    range: PageRange,
    sum: &mut XxHash3_64,
) -> io::Result<()> {
    let mut copy = vec![0; PIECE];
    for (page, slice) in ram.slices(range) {
        let mut done = 0;
        while done < slice.len() {
            let mut rest = slice.offset(done).map_err(io::Error::other)?;
            let count = match socket.read_volatile(&mut rest) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => count,
                Err(vm_memory::VolatileMemoryError::IOError(error))
                    if error.kind() == io::ErrorKind::Interrupted =>
                {
                    continue;
                }
                Err(error) => return Err(io::Error::other(error)),
            };
            // Hash the received bytes while they are still in the CPU cache.
            for start in (done..done + count).step_by(PIECE) {
                let bytes = &mut copy[..PIECE.min(done + count - start)];
                ram.read_at(page, start, bytes);
                sum.write(bytes);
            }
            done += count;
        }
    }
    Ok(())
}

/// Number of bytes that are hashed at once.
const PIECE: usize = 4096;
