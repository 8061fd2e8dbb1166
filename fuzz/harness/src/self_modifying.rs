//! Compares the interpreter, the translator and native execution on programs that rewrite
//! themselves, keep data between instructions, and cross a page boundary.
//!
//! A program is a counted loop of cells. Each cell has a slot of 8 bytes, which other cells read
//! and overwrite, and an action. Every result is defined by the architecture.

use std::cell::RefCell;

use arbitrary::{Result, Unstructured};
use native_programs::NativePrograms;
use x86_dbt::{ExitReason, Msr, Segment};

use crate::Reached;
use crate::image::low_bytes;
use crate::x86::guest::{GUEST_BYTES, Guest, Mode, PAGE_TABLES};
use crate::x86::rewrite::{Rewrite, Writer};
use crate::x86::vcpu::{Model, Outcome, RAM_BYTES, Settings, Start, Vcpu};

/// The guest's second mapping. A host process cannot map the first, at address 0.
const BASE: u64 = GUEST_BYTES as u64;
/// The guest's third mapping, a large page.
const ALIAS: u64 = 0x20_0000;
const HALT: u64 = 0x1800;
const BOUNDARY: u64 = 0x3000;

/// The first half of a slot. The second half may hold any value.
const SLOTS: [&[u8; 4]; 6] = [
    b"\xd1\xc0\x90\x05", // rol eax, 1; add eax, imm32
    b"\x0f\xc8\x90\x35", // bswap eax; xor eax, imm32
    b"\x90\x44\x69\xc0", // imul r8d, eax, imm32
    b"\x41\x8d\x84\x00", // lea eax, [r8 + rax + disp32]
    b"\xeb\x06\x00\x00", // a jump over data
    b"\xeb\x06\x0f\xa2", // a jump over data that looks like CPUID
];

/// RSI and RDI point to slots. Four final zeros are replaced by a RIP-relative displacement.
const ACTIONS: [&[u8]; 16] = [
    b"\x03\x46\x04",                       // add eax, [rsi + 4]
    b"\x48\x33\x46\xfd",                   // xor rax, [rsi - 3]
    b"\x03\x05\0\0\0\0",                   // add eax, [rip + slot + 4]
    b"\x89\x05\0\0\0\0",                   // mov [rip + slot + 4], eax
    b"\xfe\x05\0\0\0\0",                   // inc byte [rip + slot + 4]
    b"\x89\x47\x04",                       // mov [rdi + 4], eax
    b"\x66\x01\x47\x05",                   // add [rdi + 5], ax
    b"\x86\x47\x07",                       // xchg [rdi + 7], al
    b"\xf0\x0f\xc0\x47\x04",               // lock xadd [rdi + 4], al
    b"\x48\xa5",                           // movsq
    b"\x6a\x08\x59\xf3\xa4",               // push 8; pop rcx; rep movsb
    b"\xff\x36\x8f\x07",                   // push [rsi]; pop [rdi]
    b"\xf3\x0f\x7e\x06\x66\x0f\xd6\x07",   // movq xmm0, [rsi]; movq [rdi], xmm0
    b"\x41\xf6\xc7\x0f\x75\x02\x48\xa5",   // movsq in every 16th iteration
    b"\xe8\x02\0\0\0\xeb\x03\x48\xa5\xc3", // movsq in a function
    b"\x48\x01\x87\x00\x04\x00\x00",       // add [rdi + 0x400], rax: data behind the code
];

thread_local! {
    static NATIVE: RefCell<(Vcpu, NativePrograms)> = RefCell::new(native_vcpu());
}

const GOALS: &[&str] = &[
    "code modified",
    "page boundary crossed",
    "native execution",
    "rewritten by DMA",
    "rewritten by a second vCPU",
];

/// Runs the program that `data` describes on each engine, and compares registers and memory.
pub fn self_modifying(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, compare)
}

fn compare(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let data = u.peek_bytes(u.len()).unwrap_or_default();
    let small_budget = Settings::with_small_budget(u)?;
    let origin = BOUNDARY - u64::from(u.arbitrary::<u8>()?);
    let mut start = user_program(origin, u.int_in_range(1..=24)?);
    let (code, slots) = program(u, origin)?;
    start.memory.set_bytes(origin, &code);

    let expected = Model::Amd.run(&start, Settings::INTERPRETED);
    assert_eq!(
        (expected.exit, expected.cpu.state.registers.gpr[15]),
        (ExitReason::Halt, 0)
    );
    expected.assert_same(&Model::Amd.run(&start, Settings::TRANSLATED), "translated");
    expected.assert_same(&Model::Amd.run(&start, small_budget), "small budget");
    let native = run_natively(&start);
    assert_same_result(&expected, &native, "native");

    reached.add(
        "code modified",
        expected.memory.bytes(origin, code.len()) != code,
    );
    reached.add(
        "page boundary crossed",
        (origin + 1..origin + code.len() as u64).contains(&BOUNDARY),
    );
    // The vCPU does not count native instructions.
    reached.add("native execution", native.cpu.ticks < expected.cpu.ticks);
    compare_rewritten(data, start, &slots, small_budget, reached)
}

/// Replaces slots at given instruction counts, which native execution does not have.
fn compare_rewritten(
    data: &[u8],
    mut start: Start,
    slots: &[u64],
    small_budget: Settings,
    reached: &mut Reached,
) -> Result<()> {
    let writers = [Writer::Dma, Writer::UnreportedDma, Writer::SecondVcpu];
    // The vCPU may stand inside the slot, and then run any bytes.
    start.ticks = 2000;
    start.rewrites = Rewrite::list(data, &writers, |u| Ok((*u.choose(slots)?, slot(u)?)))?;
    if !start.rewrites.is_empty() {
        let expected = Model::Amd.run(&start, Settings::INTERPRETED);
        for settings in [Settings::TRANSLATED, small_budget] {
            assert_same_result(&expected, &Model::Amd.run(&start, settings), "rewritten");
        }
        Rewrite::count(&start.rewrites, expected.cpu.ticks, reached);
    }
    Ok(())
}

/// Ignores the page tables, where native execution and speculative walks set other accessed bits.
fn assert_same_result(expected: &Outcome, found: &Outcome, run: &str) {
    assert_eq!(
        found.cpu.state.registers, expected.cpu.state.registers,
        "{run}"
    );
    let length = usize::try_from(PAGE_TABLES).expect("small");
    assert!(
        found.memory.bytes(0, length) == expected.memory.bytes(0, length),
        "{run}: memory differs"
    );
}

fn slot(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    Ok([**u.choose(&SLOTS)?, u.arbitrary()?].concat())
}

/// A guest with the segments of a Linux process, which native execution needs. SYSCALL halts it.
fn user_program(origin: u64, iterations: u64) -> Start {
    let mut start = Guest::new(Model::Amd, Mode::Long, 3).start;
    start.ticks = 100_000;
    start.memory.set_bytes(HALT, b"\xf4");
    let state = &mut start.state;
    for segment in [0, 3, 4, 5] {
        state.segments[segment] = Segment::default();
    }
    state.gdtr.limit = 0x3f;
    state[Msr::Star] = 8 << 32;
    state[Msr::Lstar] = HALT;
    (state.registers.rip, state.registers.rflags) = (BASE + origin, 0x202);
    (state.registers.gpr[4], state.registers.gpr[15]) = (BASE + 0x8000, iterations);
    start
}

/// The code, and the addresses of its slots.
fn program(u: &mut Unstructured<'_>, origin: u64) -> Result<(Vec<u8>, Vec<u64>)> {
    let (mut cells, mut end) = (Vec::new(), origin);
    for _ in 0..u.int_in_range(1..=10_u8)? {
        let action = *u.choose(&ACTIONS)?;
        cells.push((end, action));
        // The slot, and two MOVs of 5 bytes.
        end += 18 + action.len() as u64;
    }
    let mut code = Vec::new();
    let add_displacement = |code: &mut Vec<u8>, target: u64| {
        code.extend(low_bytes::<4>(
            target.wrapping_sub(origin + code.len() as u64 + 4),
        ));
    };
    for (_, action) in &cells {
        code.extend(slot(u)?);
        // mov esi, slot; mov edi, slot
        for opcode in [0xbe, 0xbf] {
            code.push(opcode);
            code.extend(low_bytes::<4>(
                u.choose(&[BASE, ALIAS])? + u.choose(&cells)?.0,
            ));
        }
        let relative = action.strip_suffix(&[0; 4]);
        code.extend(relative.unwrap_or(action));
        if relative.is_some() {
            add_displacement(&mut code, u.choose(&cells)?.0 + 4);
        }
    }
    code.extend(b"\x49\x83\xef\x01\x0f\x85"); // sub r15, 1; jnz origin
    add_displacement(&mut code, origin);
    code.extend(b"\x0f\x05"); // syscall
    Ok((code, cells.iter().map(|cell| cell.0).collect()))
}

fn run_natively(start: &Start) -> Outcome {
    NATIVE.with_borrow_mut(|(vcpu, programs)| {
        let outcome = vcpu.run(start, Settings::TRANSLATED, &mut |cpu, devices, budget| {
            programs.resume(cpu, devices, budget)
        });
        programs.forget_all();
        outcome
    })
}

fn native_vcpu() -> (Vcpu, NativePrograms) {
    let memory = guest_boot::kernel::allocate_shared_ram(RAM_BYTES as u64).expect("shared memory");
    let programs = NativePrograms::over(&memory, false, 0, false).expect("a stub process");
    (Vcpu::new(Model::Amd, memory), programs)
}
