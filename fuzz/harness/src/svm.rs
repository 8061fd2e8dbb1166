//! Fuzzes an SVM guest's VMCB, permission maps, nested page tables and code. It must access only
//! host memory that the nested tables map, and behave the same translated and interpreted.

use arbitrary::{Result, Unstructured};
use x86_dbt::{Msr, State};

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::image::{Image, low_bytes};
use crate::x86::guest::Guest;
use crate::x86::hypervisor::{self, CODE, CONTROL, MAPS, NESTED_ROOT, has_exited, run};
use crate::x86::vcpu::{Model, Settings};

const EFER_SVME: u64 = 1 << 12;
const GOALS: &[&str] = &[
    "instruction intercepted",
    "exception intercepted",
    "nested page fault",
    "VMCB refused",
];

/// Runs the nested guest that `data` describes in several ways, and compares the results.
pub fn svm(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let small_budget = Settings::with_small_budget(u)?;
    let other = *u.choose(&[Model::Svm, Model::SvmTwoDimensional, Model::SvmComposed])?;
    let controls = &mut Unstructured::new(u.bytes(u.len().min(48))?);
    let guest = Guest::arbitrary(u, Model::Svm)?.start;
    let mut start = hypervisor::new(controls, Model::Svm, &guest, 7)?;
    start.state.efer |= EFER_SVME;
    start.state.registers.gpr = guest.state.registers.gpr;
    start
        .memory
        .set_bytes(CONTROL, &vmcb(controls, &guest.state)?.0);
    start.memory.set_bytes(CODE, &host_code());

    let mut expected = run(Model::Svm, &mut start, Settings::INTERPRETED, 0);
    expected.assert_same(
        &run(Model::Svm, &mut start, small_budget, 0x67),
        "small budget",
    );
    let mut translated = run(other, &mut start, Settings::TRANSLATED, 0xff);
    if other == Model::SvmComposed {
        // Composed tables set accessed and dirty bits at other times.
        for outcome in [&mut expected, &mut translated] {
            for at in (0..3)
                .map(|level| level << 12)
                .chain((0x3000..0x3080).step_by(8))
            {
                let entry = outcome.memory.word(NESTED_ROOT + at);
                outcome.memory.set_words(NESTED_ROOT + at, &[entry & !0x60]);
            }
        }
    }
    expected.assert_same(&translated, "translated");
    for (goal, mut codes) in
        GOALS
            .iter()
            .zip([0x65..=0x7e, 0x40..=0x5f, 0x400..=0x400, 0x7ff..=0x7ff])
    {
        reached.add(goal, codes.any(|code| has_exited(&expected, code)));
    }
    Ok(())
}

/// Runs the guest, and skips each instruction that exits.
fn host_code() -> Vec<u8> {
    let rip = low_bytes::<4>(CONTROL + 0x578);
    let mut code = vec![0xb8]; // mov eax, CONTROL
    code.extend(low_bytes::<4>(CONTROL));
    code.extend(b"\x0f\x01\xda\x0f\x01\xd8\x0f\x01\xdb"); // vmload; vmrun; vmsave
    code.extend(b"\x8b\x40\x70"); // mov eax, [rax + EXITCODE]
    code.extend(hypervisor::record_exit());
    code.extend(b"\x8b\x04\x25"); // mov eax, [RIP]
    code.extend(rip);
    code.extend(hypervisor::skip_instruction());
    code.extend(b"\x48\x89\x04\x25"); // mov [RIP], rax
    code.extend(rip);
    code.extend([0xeb, 254 - u8::try_from(code.len()).expect("short")]); // jmp CODE
    code
}

/// Offsets are from the AMD APM, volume 2, appendix B.
fn vmcb(u: &mut Unstructured<'_>, state: &State) -> Result<Image> {
    let mut vmcb = Image::zeroed(4096);
    let segments = (0x400..).step_by(16).zip(state.segments);
    for (at, segment) in segments.chain([(0x470, state.ldtr), (0x490, state.tr)]) {
        let attributes = u64::from(segment.attributes & 0xff | segment.attributes >> 12 << 8);
        vmcb.set_words(
            at,
            &[
                u64::from(segment.limit) << 32 | attributes << 16 | u64::from(segment.selector),
                segment.base,
            ],
        );
    }
    for (at, table) in [(0x460, state.gdtr), (0x480, state.idtr)] {
        vmcb.set_words(at, &[u64::from(table.limit) << 32, table.base]);
    }
    let registers = &state.registers;
    vmcb.set_bytes(0x4cb, &[state.cpl]);
    vmcb.set_words(0x4d0, &[state.efer | EFER_SVME]);
    vmcb.set_words(
        0x548,
        &[
            state.cr4,
            state.cr3,
            state.cr0,
            state.debug[7],
            state.debug[6],
            registers.rflags,
            registers.rip,
        ],
    );
    vmcb.set_words(0x5d8, &[registers.gpr[4]]);
    vmcb.set_words(0x5f8, &[registers.gpr[0]]);
    vmcb.set_words(0x600, &state.msrs[..8]);
    vmcb.set_words(0x668, &[state[Msr::Pat]]);
    // The intercepts, the ASID, a virtual interrupt and an injected event.
    vmcb.set_bytes(0, &u.arbitrary::<[u8; 18]>()?);
    vmcb.set_words(
        0x58,
        &[
            u.int_in_range(1..=8)? % 8,
            *u.choose(&[0, 0x20_010f_0100, 0x20_0001_0102])?,
        ],
    );
    vmcb.set_words(
        0xa8,
        &[*u.choose(&[0, 0, 0x8000_0020, 0x8000_0202, 0x8000_0b0d, 0x8000_0403])?],
    );
    while one_in(u, 2)? {
        let at = u.choose(&[0, 0x400, 0x500, 0x600])? + 8 * u.int_in_range(0..=31)?;
        vmcb.set_words(at, &[damaged(u, vmcb.word(at))?]);
    }
    // Isolation needs the host's nested tables and permission maps, and intercepts for VMRUN,
    // VMLOAD and VMSAVE, which take host-physical addresses.
    vmcb.0[0x90] |= 1;
    vmcb.0[0x10] |= 0b1101;
    vmcb.set_words(0x40, &[MAPS, MAPS + 0x3000]);
    vmcb.set_words(0xb0, &[NESTED_ROOT]);
    Ok(vmcb)
}
