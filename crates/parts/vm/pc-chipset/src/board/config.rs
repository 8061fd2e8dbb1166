//! Board configuration and construction.

use std::fmt;

use pc_devices::{
    AcpiPm, BootTimer, DebugConsole, DebugExit, FwCfg, I8042, I8254, Mc146818, MemorySize,
    ResetControl, SystemControlA, TestDevice, TimerWidth,
};
use pci_config::Bdf;

use super::clock::InstructionClock;
use super::interrupts::Interrupts;
use super::pci::Pci;
use super::plug::Socket;
use super::remapping::{IommuConfig, Remapping};
use super::slots::Slots;
use super::{Board, Claimed, DeviceKind, DmaWriteLog, Exits};
#[cfg(feature = "iommu")]
use crate::devices::{AssignError, Assigned, AssignedConfig};
use crate::devices::{Com1, Console, Edu};
use crate::layout::{ACPI_PM, EDU_IRQ, EDU_SLOT, LOW_RAM_END};
#[cfg(feature = "iommu")]
use crate::layout::{ASSIGNED_IRQ, ASSIGNED_SLOT};
use crate::memory::Ram;

/// The set of built-in devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chipset {
    /// No APIC and no ACPI: 8259A, 8254, CMOS, i8042, COM1 and the debug ports.
    Legacy,
    /// The legacy devices plus a local APIC in virtual-wire mode, an I/O APIC, ACPI and PCI.
    Acpi,
}

/// A board's configuration. Further devices are added with [`Board::plug`].
#[non_exhaustive]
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
    /// Files that firmware finds in `fw_cfg`, by name.
    pub firmware_files: Vec<(String, Vec<u8>)>,
    /// The sink for serial output.
    pub console: Console,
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
        Self {
            chipset: Chipset::Acpi,
            processors: 1,
            ram,
            unix_seconds: YEAR_2000,
            ns_per_instruction: 2,
            firmware_files: Vec::new(),
            console,
            x2apic: true,
            iommu: None,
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

/// An invalid board configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BoardError {
    /// `ns_per_instruction` is zero.
    #[error("an instruction must take 1 ns or more")]
    NoTime,
    /// The vCPU count is out of range.
    #[error("{0} processors: a board has 1 to {max}", max = Board::MAX_PROCESSORS)]
    Processors(u8),
    /// [`Chipset::Legacy`] has neither PCI nor APICs.
    #[error("{0}: only a board with ACPI has that")]
    NeedsAcpi(&'static str),
    /// An `fw_cfg` file is invalid.
    #[error("invalid fw_cfg file: {0}")]
    FirmwareFile(String),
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
    /// If the instruction time, vCPU count or an `fw_cfg` file name is invalid, or if an IOMMU or
    /// SMP is requested without [`Chipset::Acpi`].
    pub fn try_new(config: BoardConfig) -> Result<Self, BoardError> {
        let mut board = Self::without_devices(&config)?;
        let fw_cfg = fw_cfg(config.ram, config.processors, config.firmware_files)?;
        let mut rtc = Mc146818::new(config.unix_seconds);
        rtc.set_memory_size(MemorySize {
            below_4g: config.ram.min(LOW_RAM_END),
            above_4g: config.ram.saturating_sub(LOW_RAM_END),
        });
        board.add_builtin(DeviceKind::Com1, Com1::new(config.console));
        board.add_builtin(DeviceKind::I8254, I8254::new());
        board.add_builtin(DeviceKind::Mc146818, rtc);
        board.add_builtin(DeviceKind::I8042, I8042::new());
        board.add_builtin(DeviceKind::SystemControlA, SystemControlA::default());
        board.add_builtin(DeviceKind::DebugExit, DebugExit::default());
        board.add_builtin(DeviceKind::BootTimer, BootTimer::default());
        board.add_builtin(DeviceKind::DebugConsole, DebugConsole::default());
        board.add_builtin(DeviceKind::FwCfg, fw_cfg);
        if config.chipset == Chipset::Acpi {
            board.add_builtin(DeviceKind::AcpiPm, AcpiPm::new(ACPI_PM, TimerWidth::Bits32));
            board.add_builtin(DeviceKind::ResetControl, ResetControl::default());
        }
        board.propagate();
        Ok(board)
    }

    /// A board without devices.
    fn without_devices(config: &BoardConfig) -> Result<Self, BoardError> {
        let (chipset, processors) = (config.chipset, config.processors);
        if config.ns_per_instruction == 0 {
            return Err(BoardError::NoTime);
        }
        if !(1..=Self::MAX_PROCESSORS).contains(&processors) {
            return Err(BoardError::Processors(processors));
        }
        let has_apics = chipset == Chipset::Acpi;
        for (wanted, name) in [
            (processors > 1, "several processors"),
            (config.iommu.is_some(), "an IOMMU"),
        ] {
            if wanted && !has_apics {
                return Err(BoardError::NeedsAcpi(name));
            }
        }
        let written = DmaWriteLog::default();
        let remapping = config
            .iommu
            .clone()
            .map(|iommu| Remapping::new(iommu, written.clone()));
        Ok(Self {
            chipset,
            slots: Slots::default(),
            interrupts: Interrupts::new(chipset, processors, config.x2apic, remapping.clone()),
            pci: Pci::new(),
            remapping,
            written,
            history: None,
            reported_lines: 0,
            clock: InstructionClock::new(config.ns_per_instruction),
            port_ns: Self::PORT_NS,
            deadline_ns: u64::MAX,
            alarm_ns: u64::MAX,
            was_due: false,
            outcome: None,
            exits: [Exits::default(); DeviceKind::ALL.len()],
        })
    }

    fn add_builtin(&mut self, kind: DeviceKind, mut device: impl Claimed) {
        let claims = device.claims();
        self.insert(Box::new(device), claims, None, Some(kind))
            .expect("devices of a PC do not overlap");
    }

    /// Adds the devices that test guests such as kvm-unit-tests use: QEMU's `pc-testdev`, and its
    /// `edu` PCI function with DMA access to `ram`.
    ///
    /// # Panics
    ///
    /// If the chipset is not [`Chipset::Acpi`], or the board already has these devices.
    pub fn add_test_devices(&mut self, ram: &Ram) {
        self.pci.honour_low_address_bits();
        self.add_builtin(DeviceKind::Test, TestDevice::new());
        let make = |socket: &Socket| Edu::new(socket.memory(ram)).with_claims();
        self.put_at(
            bdf_on_bus_0(EDU_SLOT),
            EDU_IRQ,
            Some(DeviceKind::Test),
            make,
        )
        .expect("the board has PCI, and the slot is free");
    }

    /// Assigns a PCI function, backed by another process or by host hardware, to the guest.
    ///
    /// # Errors
    ///
    /// If the device does not respond or its configuration space is invalid.
    ///
    /// # Panics
    ///
    /// If the chipset is not [`Chipset::Acpi`], or a device is already assigned.
    #[cfg(feature = "iommu")]
    pub fn assign(&mut self, config: AssignedConfig) -> Result<(), AssignError> {
        assert_eq!(self.chipset, Chipset::Acpi, "a function needs PCI");
        assert!(
            self.device::<Assigned>().is_none(),
            "only one device can be assigned"
        );
        let place = bdf_on_bus_0(ASSIGNED_SLOT);
        let assigned = Assigned::new(config, &self.socket(place))?;
        self.written.pin();
        self.put_at(place, ASSIGNED_IRQ, Some(DeviceKind::Assigned), |_| {
            assigned
        })
        .expect("the slot is reserved for it");
        Ok(())
    }
}

fn bdf_on_bus_0(device: u8) -> Bdf {
    Bdf::new(0, device, 0).expect("a place on bus 0")
}

/// Builds the `fw_cfg` device with the vCPU count, the RAM size and `files`.
fn fw_cfg(ram: u64, processors: u8, files: Vec<(String, Vec<u8>)>) -> Result<FwCfg, BoardError> {
    let processors = u16::from(processors).to_le_bytes().to_vec();
    let mut device = FwCfg::new();
    device.insert(FwCfg::RAM_SIZE, ram.to_le_bytes().to_vec());
    device.insert(FwCfg::PROCESSORS, processors.clone());
    device.insert(FwCfg::MAX_PROCESSORS, processors);
    for (name, bytes) in files {
        let inserted = device.insert_file(&name, bytes);
        inserted.map_err(|error| BoardError::FirmwareFile(error.to_string()))?;
    }
    Ok(device)
}

/// The start of the year 2000, in seconds since the Unix epoch.
const YEAR_2000: i64 = 946_684_800;
