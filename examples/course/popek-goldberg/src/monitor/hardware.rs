//! Runs the kernel in ring 0: directly on the machine, and as a guest with hardware virtualization,
//! under a hypervisor of a few instructions.

use anyhow::{Result, ensure};
use iced_x86::IcedError;
use iced_x86::code_asm::*;
use x86_dbt::{ExitReason, Segment, State, TableRegister};

use super::Outcome;
use super::kernel::{self, Kernel};
use super::machine::{Machine, TimerDevice};

const HOST_CODE: u32 = 0x3_0000;
const HOST_STACK: u32 = 0x3_8000;
const HOST_IDT: u32 = 0x3_9000;
const HOST_HANDLER: u32 = 0x3_a000;
const VMCB: u32 = 0x4_0000;
const EFER_SVME: u64 = 1 << 12;

// Offsets in a VMCB, and an exit code. AMD APM volume 2, appendices B and C.
const EXIT_CODE: u32 = 0x70;
const VIRTUAL_INTERRUPT: u32 = 0x60;
const INTERRUPT: i32 = 0x60;

/// More instructions than the kernel needs for its ticks.
const LIMIT: u64 = 100_000_000;

/// Runs the kernel directly on the machine, for which it was written.
pub(super) fn alone() -> Result<Outcome> {
    let kernel = Kernel::new(false)?;
    let mut machine = Machine::new(&kernel, 0)?;
    let exit = machine.cpu.resume(&mut TimerDevice::new(), LIMIT);
    ensure_halted(&mut machine, exit)?;
    Outcome::of(&machine, &kernel, 0, Vec::new())
}

/// Runs the kernel as an SVM guest.
pub(super) fn guest() -> Result<Outcome> {
    let kernel = Kernel::new(false)?;
    let mut machine = Machine::new(&kernel, 0)?;
    let guest = machine.cpu.state();
    machine.write(HOST_CODE, &hypervisor()?)?;
    let mut handler = CodeAssembler::new(32)?;
    handler.iretd()?;
    machine.write(HOST_HANDLER, &handler.assemble(HOST_HANDLER.into())?)?;
    let gate = u64::from(HOST_HANDLER & 0xffff) | 8 << 16 | 0x8e00 << 32 | 3 << 48;
    machine.write(HOST_IDT + 8 * u32::from(kernel::CLOCK), &gate.to_le_bytes())?;
    describe(&machine, &guest)?;
    let mut host = guest;
    host.efer = EFER_SVME;
    host.idtr = TableRegister {
        base: HOST_IDT.into(),
        limit: 0x7ff,
    };
    host.registers.rip = HOST_CODE.into();
    host.registers.gpr[4] = HOST_STACK.into();
    machine.cpu.set_state(&host);
    let mut exit = ExitReason::Deadline;
    let mut clock = TimerDevice::new();
    while exit == ExitReason::Deadline && machine.cpu.ticks() < LIMIT {
        exit = machine.cpu.resume(&mut clock, LIMIT);
    }
    ensure_halted(&mut machine, exit)?;
    let exits = machine.cpu.nested().svm_counters();
    let exits = exits.exits().map(|(_, cost)| cost.count).sum();
    Outcome::of(&machine, &kernel, exits, Vec::new())
}

fn ensure_halted(machine: &mut Machine, mut exit: ExitReason) -> Result<()> {
    let mut clock = TimerDevice::new();
    while exit == ExitReason::Deadline && machine.cpu.ticks() < LIMIT {
        exit = machine.cpu.resume(&mut clock, LIMIT);
    }
    ensure!(
        exit == ExitReason::Halt,
        "the kernel has not ended: {exit:?}"
    );
    Ok(())
}

/// Enters the guest in a loop. Exits due to interrupts are handled by forwarding the interrupt; any
/// other exit ends the loop.
fn hypervisor() -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(32)?;
    let (mut again, mut end) = (a.create_label(), a.create_label());
    a.sti()?;
    a.mov(eax, VMCB)?;
    a.set_label(&mut again)?;
    a.vmrun()?;
    a.cmp(dword_ptr(VMCB + EXIT_CODE), INTERRUPT)?;
    a.jne(end)?;
    // The interrupt is delivered to the host here, and with V_IRQ to the guest as soon as it
    // accepts interrupts.
    a.stgi()?;
    a.nop()?;
    a.clgi()?;
    a.mov(dword_ptr(VMCB + VIRTUAL_INTERRUPT), 0x010f_0100)?;
    a.mov(
        dword_ptr(VMCB + VIRTUAL_INTERRUPT + 4),
        i32::from(kernel::CLOCK),
    )?;
    a.jmp(again)?;
    a.set_label(&mut end)?;
    a.cli()?;
    a.hlt()?;
    a.assemble(HOST_CODE.into())
}

/// Writes the VMCB of a guest that starts in `state`. Interrupts, HLT and shutdown cause exits, and
/// so does VMRUN, which must.
fn describe(machine: &Machine, state: &State) -> Result<()> {
    let put = |at: u32, value: u64| machine.write(VMCB + at, &value.to_le_bytes());
    let segment = |at: u32, segment: Segment| {
        let attributes = segment.attributes & 0xff | segment.attributes >> 4 & 0xf00;
        put(
            at,
            u64::from(segment.selector)
                | u64::from(attributes) << 16
                | u64::from(segment.limit) << 32,
        )?;
        put(at + 8, segment.base)
    };
    const INTERCEPTS: u64 = 1 << 0 | 1 << 24 | 1 << 31;
    const VMRUN: u64 = 1 << 0;
    // V_INTR_MASKING, and ASID 1.
    for (at, value) in [
        (0x0c, INTERCEPTS | VMRUN << 32),
        (0x58, 1),
        (VIRTUAL_INTERRUPT, 1 << 24),
        (0x4d0, EFER_SVME),
        (0x558, state.cr0),
        (0x560, 0x400),
        (0x568, 0xffff_0ff0),
        (0x570, 2),
        (0x578, state.registers.rip),
        (0x5d8, state.registers.gpr[4]),
    ] {
        put(at, value)?;
    }
    for (at, own) in [(0x400, 0), (0x410, 1), (0x420, 2), (0x430, 3)] {
        segment(at, state.segments[own])?;
    }
    put(0x460, u64::from(state.gdtr.limit) << 32)?;
    put(0x468, state.gdtr.base)
}
