//! Fuzzes a VMX guest's VMCS, bitmaps, EPT and code. It must access only host memory that the EPT
//! maps, and behave the same translated and interpreted.
//!
//! Field encodings are from the Intel SDM, volume 3, appendix B.

use arbitrary::{Result, Unstructured};
use x86_dbt::Msr;

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::image::low_bytes;
use crate::x86::guest::{Guest, PAGE_TABLES};
use crate::x86::hypervisor::{self, CODE, CONTROL, GUEST, MAPS, NESTED_ROOT, has_exited, run};
use crate::x86::vcpu::{Model, Settings, Start};

const CR4_VMXE: u64 = 1 << 13;
const PRIMARY: u64 = 0x4002;
const SECONDARY: u64 = 0x401e;
/// The operands of VMXON and VMPTRLD, followed by the fields to write.
const STACK: u64 = 0x100;
const MSR_LIST: u64 = 0xe00;
const DESCRIPTOR: u64 = 0xe20;
const POSTED_INTERRUPTS: u64 = 0xe40;
const EXIT_HANDLER: u64 = CODE + 0x100;
const VIRTUAL_APIC: u64 = MAPS + 0x3000;
const VMXON_REGION: u64 = MAPS + 0x4000;

/// The exit handler runs one of these, with RSP at `DESCRIPTOR` and 1 in R15.
const ROOT_INSTRUCTIONS: [&[u8]; 6] = [
    b"\x90",                         // nop
    b"\x66\x44\x0f\x38\x80\x3c\x24", // invept r15, [rsp]
    b"\x66\x44\x0f\x38\x81\x3c\x24", // invvpid r15, [rsp]
    b"\x0f\xc7\x3c\x24",             // vmptrst [rsp]
    b"\x0f\x78\x0c\x24",             // vmread [rsp], rcx
    b"\x0f\x01\xc2",                 // vmlaunch
];

const GOALS: &[&str] = &[
    "instruction intercepted",
    "exception intercepted",
    "EPT violation",
    "guest state refused",
];

/// The encoding and the value.
type Field = [u64; 2];

/// Runs the nested guest that `data` describes in several ways, and compares the results.
pub fn vmx(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let small_budget = Settings::with_small_budget(u)?;
    let controls = &mut Unstructured::new(u.bytes(u.len().min(48))?);
    let mut start = host(controls, &Guest::arbitrary(u, Model::Vmx)?.start)?;
    let expected = run(Model::Vmx, &mut start, Settings::INTERPRETED, 0);
    expected.assert_same(
        &run(Model::Vmx, &mut start, Settings::TRANSLATED, 0xff),
        "translated",
    );
    expected.assert_same(
        &run(Model::Vmx, &mut start, small_budget, 0x67),
        "small budget",
    );
    for (goal, mut reasons) in GOALS.iter().zip([10..=32, 0..=0, 48..=48, 33..=33]) {
        reached.add(goal, reasons.any(|reason| has_exited(&expected, reason)));
    }
    Ok(())
}

fn host(u: &mut Unstructured<'_>, guest: &Start) -> Result<Start> {
    let mut host = hypervisor::new(u, Model::Vmx, guest, 0x37)?;
    host.state.cr4 |= CR4_VMXE;
    let mut fields = [control_fields(u, guest)?, guest_fields(guest)].concat();
    while one_in(u, 2)? {
        let at = u.choose_index(fields.len())?;
        fields[at][1] = damaged(u, fields[at][1])?;
    }
    // Isolation needs EPT, and undamaged host addresses.
    for [field, value] in &mut fields {
        *value |= match *field {
            PRIMARY => 1 << 31,
            SECONDARY => 2,
            _ => 0,
        };
    }
    fields.extend(host_fields(u, &host)?);
    fields.retain(|&[_, value]| value != 0);

    let Start {
        state,
        memory,
        ticks,
        ..
    } = &mut host;
    state.registers.gpr = guest.state.registers.gpr;
    (state.registers.gpr[1], state.registers.gpr[4]) = (fields.len() as u64, STACK);
    *ticks += 4 * fields.len() as u64;
    memory.set_words(VMXON_REGION, &[1]);
    memory.set_words(CONTROL, &[1]);
    memory.set_words(STACK, &[VMXON_REGION, CONTROL]);
    memory.set_words(STACK + 16, fields.as_flattened());
    memory.set_words(
        MSR_LIST,
        &[*u.choose(&[0x174, 0x277, 0xc000_0102, 0xc000_0100])?],
    );
    memory.set_words(DESCRIPTOR, &[NESTED_ROOT | 0x1e]);
    memory.set_words(POSTED_INTERRUPTS, &[1 << 0x21, 0, 0, 0, 1]);
    let launch: [&[u8]; 5] = [
        b"\xf3\x0f\xc7\x34\x24\x58",         // vmxon [rsp]; pop rax
        b"\x66\x0f\xc7\x34\x24",             // vmclear [rsp]
        b"\x0f\xc7\x34\x24\x58",             // vmptrld [rsp]; pop rax
        b"\x58\x0f\x79\x04\x24\x58\xe2\xf8", // pop rax; vmwrite rax, [rsp]; pop rax; loop
        b"\x0f\x01\xc2\xf4",                 // vmlaunch; hlt
    ];
    memory.set_bytes(CODE, &launch.concat());
    memory.set_bytes(EXIT_HANDLER, &exit_handler(u.choose(&ROOT_INSTRUCTIONS)?));
    Ok(host)
}

/// Records the exit reason, skips the guest's instruction and resumes the guest.
fn exit_handler(root_instruction: &[u8]) -> Vec<u8> {
    const VMREAD: &[u8] = b"\x44\x0f\x78\xf8"; // vmread rax, r15
    const VMWRITE: &[u8] = b"\x44\x0f\x79\xf8"; // vmwrite r15, rax
    const RESUME: &[u8] = b"\x0f\x01\xc3\xf4"; // vmresume; hlt
    let set_r15 = |value| [&b"\x41\xbf"[..], &low_bytes::<4>(value)].concat();
    [
        &set_r15(0x4402),
        VMREAD,
        &hypervisor::record_exit(),
        &set_r15(0x681e),
        VMREAD,
        &hypervisor::skip_instruction(),
        VMWRITE,
        &set_r15(1),
        root_instruction,
        RESUME,
    ]
    .concat()
}

fn control_fields(u: &mut Unstructured<'_>, guest: &Start) -> Result<Vec<Field>> {
    // Pin-based, primary and secondary controls that depend on each other.
    let (pin, primary, secondary) = *u.choose(&[
        (0, 0, 0),
        (0x09, 0, 0x20),        // interrupt exits, VPID
        (0x28, 1 << 22, 0),     // NMI window
        (0, 1 << 2, 0),         // interrupt window
        (0, 1 << 27, 0),        // monitor trap flag
        (0x40, 0, 0),           // preemption timer
        (0, 1 << 21, 0x001),    // virtual APIC accesses
        (0x01, 1 << 21, 0x310), // virtual x2APIC and interrupts
        (0x81, 1 << 21, 0x301), // posted interrupts
    ])?;
    let instruction_exits = u64::from(u.arbitrary::<u32>()?) & 0x5399_9a88;
    let is_long = guest.state.efer >> 10 & 1;
    Ok(vec![
        [0x0000, 1],                      // VPID
        [0x0002, 0x20],                   // notification vector
        [0x0810, *u.choose(&[0, 0x21])?], // interrupt status
        [0x2010, 0],                      // TSC offset
        [0x4000, 0x16 | pin],
        [PRIMARY, 0x0400_6172 | primary | instruction_exits],
        [0x4004, u.arbitrary::<u16>()?.into()], // exception bitmap
        [0x400a, 0],                            // CR3 targets
        [0x400c, 0x33_efff],                    // exit controls
        [0x4012, 0x91ff | is_long << 9],        // entry controls
        [
            0x4016,
            *u.choose(&[
                0,
                0,
                0,
                0,
                0x8000_0020,
                0x8000_0202,
                0x8000_0b0d,
                0x8000_0603,
            ])?,
        ],
        [0x401a, 1], // length of the injected instruction
        [0x401c, 0], // TPR threshold
        [SECONDARY, 0x88 | secondary],
        [0x482e, 20],                          // preemption timer
        [0x6000, u.arbitrary::<u8>()?.into()], // CR0 mask
        [0x6002, u.arbitrary::<u8>()?.into()], // CR4 mask
    ])
}

fn guest_fields(guest: &Start) -> Vec<Field> {
    let state = &guest.state;
    let mut fields = vec![
        [0x2804, state[Msr::Pat]],
        [0x2806, state.efer],
        [0x280a, guest.memory.word(PAGE_TABLES)],
        [0x4810, state.gdtr.limit.into()],
        [0x4812, state.idtr.limit.into()],
        [0x4824, 0], // interruptibility
        [0x4826, 0], // activity state
        [0x6800, state.cr0],
        [0x6802, state.cr3],
        [0x6804, state.cr4 | CR4_VMXE],
        [0x6816, state.gdtr.base],
        [0x6818, state.idtr.base],
        [0x681a, state.debug[7]],
        [0x681c, state.registers.gpr[4]],
        [0x681e, state.registers.rip],
        [0x6820, state.registers.rflags],
        [0x6822, 0], // pending debug exceptions
    ];
    for (offset, segment) in (0..)
        .step_by(2)
        .zip(state.segments.iter().chain([&state.ldtr, &state.tr]))
    {
        fields.extend([
            [0x0800 + offset, segment.selector.into()],
            [0x4800 + offset, segment.limit.into()],
            [0x4814 + offset, segment.attributes.into()],
            [0x6806 + offset, segment.base],
        ]);
    }
    fields
}

/// The host's state, and all fields that refer to host memory.
fn host_fields(u: &mut Unstructured<'_>, host: &Start) -> Result<Vec<Field>> {
    let state = &host.state;
    let mut fields = vec![
        [0x0c02, state.segments[1].selector.into()],
        [0x0c0c, state.tr.selector.into()],
        [0x2000, MAPS],
        [0x2002, MAPS + 0x1000],
        [0x2004, MAPS + 0x2000],
        [0x2012, VIRTUAL_APIC],
        [0x2014, GUEST + 0x5000], // The APIC-access page replaces a page of data.
        [0x2016, POSTED_INTERRUPTS],
        [0x201a, NESTED_ROOT | u.choose(&[0x1e, 0x5e])?],
        [0x2800, u64::MAX], // no linked VMCS
        [0x2c02, state.efer],
        [0x6c00, state.cr0],
        [0x6c02, state.cr3],
        [0x6c04, state.cr4],
        [0x6c0e, CODE + 0x800], // an empty IDT
        [0x6c14, DESCRIPTOR],
        [0x6c16, EXIT_HANDLER],
    ];
    for (address, count) in [(0x2006, 0x400e), (0x2008, 0x4010), (0x200a, 0x4014)] {
        if one_in(u, 8)? {
            fields.extend([[address, MSR_LIST], [count, 1]]);
        }
    }
    Ok(fields)
}
