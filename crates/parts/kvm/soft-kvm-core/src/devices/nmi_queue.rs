//! Keeps back-to-back NMIs from being merged.
//!
//! A local APIC latches one NMI. Hardware delivers it at the next instruction, which frees the
//! latch, but a vCPU thread notices it only microseconds later. Therefore, unless the vCPU blocks
//! NMIs, a latched NMI is moved to this queue before the next NMI is sent. KVM also queues two
//! NMIs.

use apic::LocalApic;

/// Bitmaps indexed by vCPU ID.
#[derive(Debug, Default)]
pub(crate) struct NmiQueue {
    /// vCPUs with an NMI that was moved out of the latch.
    accepted: u128,
    /// vCPUs in an NMI handler. The bit stays set until the vCPU polls for the next NMI.
    blocked: u128,
}

impl NmiQueue {
    /// Moves latched NMIs to the queue. Call before sending an NMI.
    pub(crate) fn queue_latched_nmis(&mut self, lapics: &mut [LocalApic]) {
        for (id, lapic) in lapics.iter_mut().enumerate() {
            if (self.accepted | self.blocked) >> id & 1 == 0 && lapic.take_nmi() {
                self.accepted |= 1 << id;
            }
        }
    }

    pub(crate) fn has_accepted(&self, id: usize) -> bool {
        self.accepted >> id & 1 != 0
    }

    /// Dequeues an NMI for vCPU `id`, which must not be blocking NMIs.
    pub(crate) fn take(&mut self, id: usize, lapic: &mut LocalApic) -> bool {
        let has_nmi = self.clear(id) || lapic.take_nmi();
        self.blocked |= u128::from(has_nmi) << id;
        has_nmi
    }

    /// Clears the state of vCPU `id`; returns whether an NMI was queued.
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

    /// Sends `count` NMIs from vCPU 1 to vCPU 0.
    fn send(irqchip: &mut Irqchip, count: usize) {
        const COMMAND: u64 = 0xfee0_0300;
        for _ in 0..count {
            irqchip.access_mmio(COMMAND, 1, Access::Write(&[0, 0x44, 0, 0]));
        }
    }

    fn drain_nmis(irqchip: &mut Irqchip) -> usize {
        (0..9).take_while(|_| irqchip.take_nmi(0)).count()
    }

    #[test]
    fn at_most_two_nmis_are_queued_or_one_while_nmis_are_blocked() {
        let mut irqchip = Irqchip::new(false);
        irqchip.add_lapics(1);
        send(&mut irqchip, 3);
        assert!(irqchip.has_event(0, false));
        assert_eq!(drain_nmis(&mut irqchip), 2);

        send(&mut irqchip, 1);
        assert!(irqchip.take_nmi(0));
        send(&mut irqchip, 2);
        assert_eq!(drain_nmis(&mut irqchip), 1);
        assert!(!irqchip.has_event(0, false));
    }
}
