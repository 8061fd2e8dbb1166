//! The stack frame of a signal handler, and the return from it.

use core::sync::atomic::Ordering;

use linux_raw_sys::general::SA_ONSTACK;

use super::super::entry::Registers;
use super::super::task::Task;
use super::{Action, Result};

/// Saves the thread's registers in a `struct rt_sigframe` on its stack, and redirects the thread to
/// the signal handler.
pub(super) fn push(
    registers: &mut Registers,
    task: &Task,
    action: &Action,
    signal: u32,
    blocked: u64,
) -> Result<()> {
    let process = &task.process;
    let [address, size] = task
        .signal_stack
        .each_ref()
        .map(|word| word.load(Ordering::Relaxed));
    let is_on_alt_stack = (address..address + size).contains(&registers.rsp);
    let top = if action.flags as u32 & SA_ONSTACK != 0 && size > 0 && !is_on_alt_stack {
        address + size
    } else {
        registers.rsp - RED_ZONE
    };
    let xmm = (top - size_of::<SavedXmm>()) & !63;
    process
        .bytes_mut(xmm - FRAME_SIZE, FRAME_SIZE + size_of::<SavedXmm>())?
        .fill(0);
    // As after a CALL, the stack pointer is 8 modulo 16.
    let frame = xmm - FRAME_SIZE;
    let context = frame + 8;
    let siginfo = context + UCONTEXT_SIZE;
    process.write(frame, action.restorer)?;
    let r = &*registers;
    // The order is r8 to r15, rdi, rsi, rbp, rbx, rdx, rax, rcx, rsp, rip and flags. SYSCALL has
    // put the flags in r11, and rip in rcx.
    let words = [
        r.r8, r.r9, r.r10, r.flags, r.r12, r.r13, r.r14, r.r15, r.rdi, r.rsi, r.rbp, r.rbx, r.rdx,
        r.rax, r.rip, r.rsp, r.rip, r.flags,
    ];
    process.write(context + MCONTEXT_OFFSET, words)?;
    process.write(context + SIGMASK_OFFSET, blocked)?;
    process.write(siginfo, [signal, 0, 0, 0])?;
    let halves = r.xmm.map(|vector| [vector as u64, (vector >> 64) as u64]);
    process.write(xmm, halves)?;
    registers.rsp = frame;
    registers.rip = action.handler;
    registers.rdi = signal as usize;
    registers.rsi = siginfo;
    registers.rdx = context;
    registers.rax = 0;
    Ok(())
}

/// Restores the registers from before the signal.
pub(in crate::linux) fn rt_sigreturn(task: &Task, registers: &mut Registers) -> Result {
    // The handler's RET popped the restorer's address, so RSP points to the `ucontext`.
    let context = registers.rsp;
    let process = &task.process;
    let words = process.read::<[usize; 18]>(context + MCONTEXT_OFFSET)?;
    let xmm = process.read::<SavedXmm>(context - 8 + FRAME_SIZE)?;
    let blocked = process.read::<u64>(context + SIGMASK_OFFSET)?;
    let [
        r8,
        r9,
        r10,
        _,
        r12,
        r13,
        r14,
        r15,
        rdi,
        rsi,
        rbp,
        rbx,
        rdx,
        rax,
        _,
        rsp,
        rip,
        flags,
    ] = words;
    let xmm = xmm.map(|[low, high]| u128::from(low) | u128::from(high) << 64);
    *registers = Registers {
        xmm,
        r15,
        r14,
        r13,
        r12,
        rbp,
        rbx,
        r9,
        r8,
        r10,
        rdx,
        rsi,
        rdi,
        rax,
        rip,
        flags,
        rsp,
    };
    task.blocked.store(blocked, Ordering::Relaxed);
    Ok(rax)
}

type SavedXmm = [[u64; 2]; 16];
const RED_ZONE: usize = 128;
// The layout of `struct ucontext`. Its flags, link and stack fields are followed by the registers
// and then by the signal mask. A 128-byte `siginfo_t` follows the structure.
const MCONTEXT_OFFSET: usize = 40;
const SIGMASK_OFFSET: usize = 40 + 256;
const UCONTEXT_SIZE: usize = 304;
const FRAME_SIZE: usize = 8 + UCONTEXT_SIZE + 128;
