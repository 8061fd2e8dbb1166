//! One-sided reads, which let a node read the pages of a peer on the same machine without
//! interrupting that peer.
//!
//! Each node attaches the file descriptor of its memory to its first message. A receiver that does
//! not need the descriptor can read just the message, in which case the kernel closes the
//! descriptor.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::fs::fcntl_get_seals;
use rustix::io::pread;

use super::links::{JoinError, Link};
use super::options::Faults;

/// In one-sided mode, checks that every peer has sent its memory descriptor. In other modes, closes
/// the descriptors.
pub(super) fn require_or_close_descriptors(
    links: &mut [Option<Link>],
    faults: Faults,
) -> Result<(), JoinError> {
    for (node, link) in links.iter_mut().enumerate() {
        let Some(link) = link else {
            continue;
        };
        if faults != Faults::OneSided {
            link.peer_memory = None;
        } else if link.peer_memory.is_none() {
            return Err(JoinError::Connect(io::Error::new(
                io::ErrorKind::Unsupported,
                format!(
                    "the memory of node {node} cannot be read from here: run both on one \
                     machine, with `Peers::Folder`, or choose other `Faults`"
                ),
            )));
        }
    }
    Ok(())
}

/// Memory of another node.
#[derive(Debug)]
pub(super) struct PeerMemory(OwnedFd);

impl PeerMemory {
    /// Reads `count` bytes at `offset` from the peer's live memory. Returns `None` if the read
    /// fails or is short.
    pub(super) fn read(&self, offset: usize, count: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; count];
        let read = pread(&self.0, &mut bytes, u64::try_from(offset).ok()?);
        (read == Ok(count)).then_some(bytes)
    }
}

/// Reads some bytes. Returns their number, and the peer's memory if its descriptor was attached.
pub(super) fn receive(
    socket: &UnixStream,
    buffer: &mut [u8],
) -> io::Result<(usize, Option<PeerMemory>)> {
    let (count, files) = scm_rights::receive(socket, buffer)?;
    // Accept the descriptor only if it is a memory-backed file, because reading any other file
    // might block forever. Querying the seals succeeds only for memory-backed files.
    let memory = files.into_iter().next_back();
    let memory = memory.filter(|file| fcntl_get_seals(file).is_ok());
    Ok((count, memory.map(PeerMemory)))
}
