//! Forwards IRQ lines and MSIs to KVM's in-kernel irqchip.

use apic::IoApic;
use pci_config::MsiMessage;

use super::Remapping;
use crate::board::Board;
use crate::layout::IOAPIC_SOURCE;

impl Board {
    /// Configures the board for KVM's in-kernel irqchip and PIT (`KVM_CREATE_IRQCHIP`,
    /// `KVM_CREATE_PIT2`). Interrupts are then reported by
    /// [`take_line_changes`](Self::take_line_changes) and [`take_messages`](Self::take_messages),
    /// port accesses add no latency, and DMA writes are not logged.
    ///
    /// KVM's I/O APIC cannot [remap interrupts](Self::remaps_interrupts): a board with an IOMMU
    /// needs [`use_split_irqchip`](Self::use_split_irqchip).
    pub fn use_host_controllers(&mut self) {
        self.set_port_time(0);
        self.divert_messages();
        self.written.ignore();
    }

    /// Takes the IRQ lines that changed since the last call, with their levels, for `KVM_IRQ_LINE`.
    /// Omits line 0, which KVM's PIT drives.
    pub fn take_line_changes(&mut self) -> impl Iterator<Item = (u32, bool)> + use<> {
        let lines = self.lines() & !1;
        let changed = std::mem::replace(&mut self.reported_lines, lines) ^ lines;
        let all = (0..u32::BITS).filter(move |line| changed >> line & 1 != 0);
        all.map(move |line| (line, lines >> line & 1 != 0))
    }

    /// The GSI levels, bit `n` for GSI `n`, for engines with their own irqchip.
    #[must_use]
    pub fn lines(&self) -> u32 {
        self.interrupts.lines()
    }

    /// Queues MSIs for [`take_messages`](Self::take_messages) instead of delivering them to the
    /// board's irqchip.
    pub fn divert_messages(&mut self) {
        if let Some(apics) = &mut self.interrupts.apics {
            apics.diverted.get_or_insert_default();
        }
    }

    /// Takes the MSIs diverted since the last call, after remapping.
    pub fn take_messages(&mut self) -> Vec<MsiMessage> {
        let diverted = self
            .interrupts
            .apics
            .as_mut()
            .and_then(|apics| apics.diverted.as_mut());
        diverted.map(std::mem::take).unwrap_or_default()
    }

    /// Whether the guest has enabled interrupt remapping.
    #[must_use]
    pub fn remaps_interrupts(&self) -> bool {
        self.remapping
            .as_ref()
            .is_some_and(Remapping::remaps_interrupts)
    }

    /// Configures the board for `KVM_CAP_SPLIT_IRQCHIP`: KVM has the local APICs, and the board the
    /// PIC, the PIT and the I/O APIC.
    ///
    /// Before each guest entry, install the [`ioapic_routes`](Self::ioapic_routes) if they have
    /// changed, signal the [messages](Self::take_messages), and inject the [PIC's
    /// interrupt](Self::has_pic_interrupt) into the first vCPU.
    pub fn use_split_irqchip(&mut self) {
        self.use_host_controllers();
        if let Some(apics) = &mut self.interrupts.apics {
            apics.is_split = true;
        }
    }

    /// The remapped MSI of each level-triggered I/O APIC pin. From these routes KVM learns which
    /// vectors need [`end_of_interrupt`](Self::end_of_interrupt).
    pub fn ioapic_routes(&self) -> impl Iterator<Item = (u32, MsiMessage)> {
        (0..IoApic::PINS).filter_map(|pin| {
            let (address, data) = self.interrupts.apics.as_ref()?.ioapic.level_msi(pin)?;
            let message = MsiMessage { address, data };
            let route = match &self.remapping {
                Some(remapping) => remapping.route(IOAPIC_SOURCE, message)?,
                None => message,
            };
            Some((pin.into(), route))
        })
    }

    /// Handles `KVM_EXIT_IOAPIC_EOI`.
    pub fn end_of_interrupt(&mut self, vector: u8) {
        if let Some(apics) = &mut self.interrupts.apics {
            apics.ioapic.end_of_interrupt(vector);
        }
        self.propagate();
    }

    /// Whether the PIC asserts INTR.
    #[must_use]
    pub fn has_pic_interrupt(&self) -> bool {
        self.interrupts.pic.intr()
    }

    /// Acknowledges the PIC's interrupt, and returns its vector for `KVM_INTERRUPT`.
    pub fn acknowledge_pic(&mut self) -> Option<u8> {
        let vector = self
            .has_pic_interrupt()
            .then(|| self.interrupts.pic.acknowledge());
        self.propagate();
        vector
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use pc_platform::{Mmio, PortIo};

    use super::*;
    use crate::board::{BoardConfig, Claims, Context, Device, Outcome, Place};

    /// A test device. Writing 1 to it raises IRQ 7, and writing 2 powers the VM off.
    struct IrqDevice(bool);

    impl Device for IrqDevice {
        fn name(&self) -> &'static str {
            "bell"
        }

        fn read(&mut self, _: Place, _: &mut [u8], _: &mut Context<'_>) {}

        fn write(&mut self, _: Place, data: &[u8], board: &mut Context<'_>) {
            self.0 = data == [1];
            board.set_access_ns(300);
            if data == [2] {
                board.end(Outcome::PowerOff);
            }
        }

        fn lines(&self) -> u32 {
            u32::from(self.0) << 7
        }
    }

    fn board() -> Board {
        let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
        board
            .put_with(|_| (IrqDevice(false), Claims::ports(&[(0x444, 1)])))
            .unwrap();
        board
    }

    #[test]
    fn irq_changes_are_reported_once() {
        let mut board = board();
        board.use_host_controllers();
        let changes = |board: &mut Board| board.take_line_changes().collect::<Vec<_>>();
        assert_eq!(changes(&mut board), []);
        board.port_write(0x444, &[1]);
        assert_eq!(changes(&mut board), [(7, true)]);
        assert_eq!(changes(&mut board), []);
        board.port_write(0x444, &[0]);
        assert_eq!(changes(&mut board), [(7, false)]);
    }

    #[test]
    fn device_can_power_off_the_vm_and_add_port_latency() {
        let mut board = board();
        let began = board.now();
        board.port_write(0x444, &[0]);
        assert_eq!(board.now() - began, 300);
        assert_eq!(board.outcome(), None);
        board.port_write(0x444, &[2]);
        assert_eq!(board.outcome(), Some(Outcome::PowerOff));
    }

    #[test]
    fn host_irqchip_disables_dma_log() {
        let mut board = board();
        board.written.log_write(0x1000, 8);
        assert_eq!(board.take_written(), Some((0x1000, 8)));
        board.written.log_write(0x1000, 8);
        board.use_host_controllers();
        board.written.log_write(0x2000, 8);
        assert_eq!(board.take_written(), None);
    }
}
