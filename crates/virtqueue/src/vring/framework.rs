//! Guards against two ways in which `vhost-user-backend` would go wrong without an error.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use vhost_user_backend::VringState;
use virtio_queue::Error;
use vm_memory::{Bytes, GuestAddress, GuestAddressSpace};

use super::{Memory, VringBitmap};
use crate::split::USED_IDX;

/// An address that no guest has.
const NOWHERE: u64 = 0xffff_ffff_0000_0000;
/// The framework assigns rings to its threads with masks of this many bits.
const FRAMEWORK_RINGS_MAX: usize = 64;

thread_local! {
    /// The number of rings that this thread has created since it last cloned one. The framework
    /// creates all rings of a daemon and then clones them, but does not tell a ring its index.
    static NEW_RINGS: Cell<usize> = const { Cell::new(0) };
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

pub(super) fn count_new_ring() {
    let earlier = NEW_RINGS.replace(NEW_RINGS.get() + 1);
    if earlier == FRAMEWORK_RINGS_MAX {
        log::error!(
            "vhost-user-backend cannot serve more than {FRAMEWORK_RINGS_MAX} queues: offer fewer, \
             or use the crate vhost-user, which serves 256"
        );
    }
}

pub(super) fn end_counting() {
    NEW_RINGS.set(0);
}
