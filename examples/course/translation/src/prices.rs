//! Measures the translator's cost per event of each kind, with loops that do nothing else.

use std::time::Duration;

use anyhow::{Result, ensure};
use iced_x86::IcedError;
use iced_x86::code_asm::{CodeAssembler, al, dword_ptr, eax, ecx, edx, ptr, rax, rbx, rdi};
use machine::x86_dbt::{Cpu, ExitReason, Isolated};
use rustix::time::{ClockId, clock_gettime};

use crate::alone::{self, CODE, Width};

/// Nanoseconds of CPU time for each event.
pub(crate) struct EventCosts {
    pub(crate) device: f64,
    pub(crate) system_call: f64,
    pub(crate) call_and_return: f64,
    pub(crate) walk: f64,
    /// The cost of translating one guest instruction.
    pub(crate) translation: f64,
}

type Assembled = Result<(), IcedError>;

const DATA: u64 = 0x8_0000;
const LSTAR: u32 = 0xc000_0082;
const EFER: u32 = 0xc000_0080;

impl EventCosts {
    pub(crate) fn measure() -> Result<Self> {
        Ok(Self {
            device: each_turn(|_| Ok(()), |a| a.out(0x80, al))?,
            system_call: each_turn(enable_system_calls, CodeAssembler::syscall)?,
            // The function is the RET after the program's first jump.
            call_and_return: each_turn(|a| skip(a, CodeAssembler::ret), |a| a.call(CODE + 2))?,
            walk: each_turn(
                |_| Ok(()),
                |a| {
                    a.invlpg(ptr(rdi))?;
                    a.mov(eax, dword_ptr(rdi))
                },
            )?,
            translation: translation()?,
        })
    }
}

/// Jumps over `code`, which therefore starts two bytes further on.
fn skip(a: &mut CodeAssembler, code: fn(&mut CodeAssembler) -> Assembled) -> Assembled {
    let mut after = a.create_label();
    a.jmp(after)?;
    code(a)?;
    a.set_label(&mut after)?;
    a.nop()
}

/// Installs a system call handler that returns immediately.
fn enable_system_calls(a: &mut CodeAssembler) -> Assembled {
    skip(a, CodeAssembler::sysretq)?;
    a.xor(edx, edx)?;
    for (register, value) in [(LSTAR, CODE + 2), (EFER, 0xd01)] {
        a.mov(ecx, register)?;
        a.mov(rax, value)?;
        a.wrmsr()?;
    }
    Ok(())
}

/// The time for one iteration of a loop with `body`.
fn each_turn(
    prepare: fn(&mut CodeAssembler) -> Assembled,
    body: fn(&mut CodeAssembler) -> Assembled,
) -> Result<f64> {
    let mut a = CodeAssembler::new(64)?;
    let mut again = a.create_label();
    prepare(&mut a)?;
    a.set_label(&mut again)?;
    body(&mut a)?;
    a.inc(rbx)?;
    a.jmp(again)?;
    let mut cpu = alone::load(&a.assemble(CODE)?, Width::Quad, DATA)?;
    let (exit, time) = timed(&mut cpu, 2_000_000);
    let turns = cpu.registers().gpr[3];
    ensure!(
        exit == ExitReason::Deadline && turns > 0,
        "a measuring loop ended with {exit:?}"
    );
    Ok(time / turns as f64)
}

/// Translates many blocks with a load, a store and a branch, each of which runs once.
fn translation() -> Result<f64> {
    let mut a = CodeAssembler::new(64)?;
    for _ in 0..4_000 {
        let mut next = a.create_label();
        a.mov(eax, dword_ptr(rdi))?;
        a.add(eax, 1)?;
        a.mov(dword_ptr(rdi), eax)?;
        a.jnz(next)?;
        a.set_label(&mut next)?;
    }
    a.hlt()?;
    let mut cpu = alone::load(&a.assemble(CODE)?, Width::Quad, DATA)?;
    let (exit, time) = timed(&mut cpu, 1_000_000);
    let translated = cpu.jit().counters().instructions;
    ensure!(
        exit == ExitReason::Halt && translated > 0,
        "the measuring code ended with {exit:?}"
    );
    Ok(time / translated as f64)
}

fn timed(cpu: &mut Cpu, instructions: u64) -> (ExitReason, f64) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let began = now();
    let exit = cpu.resume(&mut Isolated, instructions);
    (exit, (now() - began).as_secs_f64() * 1e9)
}
