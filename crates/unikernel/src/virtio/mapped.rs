//! Virtio devices on the command line, in the format that Firecracker and QEMU's `microvm` use for
//! Linux: `virtio_mmio.device=4K@0xc0001000:5`. VIRTIO 1.3, 4.2.

use super::VirtioError;
use super::queue::Kick;
use super::transport::{read_at, write_at};
use crate::command_line;
use crate::interrupts::{DEVICE_VECTOR, lead_line};

/// A device's registers, and its IRQ line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mapped {
    registers: usize,
    input: u8,
}

/// All virtio-mmio devices on the command line.
pub(super) fn all() -> impl Iterator<Item = Mapped> {
    let named = command_line().split_whitespace().filter_map(named);
    named.filter(|mapped| mapped.read(MAGIC) == VIRT)
}

/// The device in an option, if its address is in the range for devices.
fn named(option: &str) -> Option<Mapped> {
    let (_length, place) = option
        .strip_prefix("virtio_mmio.device=")?
        .split_once('@')?;
    // An optional device ID may follow the IRQ.
    let mut parts = place.split(':');
    let address = parts.next()?.strip_prefix("0x")?;
    let registers = usize::from_str_radix(address, 16).ok()?;
    let input = parts.next()?.parse().ok()?;
    (DEVICES.contains(&registers) && registers.is_multiple_of(4))
        .then_some(Mapped { registers, input })
}

impl Mapped {
    pub(super) fn device_type(self) -> u32 {
        self.read(TYPE)
    }

    /// The same device, if it has the interface of VIRTIO 1.0 or later.
    pub(super) fn modern(self) -> Result<Self, VirtioError> {
        let is_modern = self.read(VERSION) == 2;
        is_modern.then_some(self).ok_or(VirtioError::Legacy)
    }

    pub(super) fn config(self) -> usize {
        self.registers + CONFIG
    }

    pub(super) fn kick(self) -> Kick {
        Kick::Word {
            kick: self.registers + NOTIFY,
            acknowledge: self.registers + ACKNOWLEDGE,
        }
    }

    pub(super) fn enable_interrupts(self) -> Result<(), VirtioError> {
        let is_led = lead_line(self.input, DEVICE_VECTOR);
        is_led.then_some(()).ok_or(VirtioError::Failed)
    }

    pub(super) fn read(self, register: usize) -> u32 {
        read_at(self.registers + register)
    }

    pub(super) fn write(self, register: usize, value: u32) {
        write_at(self.registers + register, value);
    }
}

/// The range that the page tables map for devices, less the size of one device's registers.
const DEVICES: core::ops::Range<usize> = 3 << 30..(4 << 30) - 0x1000;
const MAGIC: usize = 0;
const VERSION: usize = 4;
const TYPE: usize = 8;
const NOTIFY: usize = 0x50;
const ACKNOWLEDGE: usize = 0x64;
const CONFIG: usize = 0x100;
/// The virtio-mmio magic value, "virt".
const VIRT: u32 = 0x7472_6976;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linux_device_syntax_is_parsed() {
        let mapped = |registers, input| Some(Mapped { registers, input });
        // The formats that Firecracker and QEMU generate.
        let found = named("virtio_mmio.device=4K@0xc0001000:5");
        assert_eq!(found, mapped(0xc000_1000, 5));
        let found = named("virtio_mmio.device=512@0xfeb00e00:12");
        assert_eq!(found, mapped(0xfeb0_0e00, 12));
        assert_eq!(
            named("virtio_mmio.device=4K@0xd0000000:7:3"),
            mapped(0xd000_0000, 7)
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
            assert_eq!(named(option), None, "{option}");
        }
    }
}
