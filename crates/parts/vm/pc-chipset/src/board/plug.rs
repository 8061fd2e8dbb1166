//! Adds built-in and third-party devices to the board.

use std::sync::Arc;

use pci_config::Bdf;

use super::pci::HOST_BRIDGE;
use super::slot_device::SlotDeviceAdapter;
use super::{
    Board, BusMemory, Chipset, Claims, Device, DeviceKind, DmaWriteLog, Remapping, SlotDevice,
};
use crate::layout::SLOT_IRQ;
use crate::memory::Ram;

/// The PCI address and DMA context of a device that is being added.
#[derive(Debug)]
pub struct Socket {
    place: Bdf,
    processors: u8,
    remapping: Option<Remapping>,
    written: DmaWriteLog,
}

impl Socket {
    /// The device's DMA view of memory, through the IOMMU if there is one. Writes are reported to
    /// the vCPUs. Access it only while [`Context::is_bus_master`](super::Context::is_bus_master) is
    /// true.
    #[must_use]
    pub fn memory(&self, ram: &Ram) -> Arc<BusMemory> {
        Arc::new(match &self.remapping {
            Some(remapping) => remapping.memory_of(self.place),
            None => self.untranslated_memory(ram),
        })
    }

    /// An untranslated view of memory, for devices that bypass the IOMMU.
    #[must_use]
    pub fn untranslated_memory(&self, ram: &Ram) -> BusMemory {
        BusMemory::new(ram.clone(), self.written.clone())
    }

    /// The function's PCI address.
    #[must_use]
    pub fn place(&self) -> Bdf {
        self.place
    }

    /// The number of vCPUs, for multiqueue devices.
    #[must_use]
    pub fn processors(&self) -> u8 {
        self.processors
    }

    #[cfg(feature = "iommu")]
    pub(crate) fn remapping(&self) -> Option<&Remapping> {
        self.remapping.as_ref()
    }
}

/// Why a device cannot be added.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlugError {
    /// The ports overlap those of another device.
    #[error("{device} claims ports {first:#x} to {last:#x}, which another device already uses")]
    Ports {
        /// The device.
        device: String,
        /// First port.
        first: u16,
        /// Last port.
        last: u16,
    },
    /// A port range is empty or exceeds the I/O address space.
    #[error("{device} claims {count} ports from {first:#x}")]
    PortRange {
        /// The device.
        device: String,
        /// First port.
        first: u16,
        /// Number of ports.
        count: u16,
    },
    /// The MMIO range overlaps that of another device.
    #[error(
        "{device} claims {length:#x} bytes of memory from {start:#x}, which another device already uses"
    )]
    Memory {
        /// The device.
        device: String,
        /// First address.
        start: u64,
        /// Size in bytes.
        length: u64,
    },
    /// An MMIO range is empty or exceeds the address space.
    #[error("{device} claims {length:#x} bytes of memory from {start:#x}, which is no valid range")]
    MemoryRange {
        /// The device.
        device: String,
        /// First address.
        start: u64,
        /// Size in bytes.
        length: u64,
    },
    /// [`Chipset::Legacy`] has no PCI.
    #[error("{device} is a PCI function, and this board has no PCI")]
    NoPci {
        /// The device.
        device: String,
    },
    /// The PCI bus has no free slot.
    #[error("the PCI bus has no free slot for {device}")]
    Full {
        /// The device.
        device: String,
    },
    /// The NIC does not support this number of VFs.
    #[error(
        "{functions} virtual functions: a virtio NIC with MSI-X supports 1 to {max}; other NICs support none",
        max = Board::MAX_VIRTUAL_FUNCTIONS
    )]
    VirtualFunctions {
        /// The requested number of VFs.
        functions: u8,
    },
}

impl Board {
    /// Adds the device that `make` builds. The [`Socket`] gives it access to memory, and a PCI
    /// function takes the next free slot.
    ///
    /// A device implements [`Device`] and [`Claimed`](super::Claimed), which together provide
    /// [`SlotDevice`].
    ///
    /// # Errors
    ///
    /// If one of the device's address ranges is already in use, or the PCI bus is full.
    pub fn plug<D: SlotDevice>(
        &mut self,
        make: impl FnOnce(&Socket) -> D,
    ) -> Result<(), PlugError> {
        self.put_with(|socket| {
            let mut device = make(socket);
            let claims = device.claims();
            (SlotDeviceAdapter(device), claims)
        })
    }

    /// Like [`plug`](Self::plug), for a device whose address ranges the caller chooses.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn put_with<D: Device>(
        &mut self,
        make: impl FnOnce(&Socket) -> (D, Claims),
    ) -> Result<(), PlugError> {
        let free = self.free_pci_address();
        // If the bus is full, use a dummy address: non-PCI devices ignore it, and `insert` rejects
        // PCI devices.
        let (device, claims) = make(&self.socket(free.unwrap_or(HOST_BRIDGE)));
        let place = free.map(|place| (place, SLOT_IRQ));
        self.insert(Box::new(device), claims, place, None)?;
        self.propagate();
        Ok(())
    }

    /// Adds a PCI function at a fixed address, with INTA# on interrupt `line`. Its accesses count
    /// as `kind` in [`exits`](Self::exits).
    ///
    /// # Errors
    ///
    /// If the board has no PCI, or the address or one of the device's ranges is in use.
    pub fn put_at<D: Device>(
        &mut self,
        place: Bdf,
        line: u8,
        kind: Option<DeviceKind>,
        make: impl FnOnce(&Socket) -> (D, Claims),
    ) -> Result<(), PlugError> {
        let (device, claims) = make(&self.socket(place));
        self.insert(Box::new(device), claims, Some((place, line)), kind)?;
        self.propagate();
        Ok(())
    }

    /// Adds an SR-IOV device in the next free slot, and [enables ECAM](Self::enable_ecam), which
    /// the guest needs to discover the VFs. `make` builds each function from its number. Function 0
    /// is the PF, and claims a [`Claims::physical_function`]. The VFs claim nothing.
    ///
    /// # Errors
    ///
    /// If the board has no PCI or no free slot, or `virtual_functions` is not between 1 and
    /// [`MAX_VIRTUAL_FUNCTIONS`](Self::MAX_VIRTUAL_FUNCTIONS). The error names the device `name`.
    pub fn put_sriov<D: Device>(
        &mut self,
        name: &str,
        virtual_functions: u8,
        mut make: impl FnMut(u8, &Socket) -> (D, Claims),
    ) -> Result<(), PlugError> {
        if !(1..=Self::MAX_VIRTUAL_FUNCTIONS).contains(&virtual_functions) {
            let functions = virtual_functions;
            return Err(PlugError::VirtualFunctions { functions });
        }
        let device = || name.to_owned();
        let physical = self.free_pci_address();
        let physical = physical.ok_or_else(|| PlugError::Full { device: device() })?;
        self.enable_ecam()
            .map_err(|_| PlugError::NoPci { device: device() })?;
        for number in 0..=virtual_functions {
            let place = Bdf::from_requester_id(physical.requester_id() + u16::from(number));
            self.put_at(place, SLOT_IRQ, None, |socket| make(number, socket))?;
            self.slots
                .set_last_sriov_function((place, SLOT_IRQ), physical);
        }
        Ok(())
    }

    /// The first free PCI slot.
    fn free_pci_address(&self) -> Option<Bdf> {
        (FIRST_SLOT..32)
            .filter_map(|device| Bdf::new(0, device, 0))
            .find(|&place| self.pci.bus.is_free(place))
    }

    pub(super) fn socket(&self, place: Bdf) -> Socket {
        Socket {
            place,
            processors: u8::try_from(self.processors()).unwrap_or(Self::MAX_PROCESSORS),
            remapping: self.remapping.clone(),
            written: self.written.clone(),
        }
    }

    /// Puts a device into the next slot. For a PCI function, `place` is its address and INTA# line.
    pub(super) fn insert(
        &mut self,
        device: Box<dyn Device>,
        mut claims: Claims,
        place: Option<(Bdf, u8)>,
        kind: Option<DeviceKind>,
    ) -> Result<(), PlugError> {
        self.check_reserved(&*device, &claims)?;
        let function = claims.function.take();
        let place = match function {
            None => None,
            Some(_) => Some(self.check_pci_address(&*device, place)?),
        };
        let slot = self.slots.insert(device, &claims, place, kind)?;
        if let (Some(mut function), Some((place, line))) = (function, place) {
            self.slots.assign_bars(function.space_mut());
            function.space_mut().set_interrupt_line(line);
            let inserted = self.pci.bus.insert(place, function);
            inserted.expect("the place was free just now");
        }
        self.slots.refresh_bars(&self.pci.bus);
        self.poll_device(slot);
        Ok(())
    }

    /// Checks that the board has PCI and that the `wanted` address is free.
    fn check_pci_address(
        &self,
        device: &dyn Device,
        wanted: Option<(Bdf, u8)>,
    ) -> Result<(Bdf, u8), PlugError> {
        let device = || device.name().to_owned();
        if self.chipset == Chipset::Legacy {
            return Err(PlugError::NoPci { device: device() });
        }
        let free = wanted.filter(|&(place, _)| self.pci.bus.is_free(place));
        free.ok_or_else(|| PlugError::Full { device: device() })
    }
}

/// Lower PCI device numbers are reserved for built-in devices.
const FIRST_SLOT: u8 = 6;
