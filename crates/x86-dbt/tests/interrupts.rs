//! Interrupts at arbitrary times, in code that enables and disables them: translated code behaves
//! like interpreted code.

use crate::common::Guest;
use proptest::collection::vec;
use proptest::prelude::*;
use x86_dbt::{Clock, ExitReason, InterruptSource, Mmio, PortIo, State, TableRegister};

const GDT: u64 = 0x2_0000;
const IDT: u64 = 0x2_1000;
const HANDLER: u64 = 0x2_2000;
const VECTOR: u8 = 0x20;
const INSTRUCTIONS: u64 = 4000;

/// Raises its interrupt line every `period` instructions, until the interrupt is accepted.
struct Timer {
    retired: u64,
    period: u64,
    next: u64,
}

impl PortIo for Timer {
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn port_write(&mut self, _: u16, _: &[u8]) {}
}

impl Mmio for Timer {
    fn mmio_read(&mut self, _: u64, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn mmio_write(&mut self, _: u64, _: &[u8]) {}
}

impl InterruptSource for Timer {
    fn interrupt_pending(&mut self) -> bool {
        self.retired >= self.next
    }
    fn acknowledge(&mut self) -> Option<u8> {
        self.next = self.retired + self.period;
        Some(VECTOR)
    }
}

impl Clock for Timer {
    fn set_retired(&mut self, retired: u64) {
        self.retired = retired;
    }
    fn tsc(&mut self) -> u64 {
        self.retired
    }
    fn deadline(&mut self) -> u64 {
        if self.retired < self.next {
            self.next
        } else {
            u64::MAX
        }
    }
}

fn step() -> impl Strategy<Value = Vec<u8>> {
    prop::sample::select(vec![
        vec![0xfa],                                     // cli
        vec![0xfb],                                     // sti
        vec![0xfb, 0x90],                               // sti; nop
        vec![0xfb, 0xfa],                               // sti; cli
        vec![0x9c, 0xfa, 0x58, 0xfb],                   // pushf; cli; pop rax; sti
        vec![0x9c, 0x9d],                               // pushf; popf
        vec![0xfd, 0x9c, 0x59, 0xfc],                   // std; pushf; pop rcx; cld
        vec![0x0f, 0x01, 0xf8],                         // swapgs
        vec![0x65, 0x48, 0x8b, 0x14, 0x25, 0, 0, 0, 0], // mov rdx, gs:[0]
        vec![0x48, 0xff, 0xc3],                         // inc rbx
        vec![0x48, 0x01, 0xd8, 0x9c, 0x5e],             // add rax, rbx; pushf; pop rsi
        vec![0xe6, 0x80],                               // out 0x80, al
        vec![0x0f, 0x31],                               // rdtsc
        vec![0xeb, 0x00],                               // jmp to the next instruction
        vec![0x8c, 0xd0, 0x8e, 0xd0],                   // mov eax, ss; mov ss, eax
    ])
}

/// Repeats `steps` in a loop. The handler combines the addresses at which it was called in R8 and
/// R9.
fn run(steps: &[Vec<u8>], period: u64, translate: Option<u32>) -> (State, u64) {
    let mut guest = Guest::long_mode(|a| a.nop().unwrap());
    let mut code = steps.concat();
    let back = i32::try_from(code.len() + 5).unwrap();
    code.push(0xe9);
    code.extend((-back).to_le_bytes());
    guest.load(crate::common::CODE, &code);
    // add r8, [rsp]; rol r8, 7; inc r9; iretq
    let handler = [
        0x4c, 0x03, 0x04, 0x24, 0x49, 0xc1, 0xc0, 7, 0x49, 0xff, 0xc1, 0x48, 0xcf,
    ];
    guest.load(HANDLER, &handler);
    for (n, descriptor) in [0, 0x00af_9b00_0000_ffffu64, 0x00cf_9300_0000_ffff]
        .iter()
        .enumerate()
    {
        guest.load(GDT + n as u64 * 8, &descriptor.to_le_bytes());
    }
    let gate = HANDLER & 0xffff | 8 << 16 | 0x8e00 << 32 | (HANDLER >> 16) << 48;
    guest.load(IDT + u64::from(VECTOR) * 16, &gate.to_le_bytes());
    let mut state = guest.cpu.state();
    let table = |base| TableRegister { base, limit: 0xfff };
    (state.gdtr, state.idtr) = (table(GDT), table(IDT));
    state.segments[5].base = 0x1_0000;
    guest.cpu.set_state(&state);
    guest.cpu.jit_mut().set_threshold(translate);
    let mut timer = Timer {
        retired: 0,
        period,
        next: period,
    };
    while guest.cpu.retired() < INSTRUCTIONS {
        let left = INSTRUCTIONS - guest.cpu.retired();
        assert_eq!(guest.cpu.resume(&mut timer, left), ExitReason::Deadline);
    }
    (guest.cpu.state(), guest.cpu.retired())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(200)))]

    #[test]
    fn interrupt_timing_matches_interpreter(
        steps in vec(step(), 1..20),
        period in 3u64..100,
        threshold in 0u32..4,
    ) {
        let expected = run(&steps, period, None);
        prop_assert_eq!(expected, run(&steps, period, Some(threshold)));
    }
}

#[test]
fn interrupts_are_taken() {
    let steps = [vec![0xfb], vec![0x90], vec![0x90]];
    let (state, _) = run(&steps, 50, Some(0));
    assert!(state.registers.gpr[9] > 50, "{}", state.registers.gpr[9]);
}

#[test]
fn rip_at_the_end_of_64_bits_faults_in_protected_mode() {
    let mut guest = Guest::protected_mode(|a| a.nop().unwrap());
    let mut registers = guest.cpu.registers();
    registers.rip = u64::MAX;
    guest.cpu.set_registers(&registers);
    guest.run_for(1);
    assert_ne!(guest.cpu.counters().exceptions[13], 0);
}
