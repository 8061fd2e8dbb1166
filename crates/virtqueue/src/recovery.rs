//! Resuming a queue in another process, after its device has crashed.
//!
//! A vhost-user front end does not know where a dead back end stopped. QEMU guesses the used index,
//! or repeats an old position for a packed queue, and Cloud Hypervisor guesses the available index.
//! A [`RecoverableRing`] therefore keeps the position in the ring itself, in fields that belong to
//! the device and that the driver does not read.
//!
//! This module is a layer for transports. `Vring` and the `vhost-user` crate already use it.

mod packed;
mod split;

use std::sync::atomic::Ordering;

use crate::descriptor::RawDescriptor;
use crate::device::DeviceSide;
use crate::ring::Area;
use crate::split::{USED_IDX, avail_slot, used_id};
use crate::{ActiveConfig, Config, DeviceQueue, Fault, Layout, Notify, Ring};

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
    /// The ring is inaccessible.
    #[error("the ring cannot be reached")]
    Ring(#[from] Fault),
}

impl<R: Ring> RecoverableRing<R> {
    /// Wraps `ring`, which must have been created from `config`, for [`DeviceQueue::set_ring`].
    pub fn new(config: &ActiveConfig, ring: R) -> Self {
        let config = *config.config();
        Self { ring, config }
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
        let mut queue = Self::new(config, RecoverableRing::new(config, ring));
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
