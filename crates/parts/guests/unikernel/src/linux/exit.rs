//! Process exit and `wait4`.

use alloc::sync::Arc;
use core::sync::atomic::{AtomicU8, Ordering};

use linux_raw_sys::general::SIGCHLD;
use syscalls::Errno;

use super::process::{self, Process};
use super::space::AddressSpace;
use super::task::{self, Task};
use super::{Result, alarm, locks, signal, timers};
use crate::exit::{ExitCode, exit};

/// The exit code of the first process, which becomes the exit code of the VM.
static INIT_EXIT_CODE: AtomicU8 = AtomicU8::new(0);

/// Encodes an exit code as a `wait4` status.
pub(super) fn wait_status(code: usize) -> u32 {
    (code as u32 & 0xff) << 8
}

/// Handles `exit`. If `task` is the main thread, records `code` as the process's exit status.
pub(super) fn exit_thread(task: &Task, code: usize) {
    let process = &task.process;
    if task.id == process.id {
        process.status.store(wait_status(code), Ordering::Relaxed);
    }
}

/// Terminates the current process with a wait status. The VM shuts down if no other process
/// remains. The calling thread must not return to the program.
pub(super) fn exit_process(process: &Process, status: u32) {
    // Convert the wait status to the exit code that a shell would report.
    let code = match status & 0x7f {
        0 => (status >> 8) as u8,
        signal => 128 + signal as u8,
    };
    if process.id == task::INIT_PID {
        INIT_EXIT_CODE.store(code, Ordering::Relaxed);
    }
    let is_last = process.unregister();
    alarm::cancel_all(process.id);
    timers::remove_all(process.id);
    locks::release_for_process(process.id);
    if is_last {
        exit(ExitCode::from(INIT_EXIT_CODE.load(Ordering::Relaxed)));
    }
    task::kill_threads(process.id, None);
    process.replace_address_space(AddressSpace::placeholder());
    // Close all files, which may wake threads that are blocked on them.
    process.files.close_all();
    if let Some(parent) = process::find(process.parent) {
        if !parent.actions.get(SIGCHLD).auto_reaps() {
            let info = [process.id, status];
            parent.zombies.with(|zombies| zombies.push(info));
        }
        parent.wait_queue.wake_all();
        signal::send_to_process(parent.id, SIGCHLD);
    }
}

/// Waits for the child with PID `which` to exit, or for any child if `which` is less than 1.
pub(super) fn wait4(
    task: &Arc<Task>,
    which: usize,
    status: usize,
    options: usize,
    usage: usize,
) -> Result {
    const WNOHANG: usize = 1;
    let which = (which as u32).cast_signed();
    let process = &task.process;
    let is_match = |id: u32| which < 1 || id == which.cast_unsigned();
    loop {
        let zombie = process.zombies.with(|zombies| {
            let index = zombies.iter().position(|[child, _]| is_match(*child))?;
            Some(zombies.remove(index))
        });
        if let Some([child, child_status]) = zombie {
            process.write_unless_null(status, child_status)?;
            process.write_unless_null(usage, [0_u64; 18])?;
            return Ok(child as usize);
        }
        let is_child = |other: &Process| other.parent == process.id && is_match(other.id);
        if process::find_by(is_child).is_none() {
            return Err(Errno::ECHILD);
        }
        if options & WNOHANG != 0 {
            return Ok(0);
        }
        process.wait_queue.add(&crate::thread::waker());
        task.wait(None)?;
    }
}
