//! The registers in the function's MMIO BAR, its queues and its interrupts.

use std::fmt;

use pci_config::{ConfigSpace, MsiMessage, MsixTable};
use virtqueue::{
    ActiveConfig, ConfigError, DeviceQueue, Identity, Notify, QueueSet, Ring, VirtioDevice,
};

/// Creates a queue's ring in the memory that the device accesses.
pub type MakeRing<R> = Box<dyn Fn(&ActiveConfig) -> Result<R, ConfigError>>;

/// Counters of a function.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtioPciCounters {
    /// Accesses to the common configuration.
    pub common: u64,
    /// Accesses to the device configuration.
    pub device: u64,
    /// Reads of the ISR register.
    pub isr: u64,
    /// Kicks per queue.
    pub kicks: Vec<u64>,
    /// Number of times that INTA# was asserted, and MSI-X messages sent.
    pub interrupts: u64,
}

/// The registers and queues of one function. The device itself is passed to each access.
///
/// `F` creates rings; the transport is `Send` if it and they are.
pub struct VirtioPci<R, F = MakeRing<R>> {
    pub(crate) identity: Identity,
    pub(crate) make_ring: F,
    pub(crate) queues: QueueSet<R>,
    pub(crate) programmed: Vec<Programmed>,
    pub(crate) queue_select: u16,
    pub(crate) device_feature_select: u32,
    pub(crate) driver_feature_select: u32,
    pub(crate) driver_features: u64,
    /// Whether the device's addresses are translated by the platform, which the driver must accept.
    pub(crate) translated: bool,
    pub(crate) sriov_role: SriovRole,
    pub(crate) status: u8,
    pub(crate) isr: u8,
    /// `None` if the device only uses INTA#.
    pub(crate) msix: Option<MsixTable>,
    pub(crate) config_vector: u16,
    /// Offset of the window to the registers in configuration space.
    pub(crate) window: u8,
    /// The configuration generation, which is incremented when the device configuration changes.
    pub(crate) generation: u8,
    pub(crate) configuration: Vec<u8>,
    /// Causes of interrupts that were not delivered yet: one bit per queue, and one for the
    /// configuration.
    pub(crate) due: u64,
    /// Kicks that were not processed yet, as one bit per queue.
    pub(crate) kicked: u64,
    pub(crate) counters: VirtioPciCounters,
}

/// The function's role if several devices share an adapter (SR-IOV).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SriovRole {
    Alone,
    /// A physical function, which provides virtual functions.
    Physical,
    /// A virtual function.
    Virtual,
}

/// The driver's settings for a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Programmed {
    pub(crate) size: u16,
    pub(crate) enabled: bool,
    pub(crate) vector: u16,
    pub(crate) addresses: [u64; 3],
}

impl<R: Ring> VirtioPci<R> {
    /// Creates the registers of a device, and the configuration space of its function. Without
    /// `messages` there is no MSI-X.
    ///
    /// # Panics
    ///
    /// If `identity` exceeds its limits.
    #[must_use]
    pub fn new(identity: Identity, messages: bool, make_ring: MakeRing<R>) -> (Self, ConfigSpace) {
        Self::shared(identity, SriovRole::Alone, messages, make_ring)
    }

    /// Creates the configuration space of a standalone function with MSI-X, the same as
    /// [`new`](Self::new) returns.
    #[must_use]
    pub fn configuration(identity: &Identity) -> ConfigSpace {
        Self::function(identity, SriovRole::Alone, true).0
    }
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    /// Like [`new`](VirtioPci::new), for a transport that threads share.
    ///
    /// # Panics
    ///
    /// As `new`.
    #[must_use]
    pub fn with_rings(identity: Identity, messages: bool, make_ring: F) -> (Self, ConfigSpace) {
        Self::shared(identity, SriovRole::Alone, messages, make_ring)
    }

    /// The offset in the BAR at which the driver kicks `queue`, for an ioeventfd.
    #[must_use]
    pub fn notify_offset(&self, queue: u16) -> u64 {
        NOTIFY + u64::from(queue) * u64::from(NOTIFY_MULTIPLIER)
    }

    pub(crate) fn shared(
        identity: Identity,
        sriov_role: SriovRole,
        messages: bool,
        make_ring: F,
    ) -> (Self, ConfigSpace) {
        assert!(
            (1..=Identity::MAX_QUEUES).contains(&identity.queues),
            "{} queues",
            identity.queues
        );
        let (function, window, msix) = Self::function(&identity, sriov_role, messages);
        let count = usize::from(identity.queues);
        let transport = Self {
            identity,
            make_ring,
            queues: QueueSet::new(identity.queues),
            programmed: vec![Programmed::reset(&identity); count],
            queue_select: 0,
            device_feature_select: 0,
            driver_feature_select: 0,
            driver_features: 0,
            translated: false,
            sriov_role,
            status: 0,
            isr: 0,
            msix,
            config_vector: NO_VECTOR,
            window,
            generation: 0,
            configuration: Vec::new(),
            due: 0,
            kicked: 0,
            counters: VirtioPciCounters {
                kicks: vec![0; count],
                ..VirtioPciCounters::default()
            },
        };
        (transport, function)
    }

    /// Offers `ACCESS_PLATFORM`, and rejects drivers that do not accept it: for devices behind an
    /// IOMMU.
    #[must_use]
    pub fn translated(mut self) -> Self {
        self.translated = true;
        self
    }

    /// Number of exits by structure, of kicks, and of interrupts.
    #[must_use]
    pub fn counters(&self) -> &VirtioPciCounters {
        &self.counters
    }

    /// Reads from the function's MMIO BAR.
    pub fn read(
        &mut self,
        offset: u64,
        data: &mut [u8],
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        data.fill(0);
        match offset {
            TABLE..PENDING => {
                if let Some(msix) = &self.msix {
                    msix.read_table(offset - TABLE, data);
                }
            }
            PENDING..WINDOW => {
                if let Some(msix) = &self.msix {
                    msix.read_pending(offset - PENDING, data);
                }
            }
            ISR..DEVICE => {
                self.counters.isr += 1;
                // 4.1.4.5: a read clears the register, and deasserts the interrupt.
                if let Some(first) = data.first_mut() {
                    *first = std::mem::take(&mut self.isr);
                }
            }
            DEVICE..NOTIFY => {
                self.counters.device += 1;
                device.read_config(offset - DEVICE, data);
            }
            COMMON..ISR => {
                self.counters.common += 1;
                let value = self.read_common(offset, device).to_le_bytes();
                for (byte, value) in data.iter_mut().zip(value) {
                    *byte = value;
                }
            }
            _ => {}
        }
    }

    /// Writes to the function's MMIO BAR. Kicks are returned by [`take_kicked`](Self::take_kicked).
    pub fn write(&mut self, offset: u64, data: &[u8], device: &mut (impl VirtioDevice + ?Sized)) {
        let mut bytes = [0; 8];
        let length = data.len().min(8);
        bytes[..length].copy_from_slice(&data[..length]);
        let value = u64::from_le_bytes(bytes);
        match offset {
            NOTIFY..TABLE => self.kick(offset - NOTIFY),
            TABLE..PENDING => {
                if let Some(msix) = &mut self.msix {
                    msix.write_table(offset - TABLE, data);
                }
            }
            DEVICE..NOTIFY => {
                self.counters.device += 1;
                device.write_config(offset - DEVICE, data);
            }
            COMMON..ISR => {
                self.counters.common += 1;
                self.write_common(offset, value, length, device);
            }
            _ => {}
        }
    }

    /// Records a kick. 4.1.4.4: the address of the write identifies the queue, regardless of the
    /// value.
    fn kick(&mut self, offset: u64) {
        let index = u32::try_from(offset / u64::from(NOTIFY_MULTIPLIER)).unwrap_or(u32::MAX);
        let Some(queue) = self.queues.running(index) else {
            return;
        };
        queue.count_kick();
        self.kicked |= 1 << index;
        let count = usize::try_from(index).ok();
        if let Some(count) = count.and_then(|index| self.counters.kicks.get_mut(index)) {
            *count += 1;
        }
    }

    /// Queues that were kicked, as one bit each.
    #[must_use]
    pub fn kicked(&self) -> u64 {
        self.kicked
    }

    /// Returns the kicked queues and clears them.
    pub fn take_kicked(&mut self) -> u64 {
        std::mem::take(&mut self.kicked)
    }

    /// Returns a running queue, to pass it to the device.
    pub fn queue(&mut self, index: u16) -> Option<&mut DeviceQueue<R>> {
        self.queues.running(index.into())
    }

    /// Handles the result of serving a queue, and interrupts the driver if `served` says so. `None`
    /// means that the driver broke the queue, and the device then requests a reset (2.1.1).
    pub fn after(&mut self, queue: u16, served: Option<Notify>) {
        match served {
            Some(notify) if notify.is_due() => self.due |= 1 << queue,
            Some(_) => {}
            None if self.status & NEEDS_RESET != 0 => {}
            None => {
                self.status |= NEEDS_RESET;
                self.due |= self.configuration_due();
            }
        }
    }

    /// Notifies the driver that the device configuration has changed.
    pub fn configuration_changed(&mut self) {
        if self.status & DRIVER_OK != 0 {
            self.due |= self.configuration_due();
        }
    }

    /// Delivers pending interrupts. With MSI-X enabled, each message is passed to `send`. Returns
    /// the level of INTA#.
    pub fn interrupt(&mut self, space: &ConfigSpace, send: &mut dyn FnMut(MsiMessage)) -> bool {
        let due = std::mem::take(&mut self.due);
        let configuration_due = self.configuration_due();
        match &mut self.msix {
            Some(msix) if msix.is_enabled(space) => {
                let queues = self.programmed.iter().map(|queue| queue.vector);
                let vectors = queues.chain([self.config_vector]);
                for (bit, vector) in vectors.enumerate() {
                    if due & 1 << bit != 0 && vector != NO_VECTOR {
                        let message = msix.raise(space, vector);
                        self.counters.interrupts += u64::from(message.is_some());
                        message.map(&mut *send);
                    }
                }
                while let Some(message) = msix.next_unmasked(space) {
                    self.counters.interrupts += 1;
                    send(message);
                }
                false
            }
            _ => {
                self.counters.interrupts += u64::from(due != 0 && self.isr == 0);
                if due & !configuration_due != 0 {
                    self.isr |= ISR_QUEUE;
                }
                if due & configuration_due != 0 {
                    self.isr |= ISR_CONFIGURATION;
                }
                // A virtual function has no interrupt pin.
                self.isr != 0 && self.sriov_role != SriovRole::Virtual
            }
        }
    }

    /// Returns the pending-interrupt bit for configuration changes, which follows the bits of the
    /// queues.
    fn configuration_due(&self) -> u64 {
        1 << self.identity.queues
    }
}

impl Programmed {
    pub(crate) fn reset(identity: &Identity) -> Self {
        Self {
            size: identity.queue_size,
            enabled: false,
            vector: NO_VECTOR,
            addresses: [0; 3],
        }
    }
}

impl<R, F> fmt::Debug for VirtioPci<R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtioPci")
            .field("identity", &self.identity)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

// Offsets of the structures in the MMIO BAR.
pub(crate) const COMMON: u64 = 0x0000;
pub(crate) const ISR: u64 = 0x1000;
pub(crate) const DEVICE: u64 = 0x2000;
pub(crate) const NOTIFY: u64 = 0x3000;
pub(crate) const TABLE: u64 = 0x4000;
pub(crate) const PENDING: u64 = 0x5000;
pub(crate) const WINDOW: u64 = 0x8000;
/// Distance between the kick addresses of two queues in bytes.
pub(crate) const NOTIFY_MULTIPLIER: u32 = 4;
/// `VIRTIO_MSI_NO_VECTOR`.
pub(crate) const NO_VECTOR: u16 = 0xffff;
const ISR_QUEUE: u8 = 1 << 0;
const ISR_CONFIGURATION: u8 = 1 << 1;
// Device status, 2.1.
pub(crate) const DRIVER_OK: u8 = 1 << 2;
pub(crate) const FEATURES_OK: u8 = 1 << 3;
pub(crate) const NEEDS_RESET: u8 = 1 << 6;
pub(crate) const STATUS_WRITABLE: u8 = !NEEDS_RESET;
