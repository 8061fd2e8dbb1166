//! Hypercalls of the guest, as in Linux's `Documentation/virt/kvm/x86/hypercalls.rst`.

use apic::{DeliveryMode, Destination, Message, Shorthand, Trigger};

use crate::vm::platform::VcpuPlatform;

const VAPIC_POLL_IRQ: u64 = 1;
const KICK_CPU: u64 = 5;
const CLOCK_PAIRING: u64 = 9;
const SEND_IPI: u64 = 10;
const SCHED_YIELD: u64 = 11;

const NO_SUCH_CALL: i64 = -1000;
const NOT_PERMITTED: i64 = -1;
const NOT_SUPPORTED: i64 = -95;

impl VcpuPlatform<'_> {
    /// Handles a hypercall. `call` holds its number and four arguments.
    pub(crate) fn handle_hypercall(&mut self, call: [u64; 5], cpl: u8, is_long: bool) -> i64 {
        let [number, first, second, third, fourth] = call;
        match number {
            _ if cpl != 0 => NOT_PERMITTED,
            // These hypercalls only need to end the run, which every hypercall does.
            VAPIC_POLL_IRQ | SCHED_YIELD => 0,
            KICK_CPU => {
                if let Some(mut irqchip) = self.irqchip() {
                    irqchip.kick(second);
                }
                0
            }
            CLOCK_PAIRING if second != 0 => NOT_SUPPORTED,
            CLOCK_PAIRING => {
                self.context.emulated.paravirt.pairing = Some(first);
                // End the run, so that the result is written before the guest reads it.
                self.context.exit_requested = true;
                0
            }
            SEND_IPI => {
                let width = if is_long { 64 } else { 32 };
                let wanted = u128::from(first) | u128::from(second) << width;
                self.send_ipi_mask(wanted, third, fourth as u32)
            }
            _ => NO_SUCH_CALL,
        }
    }

    /// Sends an IPI to each vCPU in the bitmap `wanted`, whose bit 0 is APIC ID `first`. Returns
    /// the number of vCPUs that accepted it.
    fn send_ipi_mask(&mut self, wanted: u128, first: u64, command: u32) -> i64 {
        let Some(mut irqchip) = self.irqchip() else {
            return NOT_SUPPORTED;
        };
        let [vector, mode, ..] = command.to_le_bytes();
        let Some(delivery) = DeliveryMode::from_bits(mode & 7) else {
            return 0;
        };
        let lapics = irqchip.lapics.iter_mut().zip(0_u64..);
        let targets = lapics.filter(|(_, id)| {
            let bit = id.checked_sub(first).filter(|bit| *bit < 128);
            bit.is_some_and(|bit| wanted >> bit & 1 != 0)
        });
        let message = |id| Message {
            vector,
            delivery,
            destination: Destination::Physical(id),
            shorthand: Shorthand::None,
            trigger: Trigger::Edge,
        };
        let taken =
            targets.filter_map(|(lapic, id)| lapic.accept(&message(id as u32)).then_some(1));
        let taken = taken.sum();
        irqchip.deliver_pending();
        taken
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::devices::irqchip::{Access, Irqchip};
    use crate::vm::context::VcpuContext;

    #[test]
    fn send_ipi_reaches_multiple_vcpus() {
        const SPURIOUS: u64 = 0xfee0_00f0;
        let mut irqchip = Irqchip::new(false);
        irqchip.add_lapics(2);
        for id in 0..3 {
            // Software-enable this vCPU's local APIC.
            irqchip.access_mmio(SPURIOUS, id, Access::Write(&[0xff, 1, 0, 0]));
        }
        let (mut context, irqchip) = (VcpuContext::default(), Mutex::new(irqchip));
        let mut platform = VcpuPlatform {
            context: &mut context,
            irqchip: Some(&irqchip),
            id: 0,
        };
        // Send an IPI to vCPUs 1 and 2, and to the nonexistent vCPU 3.
        let call = [SEND_IPI, 0b111, 0, 1, 0x41];
        assert_eq!(platform.handle_hypercall(call, 3, true), NOT_PERMITTED);
        assert_eq!(platform.handle_hypercall(call, 0, true), 2);
        let called = [0, 1, 2].map(|id| irqchip.lock().has_event(id, true));
        assert_eq!(called, [false, true, true]);
    }
}
