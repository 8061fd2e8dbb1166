//! Runs random nested guests with random VMCS settings. The result must be the same for the
//! interpreter and the translator, wherever the run is interrupted or saved.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::random_nested::{self, COUNT, HOST_CODE, HOST_STACK};
use crate::saved::random;

/// Address of the host's exit handler. It is placed away from [`CODE`], where the random program is
/// loaded.
const SKIP_HANDLER: u64 = 0x3_0800;

#[derive(Clone, Debug)]
struct Case {
    steps: Vec<Vec<u8>>,
    /// Controls that are set in addition to the required ones: pin-based, processor-based, and exit
    /// controls.
    controls: [u64; 3],
    /// Extra (field, value) pairs to write to the VMCS.
    words: Vec<(u64, u64)>,
    has_ept: bool,
    vpid: u64,
}

fn case() -> impl Strategy<Value = Case> {
    let pin = prop::sample::select(vec![0u64, 1, 8, 9, 0x28, 0x29]);
    let processor = vec(
        prop::sample::select(vec![
            2u64, 3, 7, 9, 11, 12, 15, 16, 19, 20, 22, 23, 24, 25, 28, 30,
        ]),
        0..6,
    );
    let processor = processor.prop_map(|list| list.iter().fold(0, |all, bit| all | 1 << bit));
    let exit = prop::sample::select(vec![0u64, 1 << 15]);
    let injection =
        prop::sample::select(vec![0x20u64, 0x202, 0x301, 0x420, 0x603, 0x30d | 1 << 11]);
    let mask = prop::sample::select(vec![1u64 << 3, 1 << 16, 1 << 13, 1 << 7, 0x8001_003f]);
    let field = prop::sample::select(vec![
        0x4004u64, 0x4006, 0x4008, 0x400a, 0x2010, 0x6004, 0x6006, 0x4824, 0x4826, 0x6822, 0x681a,
        RFLAGS, CR4,
    ]);
    let word = prop_oneof![
        3 => injection.prop_map(|event| (INJECTION, event | 1 << 31)),
        3 => (prop::sample::select(vec![0x6000u64, 0x6002]), mask),
        3 => any::<u16>().prop_map(|bits| (EXCEPTIONS, bits.into())),
        2 => (field, 0u32..20).prop_map(|(field, bit)| (field, 1u64 << bit)),
        1 => (0u64..0x8000, any::<u64>()),
    ];
    let controls = [pin.boxed(), processor.boxed(), exit.boxed()];
    let words = vec(word, 0..4);
    let fields = (random::steps(), controls, words, any::<bool>(), 0u64..4);
    fields.prop_map(|(steps, controls, words, has_ept, vpid)| Case {
        steps,
        controls,
        words,
        has_ept,
        vpid,
    })
}

/// Emits the host code that launches the guest. VM exits continue in `exited`.
fn host_code(a: &mut CodeAssembler) {
    begin(a);
    write_fields(a);
    a.vmlaunch().unwrap();
    // If VMLAUNCH fails, spin so that the run still reaches its end.
    let mut forever = a.create_label();
    a.set_label(&mut forever).unwrap();
    a.inc(qword_ptr(COUNT + 8)).unwrap();
    a.jmp(forever).unwrap();
}

/// Emits the exit handler. It skips the exiting instruction, or one byte if no length is reported,
/// and resumes the guest.
fn emit_skip_handler(a: &mut CodeAssembler) {
    let mut has_length = a.create_label();
    a.inc(qword_ptr(COUNT)).unwrap();
    a.mov(r8, LENGTH).unwrap();
    a.vmread(r9, r8).unwrap();
    a.test(r9, r9).unwrap();
    a.jne(has_length).unwrap();
    a.inc(r9).unwrap();
    a.set_label(&mut has_length).unwrap();
    a.mov(r8, RIP).unwrap();
    a.vmread(r10, r8).unwrap();
    a.add(r10, r9).unwrap();
    a.vmwrite(r8, r10).unwrap();
    a.xor(r9d, r9d).unwrap();
    // Clear the guest's interruptibility state, activity state and pending debug exceptions.
    for field in [0x4824u32, 0x4826, 0x6822] {
        a.mov(r8d, field).unwrap();
        a.vmwrite(r8, r9).unwrap();
    }
    a.vmresume().unwrap();
    a.jmp(SKIP_HANDLER).unwrap();
}

/// Creates a host that runs the case's random program as its nested guest.
fn nested(case: &Case) -> Guest {
    let guest = random::guest(&case.steps).with_cpuid(cpuid());
    let inner = guest.cpu.state();
    let mut host = Host {
        guest,
        writes: BTreeMap::new(),
    };
    host.set_controls(Mode::Long);
    host.set_host();
    host.set_mode(Mode::Long);
    for (number, own) in (0..).zip(inner.segments) {
        host.writes.extend(segment(number, own, 0));
    }
    for (field, value) in [
        (CR0, inner.cr0),
        (CR3, inner.cr3),
        (CR4, inner.cr4 | 1 << 13),
        (0x4810, inner.gdtr.limit.into()),
        (0x4812, inner.idtr.limit.into()),
        (0x6816, inner.gdtr.base),
        (0x6818, inner.idtr.base),
        (RSP, inner.registers.gpr[4]),
        (RIP, CODE),
        (RFLAGS, inner.registers.rflags),
        (0x6c14, HOST_STACK),
        (0x6c16, SKIP_HANDLER),
    ] {
        host.put(field, value);
    }
    let [pin, processor, exit] = case.controls;
    host.add(PIN, pin);
    host.add(PROCESSOR, processor);
    host.add(EXIT_CONTROLS, exit);
    let vpid = if case.vpid == 0 { 0 } else { 1 << 5 };
    host.put(SECONDARY, vpid | if case.has_ept { 0x82 } else { 0 });
    host.put(0x0000, case.vpid);
    for (field, value) in &case.words {
        host.put(*field, *value);
    }
    for (at, word) in [
        (VMXON_REGION, 1),
        (VMCS, 1),
        (REGION_POINTERS, VMXON_REGION),
        (REGION_POINTERS + 8, VMCS),
        (EPT, (EPT + 0x1000) | 7),
        (EPT + 0x1000, (EPT + 0x2000) | 7),
        // Identity-map three 2 MiB pages. The first is RAM, and the third is the device at 4 MiB,
        // which is mapped read-only.
        (EPT + 0x2000, 0xb7),
        (EPT + 0x2008, 0x20_00b7),
        (EPT + 0x2010, 0x40_00b1),
    ] {
        host.guest.load(at, &u64::to_le_bytes(word));
    }
    host.load_table(WRITES, host.writes.clone());
    host.guest
        .load(HOST_CODE, &assembled(64, HOST_CODE, host_code));
    host.guest.load(
        SKIP_HANDLER,
        &assembled(64, SKIP_HANDLER, emit_skip_handler),
    );
    let mut state = inner;
    state.cr4 |= 1 << 13;
    state.registers.rip = HOST_CODE;
    state.registers.gpr[4] = HOST_STACK;
    host.guest.cpu.set_state(&state);
    host.guest
}

#[test]
fn nested_guest_is_engine_independent() {
    let exits = random_nested::assert_engines_agree(case(), nested);
    assert!(exits > 0);
    println!("{exits} exits");
}

#[test]
fn corrupt_nested_state_is_rejected_or_runs() {
    random_nested::assert_corrupt_state_is_rejected_or_runs(case(), nested, "vmx");
}
