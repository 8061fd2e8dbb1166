//! Resuming a queue in another process, after its device has crashed, and following the front end's
//! memory maps.
//!
//! A vhost-user front end does not know where a dead back end stopped. QEMU guesses the used index,
//! or repeats an old position for a packed queue, and Cloud Hypervisor guesses the available index.
//! A [`RecoverableRing`] therefore keeps the position in the ring itself, in fields that belong to
//! the device and that the driver does not read.
//!
//! This module is a layer for transports. `Vring` and the `vhost-user` crate already use it.

#[cfg(unix)]
mod memory_map;
mod packed;
mod split;

use std::sync::atomic::{AtomicU16, Ordering};

use crate::descriptor::RawDescriptor;
use crate::device::DeviceSide;
use crate::ring::Area;
use crate::split::{USED_IDX, avail_slot, used_id};
use crate::{ActiveConfig, Config, DeviceQueue, Fault, Layout, Notify, Ring};
#[cfg(unix)]
pub use memory_map::maps_same_bytes;

/// A device's ring from which [`DeviceQueue::recover`] can tell the chains that the driver has not
/// got back.
///
/// A split queue can be recovered after a crash at any point, even with out-of-order completions. A
/// used descriptor of a packed queue overwrites an available one, so that queue can be recovered
/// only if no chain was completed since its position was [recorded](DeviceQueue::record_position).
#[derive(Debug)]
pub struct RecoverableRing<R> {
    ring: R,
    config: Config,
    /// The used index or the packed record as this device has left it.
    own_position: AtomicU16,
    /// The record with which this device marks a packed queue as having chains in flight.
    in_flight_record: u16,
}

/// Why a queue cannot be resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The previous device of a packed queue ended while it was returning chains.
    #[error(
        "the previous back end left requests in flight, which a packed ring cannot recover: reset \
         the device, and use split rings if the back end must survive crashes"
    )]
    PackedInFlight,
    /// The descriptors of a packed queue show that the device cannot have stopped at this position.
    #[error(
        "the packed ring is not at position {position:#x}, and its real position is unknown: reset \
         the device"
    )]
    PackedPosition {
        /// The slot, with the wrap counter in bit 15.
        position: u16,
    },
    /// The ring's position has changed, but not through this device.
    #[error(
        "another back end or a reset of the driver has changed the ring while this back end served \
         it: end the old back end before you start a new one"
    )]
    TakenOver,
    /// The ring is inaccessible.
    #[error("the ring cannot be reached")]
    Ring(#[from] Fault),
}

impl<R: Ring> RecoverableRing<R> {
    /// Returns whether the ring is as the driver has initialized it. That tells a new ring from one
    /// whose position has wrapped around.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn is_new(&self) -> Result<bool, Fault> {
        match self.config.layout {
            Layout::Split => self.is_new_split(),
            Layout::Packed => Ok(self.load_position()? == packed::NO_RECORD),
        }
    }

    fn load_position(&self) -> Result<u16, Fault> {
        match self.config.layout {
            Layout::Split => self.used_index(),
            Layout::Packed => Ok(self.load_event()?.1),
        }
    }

    fn is_split(&self) -> bool {
        self.config.layout == Layout::Split
    }
}

impl<R: Ring> DeviceQueue<RecoverableRing<R>> {
    /// Starts a new queue, or resumes one that has been stopped or whose device has crashed. The
    /// queue first yields the chains that the driver has not got back, even if the previous device
    /// has executed them. Serve it once before waiting for a kick.
    ///
    /// `base` is the position that the front end has sent. It counts only for a packed queue that
    /// has no record. The second result tells whether to interrupt the driver, because the previous
    /// device may have ended just before it did so.
    ///
    /// # Errors
    ///
    /// Fails if the position of a packed queue is unknown, or if the ring is inaccessible.
    pub fn recover(
        config: &ActiveConfig,
        ring: R,
        base: u16,
    ) -> Result<(Self, Notify), RecoveryError> {
        let ring = RecoverableRing {
            ring,
            config: *config.config(),
            own_position: AtomicU16::new(0),
            in_flight_record: packed::choose_in_flight_record(config.config().size),
        };
        (ring.own_position).store(ring.load_position()?, Ordering::Relaxed);
        let mut queue = Self::new(config, ring);
        match &mut queue.side {
            DeviceSide::Split(side) => {
                if let Some(position) = side.ring.recover_split()? {
                    side.resume(position, None);
                }
            }
            DeviceSide::Packed(side) => {
                if let Some(position) = side.ring.recover_packed(base)? {
                    side.resume(position, false);
                }
            }
        }
        let notify = queue.needs_interrupt()?;
        Ok((queue, notify))
    }

    /// Like [`set_ring`](Self::set_ring), for the accessor that the recoverable ring wraps.
    pub fn move_ring(&mut self, ring: R) {
        match &mut self.side {
            DeviceSide::Split(side) => side.ring.ring = ring,
            DeviceSide::Packed(side) => side.ring.ring = ring,
        }
    }

    /// Checks that no other device has returned chains. Call this before serving or draining the
    /// queue, because a device may learn late that its front end has replaced it.
    ///
    /// # Errors
    ///
    /// Fails if the position has changed, or if the ring is inaccessible.
    pub fn check_position(&self) -> Result<(), RecoveryError> {
        let ring = self.ring();
        if ring.load_position()? != ring.own_position.load(Ordering::Relaxed) {
            return Err(RecoveryError::TakenOver);
        }
        Ok(())
    }

    /// Returns whether every other device would refuse the queue, because it is packed and only
    /// this one knows its position. In any other state, a device whose front end has disconnected
    /// must leave the ring alone, since a successor may serve it.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        let ring = self.ring();
        !ring.is_split() && ring.load_position() == Ok(ring.in_flight_record)
    }

    /// Records the position of a packed queue, if every chain after it is intact. Call this after
    /// each flush, before the interrupt.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn record_position(&mut self) -> Result<(), Fault> {
        let DeviceSide::Packed(side) = &self.side else {
            return Ok(());
        };
        let is_idle = side.next_avail == side.next_used;
        let is_intact = is_idle || side.ring.config.features.in_order;
        if is_intact && side.unpublished() == 0 {
            side.ring.record_packed(side.next_used)?;
        }
        Ok(())
    }
}

// The ring changes only the few accesses with which a device pops and returns chains, so other
// queues pay nothing for recovery.
impl<R: Ring> Ring for RecoverableRing<R> {
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault> {
        let slot = index.checked_sub(avail_slot(0));
        let slot = slot.and_then(|slot| u16::try_from(slot).ok());
        match slot {
            Some(slot) if self.is_split() && area == Area::Driver && slot < self.config.size => {
                self.pending_head(slot)
            }
            _ => self.ring.load_u16(area, index, order),
        }
    }

    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault> {
        self.ring.load_u32(area, index, order)
    }

    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault> {
        self.ring.load_u64(area, index, order)
    }

    fn load_descriptor(&self, index: u16) -> Result<RawDescriptor, Fault> {
        self.ring.load_descriptor(index)
    }

    fn store_u16(&self, area: Area, at: usize, value: u16, order: Ordering) -> Result<(), Fault> {
        if self.is_split() && area == Area::Device && at == USED_IDX {
            return self.publish_split(value);
        }
        self.ring.store_u16(area, at, value, order)
    }

    fn store_u32(&self, area: Area, at: usize, value: u32, order: Ordering) -> Result<(), Fault> {
        if !self.is_split() && area == Area::Device {
            return self.suppress_packed_kicks(value);
        }
        self.ring.store_u32(area, at, value, order)
    }

    fn store_u64(&self, area: Area, at: usize, value: u64, order: Ordering) -> Result<(), Fault> {
        if !self.is_split() {
            self.invalidate_packed_record()?;
        }
        self.ring.store_u64(area, at, value, order)
    }

    fn store_u32_pair(&self, area: Area, at: usize, values: [u32; 2]) -> Result<(), Fault> {
        let [id, length] = values;
        let slot = u16::try_from(at.saturating_sub(used_id(0)) / 2);
        // With `IN_ORDER` no chain overtakes another, but one element may stand for several.
        let can_overtake = self.is_split() && !self.config.features.in_order;
        match (slot, u16::try_from(id)) {
            (Ok(slot), Ok(head)) if can_overtake && area == Area::Device => {
                self.complete_split(slot, head, length)
            }
            _ => self.ring.store_u32_pair(area, at, values),
        }
    }

    fn fence(&self) -> Result<(), Fault> {
        self.ring.fence()
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        self.ring.read_table(table, into)
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        self.ring.write_table(table, from)
    }
}
