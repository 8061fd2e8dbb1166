//! Per-device exit statistics.

use super::{Board, Exits};

/// A device category in exit statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DeviceKind {
    /// The serial port.
    Com1,
    /// The interrupt controllers at 0x20 and 0xa0.
    I8259,
    /// The timer and port 0x61.
    I8254,
    /// The clock and CMOS.
    Mc146818,
    /// The keyboard controller.
    I8042,
    /// System control port A, 0x92.
    SystemControlA,
    /// ACPI power management.
    AcpiPm,
    /// The reset register, 0xcf9.
    ResetControl,
    /// The debug-exit port.
    DebugExit,
    /// The boot timer port.
    BootTimer,
    /// The debug console.
    DebugConsole,
    /// The firmware configuration device.
    FwCfg,
    /// PCI configuration space, through ports or ECAM.
    PciConfig,
    /// The ATA disk.
    Disk,
    /// The device for test guests.
    Test,
    /// The network adapter.
    Network,
    /// The assigned (passthrough) device.
    Assigned,
    /// The local APIC.
    LocalApic,
    /// The I/O APIC.
    IoApic,
    /// The IOMMU.
    Iommu,
    /// Ports that no device claims.
    UnassignedPort,
    /// MMIO addresses that no device claims.
    UnassignedMemory,
}

impl DeviceKind {
    /// All devices, in the order of their discriminants.
    pub const ALL: [Self; 22] = [
        Self::Com1,
        Self::I8259,
        Self::I8254,
        Self::Mc146818,
        Self::I8042,
        Self::SystemControlA,
        Self::AcpiPm,
        Self::ResetControl,
        Self::DebugExit,
        Self::BootTimer,
        Self::DebugConsole,
        Self::FwCfg,
        Self::PciConfig,
        Self::Disk,
        Self::Test,
        Self::Network,
        Self::Assigned,
        Self::LocalApic,
        Self::IoApic,
        Self::Iommu,
        Self::UnassignedPort,
        Self::UnassignedMemory,
    ];

    /// The display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Com1 => "COM1",
            Self::I8259 => "8259A",
            Self::I8254 => "8254",
            Self::Mc146818 => "CMOS clock",
            Self::I8042 => "i8042",
            Self::SystemControlA => "port 0x92",
            Self::AcpiPm => "ACPI PM",
            Self::ResetControl => "port 0xcf9",
            Self::DebugExit => "debug exit",
            Self::BootTimer => "boot timer",
            Self::DebugConsole => "debug console",
            Self::FwCfg => "fw_cfg",
            Self::PciConfig => "PCI configuration",
            Self::Disk => "ATA disk",
            Self::Test => "test device",
            Self::Network => "network adapter",
            Self::Assigned => "assigned device",
            Self::LocalApic => "local APIC",
            Self::IoApic => "I/O APIC",
            Self::Iommu => "remapping unit",
            Self::UnassignedPort => "no device (port)",
            Self::UnassignedMemory => "no device (memory)",
        }
    }
}

impl Board {
    /// The nonzero exit counts by device kind. Devices added by the caller appear only in
    /// [`exits_by_name`](Self::exits_by_name).
    pub fn exits(&self) -> impl Iterator<Item = (DeviceKind, Exits)> {
        let mut all = self.exits;
        for slot in self.slots.iter() {
            if let Some(kind) = slot.kind {
                all[kind as usize].reads += slot.exits.reads;
                all[kind as usize].writes += slot.exits.writes;
            }
        }
        let all = DeviceKind::ALL.into_iter().zip(all);
        all.filter(|(_, exits)| exits.reads + exits.writes > 0)
    }

    /// The nonzero exit counts by device name.
    pub fn exits_by_name(&self) -> impl Iterator<Item = (&str, Exits)> {
        let slots = self.slots.iter();
        let others = DeviceKind::ALL.into_iter().zip(self.exits);
        let all = slots
            .map(|slot| (slot.device().name(), slot.exits))
            .chain(others.map(|(kind, exits)| (kind.name() as &str, exits)));
        all.filter(|(_, exits)| exits.reads + exits.writes > 0)
    }

    /// Interrupts that the 8259A pair delivered, by line.
    #[must_use]
    pub fn acknowledged(&self) -> &[u64; 16] {
        self.interrupts.pic.acknowledged()
    }

    pub(super) fn count(&mut self, device: DeviceKind, write: bool) {
        self.exits[device as usize].record_access(write);
    }
}

impl Exits {
    pub(super) fn record_access(&mut self, write: bool) {
        self.reads += u64::from(!write);
        self.writes += u64::from(write);
    }
}
