//! The registers in the function's MMIO BAR, its queues and its interrupts.

use std::fmt;
use std::ops::Range;

use pci_config::{ConfigSpace, MsiMessage, MsixTable};
use virtqueue::features::{ACCESS_PLATFORM, RING_RESET};
use virtqueue::transport::{DRIVER_OK, Transport};
use virtqueue::{ActiveConfig, ConfigError, DeviceQueue, Identity, Notify, Ring, VirtioDevice};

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
    pub(crate) transport: Transport<R, F>,
    pub(crate) sriov_role: SriovRole,
    pub(crate) isr: u8,
    /// `None` if the device only uses INTA#.
    pub(crate) msix: Option<MsixTable>,
    /// The MSI-X vector of each queue.
    pub(crate) queue_vectors: Vec<u16>,
    pub(crate) config_vector: u16,
    /// Offset of the window to the registers in configuration space.
    pub(crate) window: u8,
    /// The last value of [`ConfigSpace::bus_master_clears`] that was seen.
    bus_master_clears: u64,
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

impl<R: Ring> VirtioPci<R> {
    /// Creates the registers of a device, and the configuration space of its function. Without
    /// `messages` there is no MSI-X.
    ///
    /// # Panics
    ///
    /// If `identity` exceeds its limits.
    #[must_use]
    pub fn new(identity: Identity, messages: bool, make_ring: MakeRing<R>) -> (Self, ConfigSpace) {
        Self::shared(identity, SriovRole::Alone, messages, 0, make_ring)
    }

    /// Creates the configuration space of a standalone function with MSI-X, the same as
    /// [`new`](Self::new) returns.
    #[must_use]
    pub fn configuration(identity: &Identity) -> ConfigSpace {
        Self::function(identity, SriovRole::Alone, true, 0).0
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
        Self::shared(identity, SriovRole::Alone, messages, 0, make_ring)
    }

    /// Like [`with_rings`](Self::with_rings), and offers `VIRTIO_F_RING_RESET` if the device
    /// [can reset queues](VirtioDevice::can_reset_queues). The common configuration is then longer.
    ///
    /// # Panics
    ///
    /// As `new`.
    #[must_use]
    pub fn with_queue_reset(
        identity: Identity,
        messages: bool,
        make_ring: F,
    ) -> (Self, ConfigSpace) {
        Self::shared(identity, SriovRole::Alone, messages, RING_RESET, make_ring)
    }

    /// Returns the part that all transports share, to serve a queue on another thread or to poll
    /// a pending reset.
    pub fn transport_mut(&mut self) -> &mut Transport<R, F> {
        &mut self.transport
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
        features: u64,
        make_ring: F,
    ) -> (Self, ConfigSpace) {
        let mut transport = Transport::new(identity, make_ring);
        transport.offer(features);
        let (function, window, msix) = Self::function(&identity, sriov_role, messages, features);
        let count = usize::from(identity.queues);
        let transport = Self {
            transport,
            sriov_role,
            isr: 0,
            msix,
            queue_vectors: vec![NO_VECTOR; count],
            config_vector: NO_VECTOR,
            window,
            bus_master_clears: 0,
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
        self.transport.offer(ACCESS_PLATFORM);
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
        self.transport.poll_resets(device);
        let table = table_range(self.transport.identity());
        match offset {
            _ if table.contains(&offset) => {
                if let Some(msix) = &self.msix {
                    msix.read_table(offset - table.start, data);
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
                self.transport.read_config(offset - DEVICE, data, device);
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
        self.transport.poll_resets(device);
        let mut bytes = [0; 8];
        let length = data.len().min(8);
        bytes[..length].copy_from_slice(&data[..length]);
        let value = u64::from_le_bytes(bytes);
        let table = table_range(self.transport.identity());
        match offset {
            NOTIFY..TABLE => self.kick(offset - NOTIFY),
            _ if table.contains(&offset) => {
                if let Some(msix) = &mut self.msix {
                    msix.write_table(offset - table.start, data);
                }
            }
            DEVICE..NOTIFY => {
                self.counters.device += 1;
                self.transport.write_config(offset - DEVICE, data, device);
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
        let index = u16::try_from(offset / u64::from(NOTIFY_MULTIPLIER)).unwrap_or(u16::MAX);
        if self.transport.kick(index) {
            self.counters.kicks[usize::from(index)] += 1;
        }
    }

    /// Blocks DMA if the guest has cleared Bus Master Enable under a running driver. A driver that
    /// reaches `DRIVER_OK` without the bit is served all the same.
    pub(crate) fn follow_bus_master(&mut self, space: &ConfigSpace) {
        let earlier = std::mem::replace(&mut self.bus_master_clears, space.bus_master_clears());
        if space.is_bus_master() {
            self.transport.set_dma_blocked(false);
        } else if self.bus_master_clears > earlier && self.transport.status() & DRIVER_OK != 0 {
            self.transport.set_dma_blocked(true);
        }
    }

    /// Queues that were kicked, as a [bitmask](Identity::queue_bit).
    #[must_use]
    pub fn kicked(&self) -> u64 {
        self.transport.kicked()
    }

    /// Returns the kicked queues and clears them. After the guest has cleared Bus Master Enable,
    /// kicks are kept until it sets the bit again.
    pub fn take_kicked(&mut self) -> u64 {
        self.transport.take_kicked()
    }

    /// Returns a running queue, to pass it to the device. There is none while the guest has cleared
    /// Bus Master Enable.
    pub fn queue(&mut self, index: u16) -> Option<&mut DeviceQueue<R>> {
        self.transport.queue(index)
    }

    /// Handles the result of serving a queue, and interrupts the driver if `served` says so. `None`
    /// means that the driver broke the queue, and the device then requests a reset (2.1.1).
    pub fn after(&mut self, queue: u16, served: Option<Notify>) {
        self.transport.after(queue, served);
    }

    /// Notifies the driver that the device configuration has changed.
    pub fn configuration_changed(&mut self) {
        self.transport.configuration_changed();
    }

    /// Delivers pending interrupts. With MSI-X enabled, each message is passed to `send`. Returns
    /// the level of INTA#.
    pub fn interrupt(&mut self, space: &ConfigSpace, send: &mut dyn FnMut(MsiMessage)) -> bool {
        self.follow_bus_master(space);
        if let Some(msix) = self.msix.as_mut().filter(|msix| msix.is_enabled(space)) {
            while let Some(queue) = self.transport.take_notified_queue() {
                let vector = self.queue_vectors[usize::from(queue)];
                self.counters.interrupts += raise(msix, space, vector, send);
            }
        }
        let (queues, is_config_due) = self.transport.take_notifications();
        let was_clear = self.isr == 0;
        // 4.1.4.5.1: unlike the queues' bit, this one is also set with MSI-X.
        if is_config_due {
            self.isr |= ISR_CONFIGURATION;
        }
        match &mut self.msix {
            Some(msix) if msix.is_enabled(space) => {
                if is_config_due {
                    self.counters.interrupts += raise(msix, space, self.config_vector, send);
                }
                while let Some(message) = msix.next_unmasked(space) {
                    self.counters.interrupts += 1;
                    send(message);
                }
                false
            }
            _ => {
                if queues != 0 {
                    self.isr |= ISR_QUEUE;
                }
                self.counters.interrupts += u64::from(was_clear && self.isr != 0);
                // A virtual function has no interrupt pin.
                self.isr != 0 && self.sriov_role != SriovRole::Virtual
            }
        }
    }
}

impl<R, F> fmt::Debug for VirtioPci<R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtioPci")
            .field("transport", &self.transport)
            .finish_non_exhaustive()
    }
}

/// Raises an MSI-X vector, and returns the number of messages that were sent.
fn raise(
    msix: &mut MsixTable,
    space: &ConfigSpace,
    vector: u16,
    send: &mut dyn FnMut(MsiMessage),
) -> u64 {
    if vector == NO_VECTOR {
        return 0;
    }
    msix.raise(space, vector).map(send).is_some().into()
}

/// Returns the part of the BAR for the MSI-X table, which has a vector for each queue and one more.
/// A table that exceeds its page follows the other structures, so that smaller devices keep the
/// layout that their saved states rely on.
pub(crate) fn table_range(identity: &Identity) -> Range<u64> {
    let table_bytes = TABLE_ENTRY_BYTES * (u64::from(identity.queues) + 1);
    match table_bytes <= PENDING - TABLE {
        true => TABLE..PENDING,
        false => WINDOW..2 * WINDOW,
    }
}

pub(crate) fn bar_length(identity: &Identity) -> u64 {
    table_range(identity).end.max(WINDOW)
}

// Offsets of the structures in the MMIO BAR.
pub(crate) const COMMON: u64 = 0x0000;
pub(crate) const ISR: u64 = 0x1000;
pub(crate) const DEVICE: u64 = 0x2000;
pub(crate) const NOTIFY: u64 = 0x3000;
const TABLE: u64 = 0x4000;
pub(crate) const PENDING: u64 = 0x5000;
const WINDOW: u64 = 0x8000;
const TABLE_ENTRY_BYTES: u64 = 16;
/// Distance between the kick addresses of two queues in bytes.
pub(crate) const NOTIFY_MULTIPLIER: u32 = 4;
/// `VIRTIO_MSI_NO_VECTOR`.
pub(crate) const NO_VECTOR: u16 = 0xffff;
const ISR_QUEUE: u8 = 1 << 0;
const ISR_CONFIGURATION: u8 = 1 << 1;
