//! The state that all servers of one guest share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

use super::Directory;
use super::refresh::OpenFile;
use super::watches::Watches;

/// The state that the servers of one guest share. It makes locks, and the order in which host
/// changes become visible, hold across all of the guest's mounts. Clones refer to the same guest.
///
/// ```
/// use virtio_fs::{Directory, Guest};
///
/// let guest = Guest::default();
/// let sources = Directory::open("src", true)?.with_guest(&guest);
/// let tests = Directory::open("tests", true)?.with_guest(&guest);
/// # std::io::Result::Ok(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Guest(Arc<Mutex<GuestState>>);

/// Identifies a node across servers, as `(server ID, node ID)`.
pub(super) type NodeKey = (u64, u64);

#[derive(Debug, Default)]
pub(super) struct GuestState {
    /// The number of file locks granted to the guest so far. Each grant invalidates cached pages.
    pub(super) grants: u64,
    pub(super) files: FxHashMap<NodeKey, OpenFile>,
    pub(super) watches: Watches,
    /// Whether an agent process that forwards directory locks has exited.
    pub(super) is_agent_killed: bool,
    /// The answer to the agent's next message `input`.
    pub(super) input: Vec<u8>,
}

impl Guest {
    /// Makes `chunk` the answer to the agent's next message `input`, which is much faster than a
    /// serial port. It may have 64 KiB, and is not part of a saved state.
    pub fn offer_input(&self, chunk: Vec<u8>) {
        self.state().input = chunk;
    }

    pub(super) fn state(&self) -> MutexGuard<'_, GuestState> {
        self.0.lock()
    }
}

pub(super) fn new_server_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Directory {
    /// Associates this server with `guest`. Call this before the first request.
    #[must_use]
    pub fn with_guest(mut self, guest: &Guest) -> Self {
        self.guest = guest.clone();
        self
    }

    /// The guest that this server belongs to.
    #[must_use]
    pub fn guest(&self) -> &Guest {
        &self.guest
    }
}
