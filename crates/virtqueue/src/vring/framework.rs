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
    /// The rings of the connection whose messages this thread handles. The framework tells neither
    /// a ring nor the backend of a disconnection, but it then ends this thread.
    static CONNECTION: Connection = const { Connection(RefCell::new(Vec::new())) };
}

/// A ring that must learn of the end of its connection.
pub(super) trait Disconnect {
    fn disconnect(&self);
}

struct Connection(RefCell<Vec<Weak<dyn Disconnect>>>);

impl Drop for Connection {
    fn drop(&mut self) {
        let rings = self.0.get_mut().iter().filter_map(Weak::upgrade);
        rings.for_each(|ring| ring.disconnect());
    }
}

/// Disconnects `ring` when the connection ends whose message is being handled.
pub(super) fn watch_connection(ring: Weak<dyn Disconnect>) {
    CONNECTION.with(|Connection(rings)| {
        let mut rings = rings.borrow_mut();
        rings.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&ring));
        rings.push(ring);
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
