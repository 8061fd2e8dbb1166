//! Adds built-in and third-party devices to the board.

use std::sync::Arc;

use pci_config::Bdf;
use virtio_balloon::{BalloonFeatures, VirtioBalloon};

use super::pci::HOST_BRIDGE;
use super::slot_device::SlotDeviceAdapter;
use super::{
    Board, BusMemory, Chipset, Claims, Device, DeviceKind, DmaWriteLog, Remapping, SlotDevice,
};
use crate::devices::{MemoryBalloon, Network, NetworkConfig, VirtioSlot};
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
    /// the vCPUs.
    #[must_use]
    pub fn memory(&self, ram: &Ram) -> Arc<BusMemory> {
        Arc::new(match &self.remapping {
            Some(remapping) => remapping.memory_of(self.place),
            None => self.plain_memory(ram),
        })
    }

    /// An untranslated view of memory, for devices that bypass the IOMMU.
    pub(crate) fn plain_memory(&self, ram: &Ram) -> BusMemory {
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
    /// Adds a device at the address ranges in `claims`.
    ///
    /// # Errors
    ///
    /// If a range is already in use, or the PCI bus is full.
    pub fn put(&mut self, device: impl Device, claims: Claims) -> Result<(), PlugError> {
        self.put_with(|_| (device, claims))
    }

    /// Like [`put`](Self::put), for a DMA-capable device, which `make` builds from its [`Socket`].
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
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

    /// Adds a device that declares its own address ranges.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub fn add(&mut self, device: impl SlotDevice) -> Result<(), PlugError> {
        self.plug(|_| device)
    }

    /// Adds a DMA-capable device, which `make` builds from its [`Socket`].
    ///
    /// # Errors
    ///
    /// As [`add`](Self::add).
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

    /// Adds a network adapter, beside that of
    /// [`BoardConfig::network`](super::BoardConfig::network).
    ///
    /// # Errors
    ///
    /// As [`add`](Self::add).
    pub fn add_network(&mut self, config: NetworkConfig) -> Result<(), PlugError> {
        self.put_with(|socket| Network::new(config, socket))
    }

    /// Adds a virtio balloon with the `offered` features. The guest returns memory on
    /// [request](Self::with_balloon) and through free page reporting. Returned pages are zeroed and
    /// released to the host.
    ///
    /// # Errors
    ///
    /// As [`add`](Self::add).
    pub fn add_balloon(&mut self, ram: &Ram, offered: BalloonFeatures) -> Result<(), PlugError> {
        self.plug(|socket| {
            // The driver passes guest-physical page numbers, which no IOMMU translates.
            let memory = Arc::new(socket.plain_memory(ram));
            VirtioSlot::over(MemoryBalloon::new(offered, Arc::clone(&memory)), memory)
        })
    }

    /// The balloon, if there is one.
    #[must_use]
    pub fn balloon(&self) -> Option<&VirtioBalloon> {
        let slot: &VirtioSlot<MemoryBalloon> = self.device()?;
        Some(slot.device().device())
    }

    /// Calls `action` with the balloon, for example to [set its target](VirtioBalloon::set_target).
    /// Returns `None` if there is no balloon.
    pub fn with_balloon<A>(&mut self, action: impl FnOnce(&mut VirtioBalloon) -> A) -> Option<A> {
        self.with_device(|slot: &mut VirtioSlot<MemoryBalloon>| {
            action(slot.device_mut().device_mut())
        })
    }

    /// The first free PCI slot.
    pub(super) fn free_pci_address(&self) -> Option<Bdf> {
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
