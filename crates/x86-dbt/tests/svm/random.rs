//! Runs random nested guests with random VMCB settings. The result must be the same for the
//! interpreter and the translator, wherever the run is interrupted or saved.

use iced_x86::code_asm::*;
use proptest::collection::vec;
use proptest::prelude::*;
use x86_dbt::State;

use super::*;
use crate::common::CODE;
use crate::random_nested::{self, COUNT, HOST_CODE, HOST_STACK};
use crate::saved::random;

const NPT: u64 = 0x4_0000;

#[derive(Clone, Debug)]
struct Case {
    steps: Vec<Vec<u8>>,
    /// Exit codes that are intercepted.
    intercepts: Vec<u64>,
    /// Extra (offset, value) pairs to write to the VMCB.
    words: Vec<(u64, u64)>,
    is_nested: bool,
}

fn case() -> impl Strategy<Value = Case> {
    let interrupts = (any::<[bool; 4]>(), 0u64..16, 0u64..16).prop_map(|(flags, priority, tpr)| {
        let flag = |n: usize, bit: u32| u64::from(flags[n]) << bit;
        let word = flag(0, 8) | flag(1, 20) | flag(2, 24) | priority << 16 | tpr | 0x20 << 32;
        (VIRTUAL_INTERRUPT, word)
    });
    let injection = prop::sample::select(vec![
        0u64,
        0x20,
        0x200,
        0x301,
        0x420,
        0x302,
        0x30d | 1 << 11,
    ]);
    let injection = injection.prop_map(|event| (INJECTION, event | 1 << 31));
    let anything = (0u64..0x700 / 8, any::<u64>()).prop_map(|(word, value)| (word * 8, value));
    let few = (0u64..0x700 / 8, 0u32..64).prop_map(|(word, bit)| (word * 8, 1u64 << bit));
    let word = prop_oneof![
        6 => interrupts,
        3 => injection,
        2 => (Just(TSC_OFFSET), any::<u64>()),
        1 => (Just(ASID), (0u64..20, 0u64..8).prop_map(|(asid, control)| asid | control << 32)),
        1 => anything,
        1 => few,
    ];
    let intercepts = vec(prop_oneof![0u64..0xa8, 0x60u64..0x90], 0..12);
    let fields = (random::steps(), intercepts, vec(word, 0..4), any::<bool>());
    fields.prop_map(|(steps, intercepts, words, is_nested)| Case {
        steps,
        intercepts,
        words,
        is_nested,
    })
}

/// Emits the host's VMRUN loop. After each exit, the host skips the exiting instruction and briefly
/// enables interrupts.
fn host_code(a: &mut CodeAssembler) {
    let mut again = a.create_label();
    a.set_label(&mut again).unwrap();
    a.mov(rax, VMCB).unwrap();
    a.db(&[0x0f, 0x01, 0xda]).unwrap(); // vmload
    a.db(VMRUN).unwrap();
    a.db(&[0x0f, 0x01, 0xdb]).unwrap(); // vmsave
    a.inc(qword_ptr(COUNT)).unwrap();
    a.mov(rcx, qword_ptr(VMCB + NEXT_RIP)).unwrap();
    a.test(rcx, rcx).unwrap();
    let mut has_next_rip = a.create_label();
    a.jne(has_next_rip).unwrap();
    a.mov(rcx, qword_ptr(VMCB + RIP)).unwrap();
    a.inc(rcx).unwrap();
    a.set_label(&mut has_next_rip).unwrap();
    a.mov(qword_ptr(VMCB + RIP), rcx).unwrap();
    a.db(&[0x0f, 0x01, 0xdc]).unwrap(); // stgi
    a.sti().unwrap();
    a.nop().unwrap();
    a.cli().unwrap();
    a.db(&[0x0f, 0x01, 0xdd]).unwrap(); // clgi
    a.jmp(again).unwrap();
}

/// Creates a host that runs the case's random program as its nested guest.
fn host_for_case(case: &Case) -> Guest {
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 1_000_000_000).with_svm();
    let guest = random::guest(&case.steps).with_cpuid(cpuid);
    let mut host = Host { guest };
    let inner = host.guest.cpu.state();
    host.take(&inner);
    host.guest
        .load(HOST_CODE, &assembled(64, HOST_CODE, host_code));
    let mut state = inner;
    state.efer = EFER;
    state.registers.rip = HOST_CODE;
    state.registers.gpr[4] = HOST_STACK;
    host.guest.cpu.set_state(&state);
    for code in case.intercepts.iter().chain(&[0x80, 0x7f]) {
        host.intercept(*code);
    }
    if case.is_nested {
        for (at, entry) in [
            (NPT, (NPT + 0x1000) | 7),
            (NPT + 0x1000, (NPT + 0x2000) | 7),
        ] {
            host.guest.load(at, &entry.to_le_bytes());
        }
        // Identity-map three 2 MiB pages. The first is RAM, and the third is the device at 4 MiB,
        // which is mapped read-only.
        for (n, entry) in [0x87u64, 0x20_0087, 0x40_0085].into_iter().enumerate() {
            host.guest
                .load(NPT + 0x2000 + 8 * n as u64, &entry.to_le_bytes());
        }
        host.put(0x090, 1);
        host.put(0x0b0, NPT);
    }
    for (at, value) in &case.words {
        host.put(*at, *value);
    }
    host.guest
}

impl Host {
    /// Writes `state` to the VMCB as the nested guest's initial state.
    fn take(&mut self, state: &State) {
        self.put(ASID, 1);
        let locations = [0x400, 0x410, 0x420, 0x430, 0x440, 0x450];
        for (at, segment) in locations.into_iter().zip(state.segments) {
            self.put_segment(at, segment);
        }
        self.put_segment(0x470, state.ldtr);
        self.put_segment(0x490, state.tr);
        self.put_table(0x460, state.gdtr.base, state.gdtr.limit.into());
        self.put_table(0x480, state.idtr.base, state.idtr.limit.into());
        for (at, value) in [
            (0x4d0, EFER),
            (CR4, state.cr4),
            (CR3, state.cr3),
            (CR0, state.cr0),
            (DR7, 0x400),
            (RFLAGS, state.registers.rflags),
            (RIP, CODE),
            (RSP, state.registers.gpr[4]),
            (0x668, 0x0007_0406_0007_0406),
        ] {
            self.put(at, value);
        }
    }
}

#[test]
fn nested_guest_is_engine_independent() {
    let exits = random_nested::assert_engines_agree(case(), host_for_case);
    println!("{exits} exits");
}

#[test]
fn corrupt_nested_state_is_rejected_or_runs() {
    random_nested::assert_corrupt_state_is_rejected_or_runs(case(), host_for_case, "svm");
}
