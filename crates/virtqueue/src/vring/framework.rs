//! Guards against the ways in which `vhost-user-backend` would go wrong without an error.

use std::cell::RefCell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use vhost_user_backend::VringState;
use virtio_queue::Error;
use vm_memory::{Bytes, GuestAddress, GuestAddressSpace, GuestMemoryMmap};

use super::{Memory, VringBitmap};
use crate::split::USED_IDX;

/// An address that no guest has.
const NOWHERE: u64 = 0xffff_ffff_0000_0000;
/// The framework assigns rings to its threads with masks of this many bits.
const FRAMEWORK_RINGS_MAX: usize = 64;

thread_local! {
    /// The rings for which this thread works. The framework tells neither a ring nor the backend of
    /// a disconnection or of a worker's error, but it then ends the thread.
    static WATCHERS: Watchers = const { Watchers(RefCell::new(Vec::new())) };
}

/// What one of the framework's threads does for a ring.
#[derive(Clone, Copy)]
pub(super) enum FrameworkThread {
    /// It handles the messages of one connection.
    Connection,
    /// It calls the backend's `handle_event`.
    Worker,
}

pub(super) trait ThreadEnd {
    fn thread_ended(&self, thread: FrameworkThread);
}

struct Watchers(RefCell<Vec<(FrameworkThread, Weak<dyn ThreadEnd>)>>);

impl Drop for Watchers {
    fn drop(&mut self) {
        for (thread, ring) in self.0.get_mut() {
            if let Some(ring) = ring.upgrade() {
                ring.thread_ended(*thread);
            }
        }
    }
}

/// Tells `ring` when the current thread ends.
pub(super) fn watch(thread: FrameworkThread, ring: Weak<dyn ThreadEnd>) {
    WATCHERS.with(|Watchers(rings)| {
        let mut rings = rings.borrow_mut();
        rings.retain(|(_, other)| other.strong_count() > 0 && !other.ptr_eq(&ring));
        rings.push((thread, ring));
    });
}

/// Points the framework's own queue outside memory. If it worked, it would be a second position in
/// the ring, and a handler that used it would repeat old requests after each pause.
pub(super) fn hide_ring<B: VringBitmap>(state: &mut VringState<Memory<B>>) -> Result<(), Error> {
    state.set_queue_info(NOWHERE, NOWHERE, NOWHERE)
}

/// Refuses the addresses that the framework's own queue refuses, without leaving them in it.
pub(super) fn check_addresses<B: VringBitmap>(
    state: &mut VringState<Memory<B>>,
    [table, avail, used]: [u64; 3],
) -> Result<(), Error> {
    let checked = state.set_queue_info(table, avail, used);
    hide_ring(state).and(checked)
}

/// Reads the used index in place of the framework's own queue.
pub(super) fn used_index<B: VringBitmap>(memory: &Memory<B>, area: u64) -> Result<u16, Error> {
    let address = area.checked_add(2 * USED_IDX as u64);
    let address = GuestAddress(address.ok_or(Error::AddressOverflow)?);
    let index = memory.memory().load(address, Ordering::Relaxed);
    index.map(u16::from_le).map_err(Error::GuestMemory)
}

/// Refuses a ring that the framework's masks have no bit for. The framework does not tell a ring
/// its index, but gives all rings the same memory, so each keeps a weak reference to its first map.
pub(super) fn count_ring<B: VringBitmap>(
    memory: &Memory<B>,
) -> Result<Weak<GuestMemoryMmap<B>>, Error> {
    let map = memory.memory().into_inner();
    if Arc::weak_count(&map) >= FRAMEWORK_RINGS_MAX {
        log::error!(
            "vhost-user-backend cannot serve more than {FRAMEWORK_RINGS_MAX} queues: offer fewer, \
             or use the crate vhost-user, which serves 256"
        );
        return Err(Error::InvalidMaxSize);
    }
    Ok(Arc::downgrade(&map))
}
