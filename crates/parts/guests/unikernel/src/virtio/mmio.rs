//! Finds virtio-mmio devices (VIRTIO 1.3, 4.2). Firecracker and QEMU's `microvm` declare them on
//! the command line in Linux's format, such as `virtio_mmio.device=4K@0xc0001000:5`.

use super::VirtioError;
use super::queue::Kick;
use super::transport::{read_at, write_at};
use crate::command_line;
use crate::interrupts::{DEVICE_VECTOR, route_irq};

/// A device's registers, and its IRQ line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MmioDevice {
    registers: usize,
    irq: u8,
}

/// Returns all virtio-mmio devices on the command line.
pub(super) fn all() -> impl Iterator<Item = MmioDevice> {
    let devices = command_line().split_whitespace().filter_map(parse_option);
    devices.filter(|mmio| mmio.read(MAGIC) == MAGIC_VALUE)
}

/// Parses a `virtio_mmio.device=` option. Returns `None` for other options, and for addresses
/// outside the mapped device range.
fn parse_option(option: &str) -> Option<MmioDevice> {
    let (_length, location) = option
        .strip_prefix("virtio_mmio.device=")?
        .split_once('@')?;
    // An optional device ID may follow the IRQ.
    let mut parts = location.split(':');
    let address = parts.next()?.strip_prefix("0x")?;
    let registers = usize::from_str_radix(address, 16).ok()?;
    let irq = parts.next()?.parse().ok()?;
    (DEVICES.contains(&registers) && registers.is_multiple_of(4))
        .then_some(MmioDevice { registers, irq })
}

impl MmioDevice {
    pub(super) fn device_type(self) -> u32 {
        self.read(TYPE)
    }

    /// Rejects legacy (pre-1.0) devices.
    pub(super) fn require_modern(self) -> Result<Self, VirtioError> {
        let is_modern = self.read(VERSION) == 2;
        is_modern.then_some(self).ok_or(VirtioError::Legacy)
    }

    pub(super) fn config_address(self) -> usize {
        self.registers + CONFIG
    }

    pub(super) fn notification_register(self) -> Kick {
        Kick::Mmio {
            kick: self.registers + NOTIFY,
            acknowledge: self.registers + ACKNOWLEDGE,
        }
    }

    pub(super) fn enable_interrupts(self) -> Result<(), VirtioError> {
        let is_routed = route_irq(self.irq, DEVICE_VECTOR);
        is_routed.then_some(()).ok_or(VirtioError::Failed)
    }

    pub(super) fn read(self, register: usize) -> u32 {
        read_at(self.registers + register)
    }

    pub(super) fn write(self, register: usize, value: u32) {
        write_at(self.registers + register, value);
    }
}

/// The valid base addresses of a device. This is the mapped MMIO range without its last page, which
/// leaves room for the device's registers.
const DEVICES: core::ops::Range<usize> = 3 << 30..(4 << 30) - 0x1000;
const MAGIC: usize = 0;
const VERSION: usize = 4;
const TYPE: usize = 8;
const NOTIFY: usize = 0x50;
const ACKNOWLEDGE: usize = 0x64;
const CONFIG: usize = 0x100;
/// The virtio-mmio magic value, "virt".
const MAGIC_VALUE: u32 = 0x7472_6976;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linux_device_syntax_is_parsed() {
        let mmio = |registers, irq| Some(MmioDevice { registers, irq });
        // The formats that Firecracker and QEMU generate.
        let found = parse_option("virtio_mmio.device=4K@0xc0001000:5");
        assert_eq!(found, mmio(0xc000_1000, 5));
        let found = parse_option("virtio_mmio.device=512@0xfeb00e00:12");
        assert_eq!(found, mmio(0xfeb0_0e00, 12));
        assert_eq!(
            parse_option("virtio_mmio.device=4K@0xd0000000:7:3"),
            mmio(0xd000_0000, 7)
        );
    }

    #[test]
    fn non_device_arguments_are_skipped() {
        for option in [
            "virtio_mmio.device=4K@0x1000:5",
            "virtio_mmio.device=4K@0xfffffffc:5",
            "virtio_mmio.device=4K@0x1c0001000:5",
            "virtio_mmio.device=4K@0xc0001001:5",
            "virtio_mmio.device=4K@0xc0001000",
            "virtio_mmio.device=4K@0xc0001000:x",
            "virtio_mmio.device=",
            "device=4K@0xc0001000:5",
        ] {
            assert_eq!(parse_option(option), None, "{option}");
        }
    }
}
