//! POSIX signals. Pending signals are delivered when a system call returns.

mod frame;

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    SA_NODEFER, SA_RESTART, SIG_BLOCK, SIG_SETMASK, SIG_UNBLOCK, SIGKILL, SIGSTOP,
};
use syscalls::{Errno, Sysno};

use super::Result;
use super::actions::{Action, SIG_DFL};
use super::entry::Registers;
use super::process::{self, Process};
use super::task::{self, Task};
use crate::exit::{ExitCode, exit};
use frame::push;
pub(super) use frame::rt_sigreturn;

pub(super) fn rt_sigaction(process: &Process, signal: usize, new: usize, old: usize) -> Result {
    if !(1..=64).contains(&signal) {
        return Err(Errno::EINVAL);
    }
    let signal = signal as u32;
    let current = process.actions.get(signal);
    let new = match new {
        0 => None,
        _ => Some(process.read::<[usize; 4]>(new)?),
    };
    if old != 0 {
        let blocked = current.blocked as usize;
        let words = [current.handler, current.flags, current.restorer, blocked];
        process.write(old, words)?;
    }
    if let Some([handler, flags, restorer, blocked]) = new {
        if signal == SIGKILL || signal == SIGSTOP {
            return Err(Errno::EINVAL);
        }
        let action = Action {
            handler,
            flags,
            restorer,
            blocked: blocked as u64,
        };
        process.actions.set(signal, action);
    }
    Ok(0)
}

pub(super) fn rt_sigprocmask(task: &Task, how: usize, new: usize, old: usize) -> Result {
    let process = &task.process;
    let current = task.blocked.load(Ordering::Relaxed);
    if new != 0 {
        let signals = process.read::<u64>(new)?;
        let blocked = match how as u32 {
            SIG_BLOCK => current | signals,
            SIG_UNBLOCK => current & !signals,
            SIG_SETMASK => signals,
            _ => return Err(Errno::EINVAL),
        };
        let blocked = blocked & !(signal_bit(SIGKILL) | signal_bit(SIGSTOP));
        task.blocked.store(blocked, Ordering::Relaxed);
    }
    process.write_unless_null(old, current)?;
    Ok(0)
}

pub(super) fn rt_sigpending(task: &Task, to: usize) -> Result {
    let pending = task.pending.load(Ordering::Relaxed);
    task.process.write(to, pending)?;
    Ok(0)
}

pub(super) fn sigaltstack(task: &Task, new: usize, old: usize) -> Result {
    const SS_DISABLE: usize = 2;
    let [address, size] = task
        .signal_stack
        .each_ref()
        .map(|word| word.load(Ordering::Relaxed));
    if old != 0 {
        let flags = if size == 0 { SS_DISABLE } else { 0 };
        task.process.write(old, [address, flags, size])?;
    }
    if new != 0 {
        let [address, flags, size] = task.process.read::<[usize; 3]>(new)?;
        let size = if flags & SS_DISABLE == 0 { size } else { 0 };
        task.signal_stack[0].store(address, Ordering::Relaxed);
        task.signal_stack[1].store(size, Ordering::Relaxed);
    }
    Ok(0)
}

/// Sends a signal to a process.
pub(super) fn kill(task: &Task, number: usize, signal: usize) -> Result {
    let number = (number as u32).cast_signed();
    let own_pid = task.process.id.cast_signed();
    if (-1..=0).contains(&number) || number.abs() == own_pid {
        return send(task, signal);
    }
    let number = number.unsigned_abs();
    if !process::exists(number) {
        return Err(Errno::ESRCH);
    }
    // A zombie has no threads, so the signal is dropped.
    task::first_in_process(number).map_or(Ok(0), |task| send(&task, signal))
}

pub(super) fn tgkill(thread: usize, signal: usize) -> Result {
    let task = task::find(thread as u32).ok_or(Errno::ESRCH)?;
    send(&task, signal)
}

pub(super) fn send(task: &Task, signal: usize) -> Result {
    match signal {
        0 => Ok(0),
        // Discard an ignored signal without waking the thread.
        1..=64 if is_ignored(task, signal as u32) => Ok(0),
        1..=64 => {
            task.pending.fetch_or(1 << (signal - 1), Ordering::Relaxed);
            task.wake();
            Ok(0)
        }
        _ => Err(Errno::EINVAL),
    }
}

/// Sends a signal to any thread of a process.
pub(super) fn send_to_process(process: u32, signal: u32) {
    if let Some(task) = task::first_in_process(process) {
        let _ = send(&task, signal as usize);
    }
}

/// Returns whether the thread ignores `signal` and does not block it.
fn is_ignored(task: &Task, signal: u32) -> bool {
    let is_blocked = task.blocked.load(Ordering::Relaxed) & signal_bit(signal) != 0;
    !is_blocked && task.process.actions.get(signal).ignores(signal)
}

/// Returns whether `call` is restarted when a signal handler with `SA_RESTART` interrupts it. See
/// signal(7) for the list.
pub(super) fn is_restartable(call: Sysno) -> bool {
    use Sysno as S;
    matches!(
        call,
        S::read
            | S::readv
            | S::write
            | S::writev
            | S::ioctl
            | S::open
            | S::openat
            | S::wait4
            | S::accept
            | S::accept4
            | S::connect
            | S::recvfrom
            | S::recvmsg
            | S::sendto
            | S::sendmsg
            | S::sendfile
            | S::flock
            | S::fcntl
            | S::futex
            | S::getrandom
    )
}

/// Waits for a signal.
pub(super) fn pause(task: &Arc<Task>) -> Result {
    while task.wait(None).is_ok() {}
    Err(Errno::EINTR)
}

/// Waits for a signal, with a temporary mask.
pub(super) fn rt_sigsuspend(task: &Arc<Task>, blocked: usize) -> Result {
    if blocked == 0 {
        return Err(Errno::EFAULT);
    }
    with_mask_restarting(task, blocked, || pause(task))
}

/// The value of `saved_mask` when no signal mask is saved. No real mask has this value, because
/// SIGKILL cannot be blocked.
pub(super) const NO_SAVED_MASK: u64 = u64::MAX;

/// Runs `wait` with a temporary signal mask, which is read from the address `mask`. A null address
/// leaves the mask unchanged.
pub(super) fn with_mask(task: &Task, mask: usize, wait: impl FnOnce() -> Result) -> Result {
    if mask == 0 {
        return wait();
    }
    let blockable = !(signal_bit(SIGKILL) | signal_bit(SIGSTOP));
    let mask = task.process.read::<u64>(mask)? & blockable;
    let before = task.blocked.swap(mask, Ordering::Relaxed) & blockable;
    let result = wait();
    if result == Err(Errno::EINTR) {
        // The old mask may block the signal that interrupted the wait. Let `deliver` restore the
        // old mask after it has delivered that signal.
        task.saved_mask.store(before, Ordering::Relaxed);
    } else {
        task.blocked.store(before, Ordering::Relaxed);
    }
    result
}

/// Like [`with_mask`], but restarts `wait` if the mask unblocks a pending signal that is ignored.
/// Linux does so (`ERESTARTNOHAND`) for all such calls except `epoll_pwait`.
pub(super) fn with_mask_restarting(task: &Task, mask: usize, wait: impl Fn() -> Result) -> Result {
    with_mask(task, mask, || {
        // Restart the wait if a pending, ignored signal interrupted it. The interruption happens
        // before the wait sleeps, so the full timeout can be used again.
        match wait() {
            Err(Errno::EINTR) if discard_ignored(task) => wait(),
            result => result,
        }
    })
}

/// Discards the pending signals that are ignored and not blocked. Returns whether there were any.
fn discard_ignored(task: &Task) -> bool {
    let signals = (1..=64).filter(|signal| is_ignored(task, *signal));
    let ignored = signals.fold(0, |set, signal| set | signal_bit(signal));
    task.pending.fetch_and(!ignored, Ordering::Relaxed) & ignored != 0
}

/// Delivers the thread's pending signals. If a signal terminates the process, returns its number.
///
/// `interrupted_call` is the number of the system call that a signal interrupted, if any. The call
/// is restarted unless a handler without `SA_RESTART` runs.
pub(super) fn deliver(
    task: &Task,
    registers: &mut Registers,
    interrupted_call: Option<usize>,
) -> Option<u32> {
    let blocked = task.blocked.load(Ordering::Relaxed);
    let mask_after = match task.saved_mask.load(Ordering::Relaxed) {
        NO_SAVED_MASK => blocked,
        saved => saved,
    };
    task.saved_mask.store(NO_SAVED_MASK, Ordering::Relaxed);
    loop {
        let waiting = task.pending.load(Ordering::Relaxed) & !blocked;
        if waiting == 0 {
            task.blocked.store(mask_after, Ordering::Relaxed);
            restart_syscall(registers, interrupted_call);
            return None;
        }
        let signal = waiting.trailing_zeros() + 1;
        task.pending
            .fetch_and(!signal_bit(signal), Ordering::Relaxed);
        let action = task.process.actions.take_for_delivery(signal);
        match action.handler {
            _ if action.ignores(signal) => {}
            SIG_DFL => {
                if task.process.id == task::INIT_PID {
                    println!("\nunikernel: the program ended by signal {signal}");
                }
                return Some(signal);
            }
            _ => {
                let self_mask = if action.flags as u32 & SA_NODEFER == 0 {
                    signal_bit(signal)
                } else {
                    0
                };
                if action.flags as u32 & SA_RESTART != 0 {
                    restart_syscall(registers, interrupted_call);
                }
                let now_blocked = blocked | action.blocked | self_mask;
                task.blocked.store(now_blocked, Ordering::Relaxed);
                if push(registers, task, &action, signal, mask_after).is_err() {
                    println!("\nunikernel: no room on the stack for signal {signal}");
                    exit(ExitCode::FAULT);
                }
                return None;
            }
        }
    }
}

/// Makes the thread repeat the system call when it resumes.
fn restart_syscall(registers: &mut Registers, call: Option<usize>) {
    /// The length of SYSCALL in bytes.
    const LENGTH: usize = 2;
    if let Some(call) = call {
        registers.rax = call;
        registers.rip -= LENGTH;
    }
}

fn signal_bit(signal: u32) -> u64 {
    1 << (signal - 1)
}
