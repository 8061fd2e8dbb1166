//! NMIs that arrive close together.
//!
//! A local APIC latches one NMI. Hardware delivers it at the next instruction, which frees the
//! latch, while a processor's thread notices it microseconds later. So an NMI for a processor that
//! does not block them is moved here before the next one is sent. KVM queues two likewise.

use apic::LocalApic;

/// A bit for each processor.
#[derive(Debug, Default)]
pub(crate) struct NmiQueue {
    /// It has an NMI that has left the latch.
    accepted: u32,
    /// It is in the handler of one, until it asks for the next.
    blocked: u32,
}

impl NmiQueue {
    /// Must come before an NMI is sent.
    pub(crate) fn free_latches(&mut self, lapics: &mut [LocalApic]) {
        for (id, lapic) in lapics.iter_mut().enumerate() {
            if (self.accepted | self.blocked) >> id & 1 == 0 && lapic.take_nmi() {
                self.accepted |= 1 << id;
            }
        }
    }

    pub(crate) fn has_accepted(&self, id: usize) -> bool {
        self.accepted >> id & 1 != 0
    }

    /// Takes the next NMI for a processor that does not block them.
    pub(crate) fn take(&mut self, id: usize, lapic: &mut LocalApic) -> bool {
        let has_nmi = self.clear(id) || lapic.take_nmi();
        self.blocked |= u32::from(has_nmi) << id;
        has_nmi
    }

    /// Forgets a processor's state here; returns whether it had accepted an NMI.
    pub(crate) fn clear(&mut self, id: usize) -> bool {
        let had_one = self.has_accepted(id);
        self.accepted &= !(1 << id);
        self.blocked &= !(1 << id);
        had_one
    }
}

#[cfg(test)]
mod tests {
    use crate::devices::irqchip::{Access, Irqchip};

    /// Processor 1 sends so many NMIs to processor 0.
    fn send(irqchip: &mut Irqchip, count: usize) {
        const COMMAND: u64 = 0xfee0_0300;
        for _ in 0..count {
            irqchip.access_mmio(COMMAND, 1, Access::Write(&[0, 0x44, 0, 0]));
        }
    }

    fn taken(irqchip: &mut Irqchip) -> usize {
        (0..9).take_while(|_| irqchip.take_nmi(0)).count()
    }

    #[test]
    fn queues_two_nmis_or_one_when_blocked() {
        let mut irqchip = Irqchip::new(false);
        irqchip.add_lapics(1);
        send(&mut irqchip, 3);
        assert!(irqchip.has_event(0, false));
        assert_eq!(taken(&mut irqchip), 2);

        send(&mut irqchip, 1);
        assert!(irqchip.take_nmi(0));
        send(&mut irqchip, 2);
        assert_eq!(taken(&mut irqchip), 1);
        assert!(!irqchip.has_event(0, false));
    }
}
