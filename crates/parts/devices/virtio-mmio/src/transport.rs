//! Register accesses and the interrupt line.

use std::fmt;

use virtqueue::features::{ACCESS_PLATFORM, RING_RESET};
use virtqueue::transport::Transport;
use virtqueue::{ActiveConfig, ConfigError, Identity, Ring, VirtioDevice};

use crate::registers as reg;

pub(crate) const INTERRUPT_USED: u32 = 1 << 0;
pub(crate) const INTERRUPT_CONFIG: u32 = 1 << 1;
/// The specification leaves this value open. It is the vendor of virtio's PCI functions.
const VENDOR: u32 = 0x1af4;

/// The registers and queues of one device. The device itself is passed to each access.
///
/// `F` creates a queue's ring in the memory that the device accesses.
pub struct VirtioMmio<R, F> {
    pub(crate) transport: Transport<R, F>,
    pub(crate) interrupt_status: u32,
    /// Whether there was an event since the last call of `interrupt`.
    pub(crate) has_new_event: bool,
}

/// Whether the vCPU may continue after a register write.
#[must_use = "a driver that continues before its reset has finished frees memory that is in use"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write is complete.
    Done,
    /// The write has reset the device or stopped a queue, and requests are still in flight. Drivers
    /// do not poll for this, so hold the vCPU until [`Transport::poll_resets`] returns `false`.
    /// Meanwhile, do not hold a lock that the device or another vCPU needs.
    Resetting,
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioMmio<R, F> {
    /// Creates the registers of a device.
    ///
    /// # Panics
    ///
    /// Panics unless the device has between 1 and [`Identity::QUEUE_LIMIT`] queues.
    #[must_use]
    pub fn new(identity: Identity, make_ring: F) -> Self {
        Self {
            transport: Transport::new(identity, make_ring),
            interrupt_status: 0,
            has_new_event: false,
        }
    }

    /// Offers `VIRTIO_F_ACCESS_PLATFORM`, and rejects drivers that do not accept it. Use this for a
    /// device behind an IOMMU.
    #[must_use]
    pub fn translated(mut self) -> Self {
        self.transport.offer(ACCESS_PLATFORM);
        self
    }

    /// Offers `VIRTIO_F_RING_RESET` if the device
    /// [can reset queues](VirtioDevice::can_reset_queues).
    #[must_use]
    pub fn with_queue_reset(mut self) -> Self {
        self.transport.offer(RING_RESET);
        self
    }

    /// Returns the number of bytes that the registers and the device configuration occupy.
    #[must_use]
    pub fn length(&self) -> u64 {
        reg::CONFIG + u64::from(self.transport.identity().config_length)
    }

    /// Returns the part that all transports share, which has the kicks and the queues.
    pub fn transport_mut(&mut self) -> &mut Transport<R, F> {
        &mut self.transport
    }

    /// Reads at `offset` from the device's base address. An undefined access reads as 0.
    pub fn read(&mut self, offset: u64, data: &mut [u8], device: &(impl VirtioDevice + ?Sized)) {
        data.fill(0);
        self.update(device);
        if let Some(offset) = offset.checked_sub(reg::CONFIG) {
            self.transport.read_config(offset, data, device);
        } else if data.len() == 4 && offset.is_multiple_of(4) {
            data.copy_from_slice(&self.read_register(offset, device).to_le_bytes());
        }
    }

    /// Writes at `offset` from the device's base address. An undefined access is ignored.
    pub fn write(
        &mut self,
        offset: u64,
        data: &[u8],
        device: &mut (impl VirtioDevice + ?Sized),
    ) -> WriteOutcome {
        self.update(device);
        if let Some(offset) = offset.checked_sub(reg::CONFIG) {
            self.transport.write_config(offset, data, device);
        } else if let Ok(value) = data.try_into().map(u32::from_le_bytes) {
            self.write_register(offset, value, device);
            let is_stop = value == 0 && matches!(offset, reg::STATUS | reg::QUEUE_READY);
            if is_stop && self.transport.poll_resets(device) {
                return WriteOutcome::Resetting;
            }
        }
        WriteOutcome::Done
    }

    /// Returns the level of the interrupt line. Call this after each access, and after serving.
    ///
    /// For an edge-triggered line such as an irqfd, use `signal` instead of the level. It is called
    /// if there was a new event, even if the level was already high.
    pub fn interrupt(&mut self, signal: impl FnOnce()) -> bool {
        self.record_events();
        let level = self.interrupt_status != 0;
        if std::mem::take(&mut self.has_new_event) && level {
            signal();
        }
        level
    }

    fn update(&mut self, device: &(impl VirtioDevice + ?Sized)) {
        self.transport.poll_resets(device);
        self.record_events();
    }

    fn record_events(&mut self) {
        let (queues, has_config_changed) = self.transport.take_notifications();
        if queues != 0 {
            self.interrupt_status |= INTERRUPT_USED;
        }
        if has_config_changed {
            self.interrupt_status |= INTERRUPT_CONFIG;
        }
        self.has_new_event |= queues != 0 || has_config_changed;
    }

    fn read_register(&mut self, offset: u64, device: &(impl VirtioDevice + ?Sized)) -> u32 {
        let transport = &mut self.transport;
        match offset {
            reg::MAGIC_VALUE => u32::from_le_bytes(*b"virt"),
            reg::VERSION => 2,
            reg::DEVICE_ID => transport.identity().device_type.into(),
            reg::VENDOR_ID => VENDOR,
            reg::DEVICE_FEATURES => transport.device_features(device),
            reg::QUEUE_SIZE_MAX if transport.settings().is_some() => {
                transport.identity().queue_size.into()
            }
            reg::QUEUE_READY => transport.is_queue_enabled().into(),
            reg::INTERRUPT_STATUS => self.interrupt_status,
            reg::STATUS => transport.status().into(),
            // All ones in the length and the address mean that the region does not exist.
            reg::SHM_LEN..reg::QUEUE_RESET => u32::MAX,
            reg::QUEUE_RESET if transport.negotiated() & RING_RESET != 0 => {
                transport.is_queue_resetting().into()
            }
            reg::CONFIG_GENERATION => transport.generation(device).into(),
            _ => 0,
        }
    }

    fn write_register(
        &mut self,
        offset: u64,
        value: u32,
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        let transport = &mut self.transport;
        let [low, high, ..] = value.to_le_bytes();
        match offset {
            reg::DEVICE_FEATURES_SEL => transport.device_feature_select = value,
            reg::DRIVER_FEATURES => transport.set_driver_features(value),
            reg::DRIVER_FEATURES_SEL => transport.driver_feature_select = value,
            // A value beyond 16 bits must not select an existing queue, or give a valid size.
            reg::QUEUE_SEL => transport.queue_select = value.try_into().unwrap_or(u16::MAX),
            reg::QUEUE_SIZE => {
                if let Some(settings) = transport.settings_mut() {
                    settings.size = value.try_into().unwrap_or(0);
                }
            }
            reg::QUEUE_READY if value == 0 => transport.disable_queue(device),
            reg::QUEUE_READY if value == 1 => transport.enable_queue(device),
            // With `VIRTIO_F_NOTIFICATION_DATA`, the upper half holds a position in the ring.
            reg::QUEUE_NOTIFY => _ = transport.kick(u16::from_le_bytes([low, high])),
            reg::INTERRUPT_ACK => self.interrupt_status &= !value,
            reg::STATUS if value == 0 => {
                transport.set_status(0, device);
                self.interrupt_status = 0;
            }
            reg::STATUS if low != 0 => transport.set_status(low, device),
            reg::QUEUE_RESET if value == 1 => _ = transport.reset_queue(device),
            _ => {
                let areas = [reg::QUEUE_DESC, reg::QUEUE_DRIVER, reg::QUEUE_DEVICE];
                let area = areas.iter().position(|&area| area == offset & !4);
                if let Some((settings, area)) = transport.settings_mut().zip(area) {
                    let (address, shift) = (&mut settings.addresses[area], 8 * (offset & 4));
                    *address = *address & !(0xffff_ffff << shift) | u64::from(value) << shift;
                }
            }
        }
    }
}

impl<R, F> fmt::Debug for VirtioMmio<R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtioMmio")
            .field("transport", &self.transport)
            .field("interrupt_status", &self.interrupt_status)
            .finish_non_exhaustive()
    }
}
