//! Keeps a new device's fixed address ranges clear of the chipset's registers and of BARs.

use std::ops::Range;

use apic::{IoApic, LocalApic};
use pc_devices::I8259Pair;
use pci_config::BarKind;

use super::{Board, Chipset, Claims, Device, PlugError};
use crate::layout::{
    IOAPIC, IOMMU, IOMMU_LENGTH, LAPIC, PCI_CONFIGURATION, PCI_CONFIGURATION_LENGTH,
};

/// The address port and the data ports of PCI configuration mechanism #1.
const PCI_CONFIG_PORTS: [(u16, u16); 2] = [(0xcf8, 1), (0xcfc, 4)];

impl Board {
    /// Fails if `claims` overlap the chipset's own registers or an assigned BAR. Overlaps with the
    /// fixed claims of other devices are checked separately.
    pub(super) fn check_reserved(
        &self,
        device: &dyn Device,
        claims: &Claims,
    ) -> Result<(), PlugError> {
        let device = || device.name().to_owned();
        let (ports, memory) = self.reserved_ranges();
        for &(first, count) in &claims.ports {
            if overlaps(&ports, &range(first, count)) {
                let (device, last) = (device(), first.saturating_add(count - 1));
                return Err(PlugError::Ports {
                    device,
                    first,
                    last,
                });
            }
        }
        for &(start, length) in &claims.memory {
            if overlaps(&memory, &range(start, length)) {
                let device = device();
                return Err(PlugError::Memory {
                    device,
                    start,
                    length,
                });
            }
        }
        Ok(())
    }

    /// The reserved port ranges, and the reserved MMIO ranges.
    fn reserved_ranges(&self) -> (Vec<Range<u64>>, Vec<Range<u64>>) {
        let (mut ports, mut memory) = (Vec::new(), Vec::new());
        ports.extend(
            I8259Pair::PORTS
                .iter()
                .map(|&(first, count)| range(first, count)),
        );
        if self.chipset == Chipset::Acpi {
            ports.extend(PCI_CONFIG_PORTS.map(|(first, count)| range(first, count)));
            memory.extend([
                range(IOAPIC, IoApic::LENGTH),
                range(LAPIC, LocalApic::LENGTH),
            ]);
        }
        if self.remapping.is_some() {
            memory.push(range(IOMMU, IOMMU_LENGTH));
        }
        if self.pci.has_ecam {
            memory.push(range(PCI_CONFIGURATION, PCI_CONFIGURATION_LENGTH));
        }
        for bar in self.slots.assigned_bars(&self.pci.bus) {
            match bar.kind {
                BarKind::Io => ports.push(range(bar.address, bar.size)),
                _ => memory.push(range(bar.address, bar.size)),
            }
        }
        (ports, memory)
    }
}

fn range<T: Into<u64>>(start: T, length: T) -> Range<u64> {
    let start = start.into();
    start..start.saturating_add(length.into())
}

fn overlaps(reserved: &[Range<u64>], claimed: &Range<u64>) -> bool {
    let mut reserved = reserved.iter();
    reserved.any(|other| other.start.max(claimed.start) < other.end.min(claimed.end))
}

#[cfg(test)]
mod tests {
    use pci_config::{ConfigSpace, Header};

    use super::*;
    use crate::layout::{SLOT_MEMORY, SLOT_PORTS};
    use crate::{BoardConfig, PortIo, SerialPort};

    fn board() -> Board {
        Board::new(BoardConfig::new(1 << 20, Box::new(std::io::sink())))
    }

    fn put(board: &mut Board, claims: Claims) -> Result<(), PlugError> {
        board.put_with(|_| (SerialPort::com2(Box::new(std::io::sink())), claims))
    }

    fn memory(start: u64, length: u64) -> Claims {
        Claims::default().and_memory(start, length)
    }

    /// A function with 4 KiB of memory in BAR 0, and 32 ports in BAR 1.
    fn function() -> Claims {
        let (mut space, prefetchable) = (ConfigSpace::new(Header::default()), false);
        space
            .add_bar(0, BarKind::Memory32 { prefetchable }, 4096)
            .unwrap();
        space.add_bar(1, BarKind::Io, 32).unwrap();
        Claims::function(space)
    }

    #[test]
    fn claims_on_chipset_registers_and_bars_are_refused() {
        let mut board = board();
        board.enable_ecam().unwrap();
        put(&mut board, function()).unwrap();
        for start in [0xfec0_0000, 0xfee0_0ff0, 0xd000_0000, SLOT_MEMORY.start] {
            let result = put(&mut board, memory(start, 4096));
            assert!(
                matches!(result, Err(PlugError::Memory { .. })),
                "{start:#x}"
            );
        }
        for first in [0x1f, 0xa1, 0xcf7, 0xcff, 0xc11f] {
            let result = put(&mut board, Claims::ports(&[(first, 2)]));
            assert!(matches!(result, Err(PlugError::Ports { .. })), "{first:#x}");
        }
        for (start, length) in [(0x1_0000_0000, 0), (u64::MAX - 5, 4096)] {
            let result = put(&mut board, memory(start, length));
            assert!(
                matches!(result, Err(PlugError::MemoryRange { .. })),
                "{start:#x}"
            );
        }
        put(&mut board, Claims::ports(&[(0x22, 2), (0xc120, 1)])).unwrap();
    }

    #[test]
    fn bars_are_assigned_around_fixed_claims() {
        let mut board = board();
        put(
            &mut board,
            memory(SLOT_MEMORY.start + 4095, 2).and_ports(&[(0xc101, 1)]),
        )
        .unwrap();
        put(&mut board, function()).unwrap();
        let bars = [0x10, 0x14].map(|register: u32| {
            let mut value = [0; 4];
            board.port_write(0xcf8, &(0x8000_3000 | register).to_le_bytes());
            board.port_read(0xcfc, &mut value);
            u64::from(u32::from_le_bytes(value) & !3)
        });
        assert_eq!(bars, [SLOT_MEMORY.start + 2 * 4096, SLOT_PORTS.start + 32]);
    }
}
