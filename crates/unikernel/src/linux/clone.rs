//! Starting threads and processes, and what their threads do from the first to the last call.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    CLONE_CHILD_CLEARTID, CLONE_CHILD_SETTID, CLONE_PARENT_SETTID, CLONE_SETTLS, CLONE_THREAD,
    CLONE_VFORK, CLONE_VM,
};
use syscalls::Errno;

use super::entry::{self, Registers};
use super::task::{self, Task};
use super::{Result, exit, futex};
use crate::thread::{Builder, waker};
use crate::{interrupts, scheduler};

/// Runs a thread of the program until it ends.
fn run(task: &Arc<Task>, registers: &Registers) {
    // Only one thread at a time may enter the kernel: programs are not preempted, even if other
    // threads are.
    let interruptible = interrupts::off();
    entry::enter(registers, task);
    interrupts::restore(interruptible);
    if task.is_over.load(Ordering::Relaxed) {
        return;
    }
    task.remove();
    let process = &task.process;
    let clears = task.clears.load(Ordering::Relaxed);
    if clears != 0 && process.write(clears, 0_u32).is_ok() {
        futex::wake((0, clears), 1, !0);
    }
    if task::first_of(process.number).is_none() {
        exit::end(process, process.status.load(Ordering::Relaxed));
    }
}

/// Runs the program's first thread, which is the current one. The program ends when all threads
/// have ended.
pub(super) fn start(task: &Arc<Task>, registers: &Registers) -> ! {
    // The time it took to load the program is not the program's.
    task.arrive();
    run(task, registers);
    // The last thread to end also ends the machine.
    loop {
        scheduler::park();
    }
}

/// Creates a child process that resumes after the same system call.
pub(super) fn fork(task: &Arc<Task>, registers: &Registers) -> Result {
    start_process(task, registers, 0, 0)
}

/// Like `fork`, but the child shares the parent's memory, and the parent blocks until the child
/// calls `execve` or exits.
pub(super) fn vfork(task: &Arc<Task>, registers: &Registers) -> Result {
    start_process(task, registers, CLONE_VM | CLONE_VFORK, 0)
}

fn start_process(
    parent: &Arc<Task>,
    registers: &Registers,
    flags: u32,
    child_place: usize,
) -> Result {
    parent.count_time();
    let number = task::new_number();
    let process = parent.process.fork(number, flags & CLONE_VM != 0)?;
    let task = Task::new(number, Arc::clone(&process));
    let blocked = parent.blocked.load(Ordering::Relaxed);
    task.blocked.store(blocked, Ordering::Relaxed);
    let base = parent.base.load(Ordering::Relaxed);
    task.base.store(base, Ordering::Relaxed);
    if flags & CLONE_CHILD_CLEARTID != 0 {
        task.clears.store(child_place, Ordering::Relaxed);
    }
    let mut registers = *registers;
    registers.rax = 0;
    let task = task.register();
    let started = Builder::new().stack_size(STACK).try_spawn(move || {
        task.begin();
        if flags & CLONE_CHILD_SETTID != 0 {
            // Store the child's thread ID in its memory, for the C library.
            let _ = task.process.write(child_place, number);
        }
        run(&task, &registers);
    });
    if started.is_none() {
        task::end_all(number, None);
        process.remove();
        return Err(Errno::EAGAIN);
    }
    if flags & CLONE_VFORK != 0 {
        while !process.is_apart(&waker()) {
            scheduler::park();
        }
        parent.arrive();
    }
    Ok(number as usize)
}

/// Creates a thread that resumes after the same system call, on its own stack, or another process.
pub(super) fn clone(parent: &Arc<Task>, registers: &Registers) -> Result {
    let &Registers {
        rdi: flags,
        rsi: stack,
        rdx: parent_place,
        r10: child_place,
        r8: base,
        ..
    } = registers;
    let flags = flags as u32;
    let mut registers = *registers;
    if stack != 0 {
        registers.rsp = stack;
    }
    if flags & (CLONE_VM | CLONE_THREAD) != CLONE_VM | CLONE_THREAD {
        return start_process(parent, &registers, flags, child_place);
    }
    registers.rax = 0;
    let number = task::new_number();
    let process = &parent.process;
    let task = Task::new(number, Arc::clone(process));
    let has = |flag| flags & flag != 0;
    let base = match has(CLONE_SETTLS) {
        true => base,
        false => parent.base.load(Ordering::Relaxed),
    };
    task.base.store(base, Ordering::Relaxed);
    let blocked = parent.blocked.load(Ordering::Relaxed);
    task.blocked.store(blocked, Ordering::Relaxed);
    if has(CLONE_PARENT_SETTID) {
        process.write(parent_place, number)?;
    }
    if has(CLONE_CHILD_SETTID) {
        process.write(child_place, number)?;
    }
    if has(CLONE_CHILD_CLEARTID) {
        task.clears.store(child_place, Ordering::Relaxed);
    }
    let task = task.register();
    let started = Arc::clone(&task);
    let run = move || {
        started.begin();
        run(&started, &registers);
    };
    if Builder::new().stack_size(STACK).try_spawn(run).is_none() {
        task.remove();
        return Err(Errno::EAGAIN);
    }
    Ok(number as usize)
}

/// The size of the kernel's stack for each thread.
const STACK: usize = 32 << 10;
