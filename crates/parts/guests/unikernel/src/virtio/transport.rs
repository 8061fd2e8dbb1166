//! Finds and initialises virtio devices. VIRTIO 1.3, 3.1, 4.1 and 4.2.
#![expect(unsafe_code, reason = "registers of devices")]

use core::fmt;
use core::ptr::with_exposed_provenance_mut;

use super::mmio::{self, MmioDevice};
use super::pci::Function;
use super::queue::{Kick, Queue};
use crate::interrupts::{DEVICE_VECTOR, msi_message};

/// A device's registers.
#[derive(Debug)]
pub(super) struct Transport {
    bus: Bus,
    /// The address of the device-specific configuration.
    config: usize,
}

/// The transport of a device, with its addresses.
#[derive(Debug)]
enum Bus {
    Pci {
        function: Function,
        common: usize,
        notifications: usize,
        /// Distance between the notification addresses of two queues.
        notify_multiplier: u32,
    },
    Mmio(MmioDevice),
}

/// Why a device cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VirtioError {
    /// The machine has no device of the requested type and index.
    NotFound,
    /// The device has only the legacy (pre-1.0) interface, or has no memory BAR.
    Legacy,
    /// The device does not support a feature that the driver requires.
    Features,
    /// The device's maximum queue size is smaller than the driver needs.
    QueueSize,
    /// A request has failed.
    Failed,
}

impl fmt::Display for VirtioError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "the machine has no such virtio device",
            Self::Legacy => "the virtio device has no modern interface",
            Self::Features => "the virtio device does not agree to the driver's features",
            Self::QueueSize => "the virtio device's queues are too small",
            Self::Failed => "the virtio device failed",
        })
    }
}

impl core::error::Error for VirtioError {}

impl Transport {
    /// Finds the `nth` device of a type. MMIO devices from the command line are counted before PCI
    /// devices.
    pub(super) fn find(device_type: u16, nth: usize) -> Result<Self, VirtioError> {
        let mut mmio_count = 0;
        for mmio in mmio::all() {
            if mmio.device_type() == u32::from(device_type) {
                if mmio_count == nth {
                    return mmio.require_modern().map(|mmio| Self {
                        config: mmio.config_address(),
                        bus: Bus::Mmio(mmio),
                    });
                }
                mmio_count += 1;
            }
        }
        Self::find_on_pci(device_type, nth - mmio_count)
    }

    fn find_on_pci(device_type: u16, nth: usize) -> Result<Self, VirtioError> {
        // Network and block devices have two possible PCI IDs. Transitional devices use the lower
        // ID.
        let transitional = 0x1000 + u32::from(device_type) - 1;
        let modern = 0x1040 + u32::from(device_type);
        let ids = [modern, transitional].map(|device| device << 16 | VIRTIO_VENDOR_ID);
        let function = Function::find(ids, nth).ok_or(VirtioError::NotFound)?;
        function.enable_memory_and_dma();
        let part = |requested: u8| {
            let mut parts = function.capabilities().filter(|&(id, at)| {
                id == VENDOR && function.read(at) >> 24 == u32::from(requested)
            });
            let at = parts.next().ok_or(VirtioError::Legacy)?.1;
            let bar = function.bar(function.read(at + 4) as u8);
            let address = bar.ok_or(VirtioError::Legacy)? + u64::from(function.read(at + 8));
            Ok((address as usize, at))
        };
        let (notifications, at) = part(NOTIFICATIONS)?;
        let bus = Bus::Pci {
            function,
            common: part(COMMON)?.0,
            notifications,
            notify_multiplier: function.read(at + 16),
        };
        let config = part(CONFIG)?.0;
        Ok(Self { bus, config })
    }

    /// Resets the device, negotiates features, and returns the agreed set. The `requested` features
    /// are optional. Fails if the device lacks a `required` feature.
    pub(super) fn negotiate(&mut self, required: u64, requested: u64) -> Result<u64, VirtioError> {
        self.write(STATUS, 0);
        while self.read(STATUS) != 0 {
            core::hint::spin_loop();
        }
        // Set the status bits one at a time, as some devices require.
        self.write(STATUS, ACKNOWLEDGE);
        self.write(STATUS, ACKNOWLEDGE | DRIVER);
        let mut offered = 0;
        for half in [1, 0] {
            self.write(DEVICE_FEATURES_SELECT, half);
            offered = offered << 32 | u64::from(self.read(DEVICE_FEATURES));
        }
        let required = required | VERSION_1 | EVENT_INDEX;
        let features = offered & (required | requested);
        for (half, bits) in [(0, features as u32), (1, (features >> 32) as u32)] {
            self.write(DRIVER_FEATURES_SELECT, half);
            self.write(DRIVER_FEATURES, bits);
        }
        self.write(STATUS, ACKNOWLEDGE | DRIVER | FEATURES_OK);
        // A device rejects the features by leaving `FEATURES_OK` clear.
        let agreed = self.read(STATUS) & FEATURES_OK != 0;
        let agreed = agreed && features & required == required;
        agreed.then_some(features).ok_or(VirtioError::Features)
    }

    /// Initialises queue `queue_index`, with interrupts.
    pub(super) fn set_up_queue<const SIZE: usize>(
        &mut self,
        queue_index: u16,
    ) -> Result<Queue<SIZE>, VirtioError> {
        self.write(QUEUE_SELECT, queue_index.into());
        if (self.read(QUEUE_SIZE_MAX) as usize) < SIZE {
            return Err(VirtioError::QueueSize);
        }
        self.write(QUEUE_SIZE, SIZE as u32);
        let kick = match &self.bus {
            Bus::Pci {
                common,
                notifications,
                notify_multiplier,
                ..
            } => {
                let offset = u32::from(read_at::<u16>(common + QUEUE_NOTIFY)) * notify_multiplier;
                write_at::<u16>(common + QUEUE_VECTOR, 0);
                Kick::Pci(notifications + offset as usize)
            }
            Bus::Mmio(mmio) => mmio.notification_register(),
        };
        let queue = Queue::new(kick, queue_index);
        for (register, address) in [QUEUE_DESCRIPTORS, QUEUE_DRIVER, QUEUE_DEVICE]
            .into_iter()
            .zip(queue.addresses())
        {
            self.write(register, address as u32);
            self.write(register.upper_half(), (address >> 32) as u32);
        }
        self.write(QUEUE_ENABLE, 1);
        Ok(queue)
    }

    /// Enables the device's interrupts. Must be called before the queues are initialised.
    pub(super) fn enable_interrupts(&mut self) -> Result<(), VirtioError> {
        match &self.bus {
            Bus::Pci { function, .. } => enable_msix(*function),
            Bus::Mmio(mmio) => mmio.enable_interrupts(),
        }
    }

    /// Sets `DRIVER_OK` in the status register, which starts the device.
    pub(super) fn set_driver_ok(&mut self) {
        self.write(STATUS, ACKNOWLEDGE | DRIVER | FEATURES_OK | DRIVER_OK);
    }

    /// Reads the first `LENGTH` bytes of the device-specific configuration.
    pub(super) fn config<const LENGTH: usize>(&self) -> [u8; LENGTH] {
        core::array::from_fn(|at| read_at(self.config + at))
    }

    fn read(&self, register: Register) -> u32 {
        match (&self.bus, register.bytes) {
            (Bus::Pci { common, .. }, 1) => read_at::<u8>(common + register.pci).into(),
            (Bus::Pci { common, .. }, 2) => read_at::<u16>(common + register.pci).into(),
            (Bus::Pci { common, .. }, _) => read_at(common + register.pci),
            (Bus::Mmio(mmio), _) => mmio.read(register.memory),
        }
    }

    fn write(&self, register: Register, value: u32) {
        match (&self.bus, register.bytes) {
            (Bus::Pci { common, .. }, 1) => write_at(common + register.pci, value as u8),
            (Bus::Pci { common, .. }, 2) => write_at(common + register.pci, value as u16),
            (Bus::Pci { common, .. }, _) => write_at(common + register.pci, value),
            (Bus::Mmio(mmio), _) => mmio.write(register.memory, value),
        }
    }
}

/// Sets up the first MSI-X message of a function, for all of its queues.
fn enable_msix(function: Function) -> Result<(), VirtioError> {
    let mut capabilities = function.capabilities();
    let found = capabilities.find(|(id, _)| *id == MSI_X);
    let (_, at) = found.ok_or(VirtioError::Legacy)?;
    let table = function.read(at + 4);
    let bar = function.bar(table as u8 & 7);
    let entry = bar.ok_or(VirtioError::Legacy)? as usize + (table & !7) as usize;
    let (address, data) = msi_message(DEVICE_VECTOR);
    // A table entry holds the low and high address, the data and the mask (PCI Local Bus 3.0,
    // 6.8.2). The table always has at least one entry.
    for (index, value) in [address as u32, (address >> 32) as u32, data, 0]
        .into_iter()
        .enumerate()
    {
        write_at(entry + index * 4, value);
    }
    let control = function.read(at);
    function.write(at, control & !MSI_X_MASKED | MSI_X_ENABLED);
    Ok(())
}

/// Reads a register.
pub(super) fn read_at<T>(address: usize) -> T {
    let register = with_exposed_provenance_mut::<T>(address);
    // SAFETY: `address` is a device register of this width. The supported devices have at least as
    // much configuration space as the drivers read.
    unsafe { register.read_volatile() }
}

/// Writes a register.
pub(super) fn write_at<T>(address: usize, value: T) {
    let register = with_exposed_provenance_mut::<T>(address);
    // SAFETY: `address` is a device register of this width.
    unsafe { register.write_volatile(value) };
}

/// A register's offsets in the PCI transport (4.1.4.3) and the MMIO transport (4.2.2). All MMIO
/// registers are 32 bits wide.
#[derive(Clone, Copy)]
struct Register {
    pci: usize,
    /// The register's width on PCI, in bytes.
    bytes: u8,
    memory: usize,
}

impl Register {
    const fn new(pci: usize, bytes: u8, memory: usize) -> Self {
        Self { pci, bytes, memory }
    }

    /// Returns the 32-bit register that holds the upper half of this 64-bit register.
    fn upper_half(self) -> Self {
        Self::new(self.pci + 4, self.bytes, self.memory + 4)
    }
}

const VIRTIO_VENDOR_ID: u32 = 0x1af4;
const VERSION_1: u64 = 1 << 32;
const EVENT_INDEX: u64 = 1 << 29;
// PCI capability IDs, MSI-X control bits, and the types of virtio's vendor capabilities (4.1.4).
const VENDOR: u8 = 0x09;
const MSI_X: u8 = 0x11;
const MSI_X_ENABLED: u32 = 1 << 31;
const MSI_X_MASKED: u32 = 1 << 30;
const COMMON: u8 = 1;
const NOTIFICATIONS: u8 = 2;
const CONFIG: u8 = 4;
const DEVICE_FEATURES_SELECT: Register = Register::new(0, 4, 0x14);
const DEVICE_FEATURES: Register = Register::new(4, 4, 0x10);
const DRIVER_FEATURES_SELECT: Register = Register::new(8, 4, 0x24);
const DRIVER_FEATURES: Register = Register::new(12, 4, 0x20);
const STATUS: Register = Register::new(20, 1, 0x70);
const QUEUE_SELECT: Register = Register::new(22, 2, 0x30);
const QUEUE_SIZE_MAX: Register = Register::new(24, 2, 0x34);
const QUEUE_SIZE: Register = Register::new(24, 2, 0x38);
const QUEUE_ENABLE: Register = Register::new(28, 2, 0x44);
const QUEUE_DESCRIPTORS: Register = Register::new(32, 4, 0x80);
const QUEUE_DRIVER: Register = Register::new(40, 4, 0x90);
const QUEUE_DEVICE: Register = Register::new(48, 4, 0xa0);
// Registers that only exist on PCI.
const QUEUE_VECTOR: usize = 26;
const QUEUE_NOTIFY: usize = 30;
// Device status bits (2.1).
const ACKNOWLEDGE: u32 = 1;
const DRIVER: u32 = 2;
const DRIVER_OK: u32 = 4;
const FEATURES_OK: u32 = 8;
