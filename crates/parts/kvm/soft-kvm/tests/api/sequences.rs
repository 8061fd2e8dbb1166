//! Seeded sequences of requests. A trace records each result and the state after it.

use std::fmt::Write;

use fastrand::Rng;

use super::*;

/// The environment variable that names a file with another implementation's trace.
pub(crate) const EXPECTED: &str = "SOFT_KVM_EXPECTED_TRACE";
const STEPS: usize = 60;
/// The MSRs to write, each with a mask of the bits that random values may set.
const MSRS: [(u32, u64); 13] = [
    (0x12, 0xff0),
    (0x4b56_4d01, 0xff0),
    (0x174, 0xfff8),
    (0x17a, 7),
    (0x200, 0xf007),
    (0x277, 0x0707),
    (0x2ff, 0xc07),
    (0x401, !0),
    (0x1234, 1),
    (0x4b56_4d03, 0xfe0),
    (0xc000_0081, !0),
    (0xc000_0082, 1 << 63 | 0xffff),
    (0xc001_0015, 0x4_0041),
];

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

/// Makes one request, and describes it with its result.
fn step(rng: &mut Rng, vm: &Vm, vcpu: &Vcpu, spare: Memory) -> String {
    let (kind, word) = (rng.u8(..11), rng.u64(..));
    let result = match kind {
        0 => request(
            &vcpu.0,
            0x82,
            &kvm_regs {
                rax: word,
                rip: word >> 20,
                rflags: word & 0xed5,
                ..vcpu.regs()
            },
        ),
        1 => vcpu
            .change_sregs(|sregs| match rng.u8(..5) {
                0 => sregs.apic_base = 0xfee0_0000 | word & 0xd00,
                1 => sregs.cr0 ^= pick(rng, &[1, 8, 1 << 16, 1 << 31, 1 << 32]),
                2 => sregs.cr4 ^= pick(rng, &[4, 0x20, 0x80, 1 << 15]),
                3 => sregs.efer ^= pick(rng, &[1, 0x100, 0x400, 0x800]),
                _ => (sregs.cr2, sregs.cr8, sregs.fs.base) = (word, word & 15, word >> 20),
            })
            .map(|()| 0),
        2 | 3 => {
            let (index, bits) = pick(rng, &MSRS);
            Ok(vcpu.set_msr(index, word & bits).into())
        }
        4 => request(&vcpu.0, 0x99, &rng.u32(..4)),
        5 => request(
            &vcpu.0,
            0xa2,
            &kvm_debugregs {
                db: [word; 4],
                dr6: 0xffff_0ff0 | word & 15,
                dr7: 0x400 | word & 0x1_0033_0005,
                ..Default::default()
            },
        ),
        6 => {
            let mut events = vcpu.0.get_vcpu_events().unwrap();
            (events.exception.injected, events.exception.nr) =
                (rng.u8(..2), pick(rng, &[2, 6, 13, 32]));
            (events.interrupt.injected, events.interrupt.nr) = (rng.u8(..2), rng.u8(32..));
            (
                events.nmi.pending,
                events.nmi.masked,
                events.interrupt.shadow,
            ) = (rng.u8(..2), rng.u8(..2), rng.u8(..2));
            request(&vcpu.0, 0xa0, &events)
        }
        7 => {
            let memory = Memory {
                length: rng.usize(..3) * 4096,
                ..spare
            };
            vm.set_slot(
                rng.u32(1..3),
                8 * MIB + rng.usize(..3) * 4096,
                memory,
                rng.u32(..3),
            )
        }
        8 => request(&vm.fd, 0x61, &[rng.u32(3..8), rng.u32(..2)]),
        9 => request(
            &vcpu.0,
            0x9e,
            &kvm_x86_mce {
                status: word & (1 << 63 | 0xff),
                bank: pick(rng, &[0, 40]),
                ..Default::default()
            },
        ),
        _ => vcpu
            .0
            .get_lapic()
            .map_err(|error| error.errno())
            .and_then(|mut lapic| {
                // TPR, the spurious vector, a word of IRR, the timer's vector.
                lapic.regs[pick(rng, &[0x80, 0xf0, 0x230, 0x320])] = rng.i8(..);
                request(&vcpu.0, 0x8f, &lapic)
            }),
    };
    format!("kind {kind} with {word:#x}: {result:?}")
}

fn state(vm: &Vm, vcpu: &Vcpu) -> String {
    let (regs, sregs) = (vcpu.regs(), vcpu.0.get_sregs().unwrap());
    let (debug, events) = (
        vcpu.0.get_debug_regs().unwrap(),
        vcpu.0.get_vcpu_events().unwrap(),
    );
    let registers = [
        regs.rax,
        regs.rip,
        regs.rflags,
        sregs.cr0,
        sregs.cr2,
        sregs.cr4,
        sregs.cr8,
        sregs.efer,
        sregs.apic_base,
        sregs.fs.base,
        debug.db[3],
        debug.dr6,
        debug.dr7,
    ];
    let events = [
        events.exception.injected * events.exception.nr,
        events.interrupt.injected * events.interrupt.nr,
        events.interrupt.shadow.min(1),
        events.nmi.pending,
        events.nmi.masked,
    ];
    let lapic = vcpu
        .0
        .get_lapic()
        .map(|lapic| [0x80, 0xf0, 0xf1, 0x230, 0x320, 0x351, 0x352].map(|at| lapic.regs[at]));
    let mut chip = kvm_irqchip::default();
    // SAFETY: chip 0 is an 8259A.
    let pic = vm
        .fd
        .get_irqchip(&mut chip)
        .map(|()| unsafe { chip.chip.pic });
    let pic = pic.map(|pic| (pic.irr, pic.last_irr));
    let (msrs, mp_state) = (
        MSRS.map(|(index, _)| vcpu.msr(index)),
        vcpu.0.get_mp_state(),
    );
    format!("{registers:x?} {events:?} {lapic:x?} {pic:x?} {msrs:x?} {mp_state:?}")
}

pub(crate) fn trace(seeds: u64) -> String {
    let (mut trace, spare) = (String::new(), Memory::new(8192));
    for seed in 0..seeds {
        let vm = if seed % 4 == 0 {
            Vm::new(&[])
        } else {
            Vm::with_irqchip(&[])
        };
        let (vcpu, mut rng) = (vm.vcpu(seed % 3 / 2), Rng::with_seed(seed));
        for _ in 0..STEPS {
            let step = step(&mut rng, &vm, &vcpu, spare);
            writeln!(trace, "seed {seed}, {step} -> {}", state(&vm, &vcpu)).unwrap();
        }
    }
    trace
}

/// Without a trace from another implementation, checks that the trace is deterministic.
#[test]
fn seeded_requests_give_expected_trace() {
    let expected = std::env::var(EXPECTED)
        .map_or_else(|_| trace(2), |file| std::fs::read_to_string(file).unwrap());
    let actual = trace((expected.lines().count() / STEPS) as u64);
    assert!(!actual.is_empty());
    for (actual, expected) in actual.lines().zip(expected.lines()) {
        assert_eq!(actual, expected);
    }
}
