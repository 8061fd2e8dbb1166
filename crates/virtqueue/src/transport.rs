//! The device status, feature negotiation and queue life cycle that virtio's register-based
//! transports share (virtio 1.3, 2.1 to 2.6 and 3.1).
//!
//! The crates `virtio-pci` and `virtio-mmio` map their registers to a [`Transport`]. A VMM uses it
//! to find the kicked queues, to pass them to the device, and to report the results.

mod queue_bits;
mod queues;
mod reset;
mod state;

use std::fmt;

pub use state::{InvalidState, SavedQueue, TransportState, Unsaved};

use crate::features::{ACCESS_PLATFORM, RING_RESET};
use crate::queue_set::QueueSet;
use crate::{ActiveConfig, ConfigError, Identity, Ring, VirtioDevice};
use queue_bits::QueueBits;

/// The status bit with which the driver acknowledges the device (2.1).
const ACKNOWLEDGE: u8 = 1 << 0;
/// The status bit with which the driver starts the device.
pub const DRIVER_OK: u8 = 1 << 2;
/// The status bit that ends feature negotiation.
pub const FEATURES_OK: u8 = 1 << 3;
/// The status bit with which the device asks for a reset.
const NEEDS_RESET: u8 = 1 << 6;

/// The features that need a transport's support, so that a device cannot offer them by itself:
/// `ACCESS_PLATFORM`, `SR_IOV`, `NOTIF_CONFIG_DATA`, `RING_RESET` and `ADMIN_VQ` (chapter 6).
const TRANSPORT_FEATURES: u64 = ACCESS_PLATFORM | 1 << 37 | 1 << 39 | RING_RESET | 1 << 41;

/// The registers that every transport has, and the queues of one device. The device itself is
/// passed to each call that needs it.
///
/// `F` creates a queue's ring in the memory that the device accesses. A bitmask of queues consists
/// of their [bits](Identity::queue_bit).
pub struct Transport<R, F> {
    /// The queue to which the queue registers refer.
    pub queue_select: u16,
    /// The index of the 32 bits that [`device_features`](Self::device_features) returns.
    pub device_feature_select: u32,
    /// The index of the 32 bits that [`driver_features`](Self::driver_features) returns.
    pub driver_feature_select: u32,
    identity: Identity,
    make_ring: F,
    own_features: u64,
    driver_features: u64,
    status: u8,
    running: QueueSet<R>,
    queues: Vec<Queue>,
    /// The queues that [`take_queue`](Self::take_queue) has removed from `running`.
    taken: QueueBits,
    /// The queues whose reset is not confirmed yet, including those of a device reset.
    resetting: QueueBits,
    is_device_resetting: bool,
    generation: u8,
    /// The device configuration to which `generation` applies.
    configuration: Vec<u8>,
    /// Whether the driver has read a value that differs from `configuration`.
    has_read_change: bool,
    /// The queues whose notification was not delivered yet.
    due: QueueBits,
    is_configuration_due: bool,
    kicked: QueueBits,
    /// The queues that count as kicked because they were restored. This is not saved.
    restored: QueueBits,
    /// Whether the bus keeps the device from accessing memory. The bus's transport saves this.
    is_dma_blocked: bool,
}

/// The driver's settings for a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct QueueSettings {
    /// The number of entries.
    pub size: u16,
    /// The addresses of the descriptor, driver and device areas.
    pub addresses: [u64; 3],
}

#[derive(Clone, Copy, Debug)]
struct Queue {
    settings: QueueSettings,
    is_enabled: bool,
    /// The running queue's count of due interrupts when its last result was reported.
    interrupts: u64,
    /// The number of chains that were outstanding when a pending reset began.
    cancelled: u16,
}

impl Queue {
    fn new(size: u16) -> Self {
        let addresses = [0; 3];
        Self {
            settings: QueueSettings { size, addresses },
            is_enabled: false,
            interrupts: 0,
            cancelled: 0,
        }
    }
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> Transport<R, F> {
    /// Creates the state after a reset.
    ///
    /// # Panics
    ///
    /// Panics unless the device has between 1 and [`Identity::QUEUE_LIMIT`] queues.
    pub fn new(mut identity: Identity, make_ring: F) -> Self {
        let count = identity.queues;
        assert!(count > 0, "a device has at least one queue");
        identity.assert_within_limit();
        // The size is presented before the layout is known, and a split queue needs a power of two.
        identity.queue_size = identity.queue_size.checked_ilog2().map_or(0, |n| 1 << n);
        Self {
            queue_select: 0,
            device_feature_select: 0,
            driver_feature_select: 0,
            identity,
            make_ring,
            own_features: 0,
            driver_features: 0,
            status: 0,
            running: QueueSet::new(count),
            queues: vec![Queue::new(identity.queue_size); count.into()],
            taken: QueueBits::default(),
            resetting: QueueBits::default(),
            is_device_resetting: false,
            generation: 0,
            configuration: Vec::new(),
            has_read_change: false,
            due: QueueBits::default(),
            is_configuration_due: false,
            kicked: QueueBits::default(),
            restored: QueueBits::default(),
            is_dma_blocked: false,
        }
    }

    /// Returns the device type and queue layout. The queue size is rounded down to a power of two.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Offers `features` in addition to the device's. The driver must accept [`ACCESS_PLATFORM`].
    /// [`RING_RESET`] is offered only if the device [supports](VirtioDevice::can_reset_queues) it.
    pub fn offer(&mut self, features: u64) {
        self.own_features |= features;
    }

    /// Returns the features that were passed to [`offer`](Self::offer).
    pub fn own_features(&self) -> u64 {
        self.own_features
    }

    /// Returns the selected 32 bits of the offered features.
    pub fn device_features(&self, device: &(impl VirtioDevice + ?Sized)) -> u32 {
        half(self.offered(device), self.device_feature_select)
    }

    /// Returns the selected 32 bits of the features that the driver has written.
    pub fn driver_features(&self) -> u32 {
        half(self.driver_features, self.driver_feature_select)
    }

    /// Writes the selected 32 bits of the driver's features, unless negotiation has ended (3.1.1).
    pub fn set_driver_features(&mut self, bits: u32) {
        if self.status & FEATURES_OK == 0 && self.driver_feature_select < 2 {
            let shift = 32 * self.driver_feature_select;
            self.driver_features &= !(0xffff_ffff << shift);
            self.driver_features |= u64::from(bits) << shift;
        }
    }

    /// Returns the features that the device has accepted, which are none before `FEATURES_OK`.
    pub fn negotiated(&self) -> u64 {
        match self.status & FEATURES_OK {
            0 => 0,
            _ => self.driver_features,
        }
    }

    /// Returns the device status, which is not 0 while a reset of the device is pending.
    pub fn status(&self) -> u8 {
        match self.is_device_resetting {
            true => self.status | ACKNOWLEDGE,
            false => self.status,
        }
    }

    /// Writes the device status. Drivers set its bits one after the other, and 0 begins a reset.
    pub fn set_status(&mut self, status: u8, device: &mut (impl VirtioDevice + ?Sized)) {
        self.has_read_change = false;
        if status == 0 {
            return self.reset(device);
        }
        let added = status & !self.status & !NEEDS_RESET;
        self.status |= added;
        if added & FEATURES_OK != 0 && !self.negotiate(device) {
            self.status &= !FEATURES_OK;
        }
        if added & (DRIVER_OK | FEATURES_OK) != 0 {
            self.start_queues(device);
        }
    }

    /// Reads the device configuration.
    pub fn read_config(
        &mut self,
        offset: u64,
        data: &mut [u8],
        device: &(impl VirtioDevice + ?Sized),
    ) {
        device.read_config(offset, data);
        // The value may change back before the driver next reads the generation.
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let known = self.configuration.iter().skip(offset);
        self.has_read_change |= known.zip(&*data).any(|(known, read)| known != read);
    }

    /// Writes the device configuration.
    pub fn write_config(
        &mut self,
        offset: u64,
        data: &[u8],
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        // A driver does not write between the two reads of the generation that it compares.
        self.has_read_change = false;
        device.write_config(offset, data);
    }

    /// Returns the configuration generation. It differs from the previous result if the
    /// configuration does, or if the driver has read another value in between (2.5.1).
    pub fn generation(&mut self, device: &(impl VirtioDevice + ?Sized)) -> u8 {
        let mut current = vec![0; self.identity.config_length.into()];
        device.read_config(0, &mut current);
        let has_changed =
            std::mem::take(&mut self.has_read_change) || current != self.configuration;
        if has_changed && !self.configuration.is_empty() {
            self.generation = self.generation.wrapping_add(1);
        }
        self.configuration = current;
        self.generation
    }

    /// Notifies the driver that the device configuration has changed.
    pub fn configuration_changed(&mut self) {
        if self.status & DRIVER_OK != 0 {
            self.is_configuration_due = true;
        }
    }

    /// Returns and clears the notifications for the driver: a bitmask of queues, and whether the
    /// configuration has changed.
    pub fn take_notifications(&mut self) -> (u64, bool) {
        let queues = std::mem::take(&mut self.due).mask();
        (queues, std::mem::take(&mut self.is_configuration_due))
    }

    /// Returns the lowest queue that has a notification for the driver, and clears it. Unlike a
    /// bitmask, this tells all queues apart, for a transport with an interrupt for each.
    pub fn take_notified_queue(&mut self) -> Option<u16> {
        self.due.pop_first()
    }

    fn offered(&self, device: &(impl VirtioDevice + ?Sized)) -> u64 {
        let mut own = self.own_features;
        if own & RING_RESET != 0 && !device.can_reset_queues() {
            own &= !RING_RESET;
        }
        device.offered() & !TRANSPORT_FEATURES | own
    }

    fn negotiate(&self, device: &mut (impl VirtioDevice + ?Sized)) -> bool {
        let chosen = self.driver_features;
        // A driver that has not waited for its reset learns here that it cannot use the device.
        // Section 6.2 permits rejecting a driver that would bypass the IOMMU.
        !self.is_device_resetting
            && chosen & !self.offered(device) == 0
            && self.own_features & ACCESS_PLATFORM & !chosen == 0
            && device.negotiate(chosen & device.offered())
    }

    /// Asks the driver for a reset (2.1.2).
    fn fail(&mut self) {
        if self.status & NEEDS_RESET == 0 {
            self.status |= NEEDS_RESET;
            self.configuration_changed();
        }
    }
}

fn half(bits: u64, select: u32) -> u32 {
    let shifted = bits.checked_shr(select.saturating_mul(32)).unwrap_or(0);
    let [a, b, c, d, ..] = shifted.to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

impl<R, F> fmt::Debug for Transport<R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("identity", &self.identity)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}
