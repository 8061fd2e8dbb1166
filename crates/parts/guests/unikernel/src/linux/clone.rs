//! Thread and process creation: `clone`, `fork` and `vfork`.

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
    // Disable interrupts, because only one of a program's threads may be in the kernel at a time.
    // These threads are therefore not preempted, even with the `preemptive` feature.
    let interruptible = interrupts::disable();
    entry::enter(registers, task);
    interrupts::restore(interruptible);
    if task.is_killed.load(Ordering::Relaxed) {
        return;
    }
    task.unregister();
    let process = &task.process;
    let clear_child_tid = task.clear_child_tid.load(Ordering::Relaxed);
    // `pthread_join` waits on this futex for the thread ID to be cleared.
    if clear_child_tid != 0 && process.write(clear_child_tid, 0_u32).is_ok() {
        futex::wake((0, clear_child_tid), 1, !0);
    }
    if task::first_in_process(process.id).is_none() {
        exit::exit_process(process, process.status.load(Ordering::Relaxed));
    }
}

/// Runs the program's main thread on the calling thread. The program ends when all its threads have
/// ended.
pub(super) fn start(task: &Arc<Task>, registers: &Registers) -> ! {
    // Restart CPU time accounting, to exclude the time spent loading the program.
    task.resume();
    run(task, registers);
    // Park this thread forever. The VM shuts down when the program's last thread exits.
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
    child_tid_address: usize,
) -> Result {
    parent.account_cpu_time();
    let id = task::allocate_id();
    let process = parent.process.fork(id, flags & CLONE_VM != 0)?;
    let task = Task::new(id, Arc::clone(&process));
    let blocked = parent.blocked.load(Ordering::Relaxed);
    task.blocked.store(blocked, Ordering::Relaxed);
    let fs_base = parent.fs_base.load(Ordering::Relaxed);
    task.fs_base.store(fs_base, Ordering::Relaxed);
    if flags & CLONE_CHILD_CLEARTID != 0 {
        task.clear_child_tid
            .store(child_tid_address, Ordering::Relaxed);
    }
    let mut registers = *registers;
    registers.rax = 0;
    let task = task.register();
    let started = Builder::new().stack_size(STACK_SIZE).try_spawn(move || {
        task.attach_to_current_thread();
        if flags & CLONE_CHILD_SETTID != 0 {
            // Store the child's thread ID in its memory, for the C library.
            let _ = task.process.write(child_tid_address, id);
        }
        run(&task, &registers);
    });
    if started.is_none() {
        task::kill_threads(id, None);
        process.unregister();
        return Err(Errno::EAGAIN);
    }
    // For `vfork`, block the parent until the child calls `execve` or exits, because the child may
    // be using the parent's stack.
    if flags & CLONE_VFORK != 0 {
        while !process.is_vfork_done(&waker()) {
            scheduler::park();
        }
        parent.resume();
    }
    Ok(id as usize)
}

/// Implements `clone`, which creates a thread or a process depending on the flags. The child
/// resumes after the same system call, on the given stack.
pub(super) fn clone(parent: &Arc<Task>, registers: &Registers) -> Result {
    let &Registers {
        rdi: flags,
        rsi: stack,
        rdx: parent_tid_address,
        r10: child_tid_address,
        r8: fs_base,
        ..
    } = registers;
    let flags = flags as u32;
    let mut registers = *registers;
    if stack != 0 {
        registers.rsp = stack;
    }
    if flags & (CLONE_VM | CLONE_THREAD) != CLONE_VM | CLONE_THREAD {
        return start_process(parent, &registers, flags, child_tid_address);
    }
    registers.rax = 0;
    let id = task::allocate_id();
    let process = &parent.process;
    let task = Task::new(id, Arc::clone(process));
    let has = |flag| flags & flag != 0;
    let fs_base = match has(CLONE_SETTLS) {
        true => fs_base,
        false => parent.fs_base.load(Ordering::Relaxed),
    };
    task.fs_base.store(fs_base, Ordering::Relaxed);
    let blocked = parent.blocked.load(Ordering::Relaxed);
    task.blocked.store(blocked, Ordering::Relaxed);
    if has(CLONE_PARENT_SETTID) {
        process.write(parent_tid_address, id)?;
    }
    if has(CLONE_CHILD_SETTID) {
        process.write(child_tid_address, id)?;
    }
    if has(CLONE_CHILD_CLEARTID) {
        task.clear_child_tid
            .store(child_tid_address, Ordering::Relaxed);
    }
    let task = task.register();
    let started = Arc::clone(&task);
    let run = move || {
        started.attach_to_current_thread();
        run(&started, &registers);
    };
    if Builder::new()
        .stack_size(STACK_SIZE)
        .try_spawn(run)
        .is_none()
    {
        task.unregister();
        return Err(Errno::EAGAIN);
    }
    Ok(id as usize)
}

/// The size of the kernel's stack for each thread.
const STACK_SIZE: usize = 32 << 10;
