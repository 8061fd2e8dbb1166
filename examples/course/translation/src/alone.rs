//! Runs a single function, on a processor with nothing but memory.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use machine::x86_dbt::jit::Translation;
use machine::x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Segment, State, Vendor};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use crate::text::{Block, Listing};

/// The example of Adams and Agesen, *A Comparison of Software and Hardware Techniques for x86
/// Virtualization* (2006), 3.1.
const IS_PRIME: &[u8] =
    b"\x89\xf9\xbe\x02\x00\x00\x00\x39\xce\x7d\x0f\x89\xc8\x99\xf7\xfe\x85\xd2\x74\x0c\
    \xff\xc6\x39\xce\x7c\xf1\xb8\x01\x00\x00\x00\xc3\x31\xc0\xc3";

/// The first instruction of the block `prime` of `isPrime`, which returns 1.
const PRIME: &str = "101a: mov eax,1";

/// Address of the code, its return address, and its stack.
pub(crate) const CODE: u64 = 0x1000;
const END: u64 = 0x500;
const STACK: u64 = 0x800;
const TABLES: u64 = 0x10_0000;
const MEMORY: usize = 2 << 20;
const LONGEST: usize = 0xe000;
/// Sufficient for code that is short enough to read.
const INSTRUCTIONS: u64 = 100_000_000;

/// Enough interpreted calls for the translator to trust its branch profile.
const WARM_UP: u32 = 2;

/// The operand size of the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Width {
    #[value(name = "16")]
    Word,
    #[value(name = "32")]
    Double,
    #[value(name = "64")]
    Quad,
}

/// Calls `isPrime` until it is hot, and says what to look for in its translation.
pub(crate) fn is_prime(width: Width, argument: u64) -> Result<Listing> {
    let mut shown = call(IS_PRIME, width, argument, WARM_UP)?;
    shown.summary += "\nthe code after an untaken `jge` or `je` falls through: it follows without \
        a jump";
    let mut rows = shown.blocks.iter().flat_map(|block| &block.rows);
    if !rows.any(|row| row.guest == PRIME) {
        shown.summary += "\n`prime` (0x101a) has never run, so it is not translated";
    }
    Ok(shown)
}

/// Calls `code` with `argument`, and returns the blocks that ran.
pub(crate) fn run(code: &[u8], width: Width, argument: u64) -> Result<Listing> {
    call(code, width, argument, 0)
}

/// Calls `code` after `earlier` calls, from which the translator learns the direction of each
/// branch.
fn call(code: &[u8], width: Width, argument: u64, earlier: u32) -> Result<Listing> {
    ensure!(
        code.len() <= LONGEST,
        "the code is {} bytes long: {LONGEST} fit in",
        code.len()
    );
    let mut cpu = load(code, width, argument)?;
    let start = cpu.state();
    cpu.jit_mut().set_threshold(Some(earlier));
    // A block hides older ones that begin inside it, so they are collected after each call.
    let mut blocks = BTreeMap::new();
    let mut collect = |cpu: &Cpu| {
        let found = (CODE..CODE + code.len() as u64)
            .filter_map(|at| cpu.jit().translation_at(at).filter(|of| of.linear == at));
        blocks.extend(found.map(|block| (block.linear, titled(&block))));
    };
    for _ in 0..earlier {
        cpu.resume(&mut Isolated, INSTRUCTIONS);
        collect(&cpu);
        cpu.set_state(&start);
    }
    let before = cpu.retired();
    let exit = cpu.resume(&mut Isolated, INSTRUCTIONS);
    let result = cpu.registers().gpr[0];
    let how = match exit {
        ExitReason::Halt if cpu.registers().rip == END + 1 => format!("it answered {result:#x}"),
        ExitReason::Deadline => format!("it did not come back within {INSTRUCTIONS} instructions"),
        other => format!("it ended at {:#x}: {other:?}", cpu.registers().rip),
    };
    collect(&cpu);
    ensure!(!blocks.is_empty(), "nothing was translated: {how}");
    Ok(Listing {
        summary: format!("{how}, after {} instructions", cpu.retired() - before),
        blocks: blocks.into_values().collect(),
    })
}

/// Runs a store in a loop: to memory, to a device, and to memory again. Returns its block after
/// each.
pub(crate) fn adaptation() -> Result<Listing> {
    // again: mov [edi], ecx; inc ecx; jmp again
    let mut cpu = load(b"\x89\x0f\x41\xeb\xfb", Width::Double, 0)?;
    let mut blocks = Vec::new();
    for (target, title) in [
        (0x8_0000, "while the store goes to memory"),
        (0x4000_0000, "after it has often reached a device"),
        (0x8_0000, "after it has gone to memory for a while"),
    ] {
        let mut registers = cpu.registers();
        registers.gpr[7] = target;
        cpu.set_registers(&registers);
        // A new translation is made when the loop is entered again.
        for _ in 0..100 {
            cpu.resume(&mut Isolated, 30);
        }
        let block = cpu
            .jit()
            .translation_at(CODE)
            .context("the loop is not translated")?;
        blocks.push(Block::new(title.to_owned(), &block));
    }
    let summary = "a store that traps often is translated again as a call of the interpreter, and \
        back when it stops trapping:\nfrom IDENT to SIMULATE, figure 1 of Adams and Agesen (2006). \
        There the store goes to a traced page table, here to a device";
    let summary = summary.to_owned();
    Ok(Listing { summary, blocks })
}

/// A processor that is about to call `code` with `argument`.
pub(crate) fn load(code: &[u8], width: Width, argument: u64) -> Result<Cpu> {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), MEMORY)])?;
    memory.write_slice(code, GuestAddress(CODE))?;
    memory.write_obj(END, GuestAddress(STACK))?;
    // HLT.
    memory.write_obj(0xf4_u8, GuestAddress(END))?;
    let mut cpu = Cpu::new(
        Cpuid::new(Vendor::Amd, Features::ALL, 0),
        Ram::new(memory.clone())?.with_reported_writes(),
    )?;
    let mut state = cpu.state();
    enter(&mut state, width, &memory)?;
    state.registers.rip = CODE;
    state.registers.gpr[4] = STACK;
    state.registers.gpr[7] = argument;
    cpu.set_state(&state);
    // Translate code already when it runs for the first time.
    cpu.jit_mut().set_threshold(Some(0));
    Ok(cpu)
}

fn titled(block: &Translation) -> Block {
    Block::new(format!("block at {:#x}", block.rip), block)
}

/// Ring 0 in one of the three modes, with all memory mapped to the same addresses, for all rings.
fn enter(state: &mut State, width: Width, memory: &GuestMemoryMmap<()>) -> Result<()> {
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    match width {
        Width::Word => state.segments = [Segment::real(0); 6],
        Width::Double => {
            state.cr0 = 0x11;
            state.segments[1] = Segment::flat(0x08, 0xc008);
        }
        Width::Quad => {
            let tables = [
                (TABLES, TABLES + 0x1007),
                (TABLES + 0x1000, TABLES + 0x2007),
                (TABLES + 0x2000, 0x87),
            ];
            for (at, entry) in tables {
                let written = memory.write_obj(entry, GuestAddress(at));
                written.map_err(|error| anyhow!("page tables: {error}"))?;
            }
            (state.cr0, state.cr3, state.cr4, state.efer) = (0x8001_0033, TABLES, 0x620, 0xd00);
            state.segments[1] = Segment::flat(0x08, 0xa008);
        }
    }
    Ok(())
}
