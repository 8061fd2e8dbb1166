//! The virtio disk, on PCI or on MMIO.

use std::sync::Arc;
use std::time::Duration;

use acpi_tables::Aml;
use acpi_tables::aml::{Device, Interrupt, Memory32Fixed, Name, ResourceTemplate};
use acpi_tables::sdt::Sdt;
use anyhow::{Context, Result};
use guest_boot::AcpiTables;
use kvm_host::{PciHostBridge, Ram, SplitIrqchip, VirtioFunction, VirtioMmioDevice};
use kvm_ioctls::VmFd;
use virtio_blk::{BlkConfig, Disk as _, VirtioBlk};
use vm_device::bus::{MmioAddress, MmioRange};
use vm_device::device_manager::{IoManager, MmioManager};
use vmm_sys_util::eventfd::EventFd;

use crate::slow_flush::GatedImage;

const PCI_SLOT: u8 = 5;
/// An address between RAM and the PCI windows.
const MMIO_ADDRESS: u32 = 0xc000_1000;
const MMIO_LENGTH: u32 = 0x1000;
/// The first pin of the I/O APIC that has no ISA interrupt.
const MMIO_PIN: u8 = 16;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Transport {
    Pci,
    Mmio,
}

#[derive(Clone)]
pub(crate) enum Disk {
    Pci(Arc<VirtioFunction<VirtioBlk, GatedImage>>),
    Mmio(Arc<VirtioMmioDevice<VirtioBlk, GatedImage>>),
}

impl Disk {
    pub(crate) fn on_pci(
        image: GatedImage,
        irqchip: &SplitIrqchip,
        pci: &PciHostBridge,
    ) -> Result<Self> {
        let device = VirtioBlk::new(BlkConfig::new(image.sectors()));
        let disk = Arc::new(VirtioFunction::new(irqchip, PCI_SLOT, device, image)?);
        pci.insert(disk.clone())?;
        Ok(Self::Pci(disk))
    }

    /// The guest also needs [`mmio_table`].
    pub(crate) fn on_mmio(
        image: GatedImage,
        irqchip: &SplitIrqchip,
        vm: &Arc<VmFd>,
        ram: &Ram,
        bus: &mut IoManager,
    ) -> Result<Self> {
        let device = VirtioBlk::new(BlkConfig::new(image.sectors()));
        let (vm, ram, address) = (vm.clone(), ram.clone(), MmioAddress(MMIO_ADDRESS.into()));
        let disk = VirtioMmioDevice::new(vm, irqchip, ram, address, MMIO_PIN, device, image)?;
        let disk = Arc::new(disk);
        bus.register_mmio(MmioRange::new(address, disk.length())?, disk.clone())?;
        Ok(Self::Mmio(disk))
    }

    pub(crate) fn eventfd(&self) -> &EventFd {
        match self {
            Self::Pci(disk) => disk.eventfd(),
            Self::Mmio(disk) => disk.eventfd(),
        }
    }

    pub(crate) fn poll(&self) -> Result<Option<Duration>> {
        let timeout = match self {
            Self::Pci(disk) => disk.poll(),
            Self::Mmio(disk) => disk.poll(),
        };
        let error = self.with(|device, _| device.take_error());
        let result = error.map_or(Ok(timeout), Err);
        result.context("cannot access the disk image")
    }

    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut VirtioBlk, &mut GatedImage) -> T) -> T {
        match self {
            Self::Pci(disk) => disk.with(work),
            Self::Mmio(disk) => disk.with(work),
        }
    }
}

/// Returns an ACPI table that describes the MMIO disk, with the id that Linux's driver matches.
pub(crate) fn mmio_table() -> Vec<u8> {
    let registers = Memory32Fixed::new(true, MMIO_ADDRESS, MMIO_LENGTH);
    let (is_edge, is_active_low, is_shared) = (false, false, false);
    let interrupt = Interrupt::new(true, is_edge, is_active_low, is_shared, MMIO_PIN.into());
    let resources = ResourceTemplate::new(vec![&registers, &interrupt]);
    let id = Name::new("_HID".into(), &"LNRO0005");
    let resources = Name::new("_CRS".into(), &resources);
    let mut device = Vec::new();
    Device::new("\\_SB_.VIO0".into(), vec![&id, &resources]).to_aml_bytes(&mut device);
    let mut table = Sdt::new(*b"SSDT", 36, 2, AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
    table.append_slice(&device);
    table.as_slice().to_vec()
}
