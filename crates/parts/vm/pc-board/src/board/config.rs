//! Board configuration and construction.

use std::fmt;

use pc_chipset::layout::{NETWORK_IRQ, NETWORK_SLOT};
use pc_chipset::memory::Ram;
use pc_chipset::{BoardError, Chipset, Claimed, Console, DeviceKind, IommuConfig, Socket};
use pci_config::Bdf;

use super::Board;
use crate::devices::{AtaDisk, Network, NetworkConfig, SouthBridge};

/// A board's configuration. More devices can be added later, for example with [`Board::plug`].
pub struct BoardConfig {
    /// The set of built-in devices.
    pub chipset: Chipset,
    /// The number of vCPUs, 1 to [`MAX_PROCESSORS`](Board::MAX_PROCESSORS). SMP requires
    /// [`Chipset::Acpi`].
    pub processors: u8,
    /// Bytes of RAM, for the CMOS fields.
    pub ram: u64,
    /// Time of day at the start, in seconds since 1970.
    pub unix_seconds: i64,
    /// How long an instruction takes, in nanoseconds; not zero.
    pub ns_per_instruction: u64,
    /// Enables the test devices for guests such as kvm-unit-tests; holds the RAM used for their
    /// DMA.
    pub test_device: Option<Ram>,
    /// The bytes of a disk on the first ATA channel, if there is one.
    pub disk: Option<Vec<u8>>,
    /// Files that firmware finds in `fw_cfg`, by name.
    pub firmware_files: Vec<(String, Vec<u8>)>,
    /// The sink for serial output.
    pub console: Console,
    /// A network adapter, with [`Chipset::Acpi`].
    pub network: Option<NetworkConfig>,
    /// Whether local APICs have x2APIC mode.
    pub x2apic: bool,
    /// An IOMMU for all DMA-capable devices. Requires [`Chipset::Acpi`].
    pub iommu: Option<IommuConfig>,
}

impl BoardConfig {
    /// A minimal configuration: [`Chipset::Acpi`], one vCPU, `ram` bytes of RAM, and serial output
    /// to `console`.
    #[must_use]
    pub fn new(ram: u64, console: Console) -> Self {
        let defaults = pc_chipset::BoardConfig::new(ram, console);
        Self {
            chipset: defaults.chipset,
            processors: defaults.processors,
            ram,
            unix_seconds: defaults.unix_seconds,
            ns_per_instruction: defaults.ns_per_instruction,
            test_device: None,
            disk: None,
            firmware_files: defaults.firmware_files,
            console: defaults.console,
            network: None,
            x2apic: defaults.x2apic,
            iommu: defaults.iommu,
        }
    }
}

impl fmt::Debug for BoardConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoardConfig")
            .field("chipset", &self.chipset)
            .field("ram", &self.ram)
            .field("ns_per_instruction", &self.ns_per_instruction)
            .finish_non_exhaustive()
    }
}

impl Board {
    /// Creates a board at time zero, initialized as firmware would leave it.
    ///
    /// # Panics
    ///
    /// In the cases where [`try_new`](Self::try_new) returns an error.
    #[must_use]
    pub fn new(config: BoardConfig) -> Self {
        Self::try_new(config).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`new`](Self::new), but returns an error instead of panicking.
    ///
    /// # Errors
    ///
    /// If the instruction time, vCPU count or an `fw_cfg` file name is invalid, or if a NIC, an
    /// IOMMU or SMP is requested without [`Chipset::Acpi`].
    pub fn try_new(config: BoardConfig) -> Result<Self, BoardError> {
        let mut base = pc_chipset::BoardConfig::new(config.ram, config.console);
        base.chipset = config.chipset;
        base.processors = config.processors;
        base.unix_seconds = config.unix_seconds;
        base.ns_per_instruction = config.ns_per_instruction;
        base.firmware_files = config.firmware_files;
        base.x2apic = config.x2apic;
        base.iommu = config.iommu;
        let mut board = Self(pc_chipset::Board::try_new(base)?);
        // Keep the order in which devices are added, because snapshots identify devices by
        // position.
        if let Some(network) = config.network {
            let (place, kind) = (bdf_on_bus_0(NETWORK_SLOT, 0), Some(DeviceKind::Network));
            let make = |socket: &Socket| Network::new(network, socket);
            // The slot is free on a new board, so this fails only if the board has no PCI.
            let added = board.0.put_at(place, NETWORK_IRQ, kind, make);
            added.map_err(|_| BoardError::NeedsAcpi("a network"))?;
        }
        if let Some(ram) = config.test_device {
            board.0.add_test_devices(&ram);
        }
        if let Some(disk) = config.disk {
            board.attach_ata(disk.into());
        }
        Ok(board)
    }

    /// Adds the PCI IDE controller with the disks in `disk`.
    ///
    /// # Panics
    ///
    /// If the board already has an IDE controller.
    pub fn attach_ata(&mut self, disk: AtaDisk) {
        assert!(
            self.device::<AtaDisk>().is_none(),
            "the controller has its disks already"
        );
        let [bridge, ide] = [0, 1].map(|function| bdf_on_bus_0(SOUTH_BRIDGE_SLOT, function));
        let kind = Some(DeviceKind::Disk);
        self.0
            .put_at(bridge, 0, None, |_| SouthBridge.with_claims())
            .and_then(|()| self.0.put_at(ide, 0, kind, |_| disk.with_claims()))
            .expect("the slot is reserved for the controller");
    }
}

fn bdf_on_bus_0(device: u8, function: u8) -> Bdf {
    Bdf::new(0, device, function).expect("a place on bus 0")
}

const SOUTH_BRIDGE_SLOT: u8 = 1;
