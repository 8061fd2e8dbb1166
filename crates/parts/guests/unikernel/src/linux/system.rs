//! System information and resource limits: `uname`, `sysinfo`, `prlimit` and others.

use linux_raw_sys::general::{RLIMIT_NOFILE, RLIMIT_STACK, rusage};
use linux_raw_sys::system::{new_utsname, sysinfo as SystemInformation};
use syscalls::Errno;

use super::descriptors::FILES_MAX;
use super::process::Process;
use super::task::Task;
use super::{Result, frames, initial_stack};
use crate::time::Instant;

pub(super) fn uname(process: &Process, to: usize) -> Result {
    let text = |text: &str| {
        let mut field = [0; 65];
        for (to, byte) in field.iter_mut().zip(text.bytes()) {
            *to = byte.cast_signed();
        }
        field
    };
    let names = new_utsname {
        sysname: text("Linux"),
        nodename: text("unikernel"),
        release: text(RELEASE),
        version: text("softmetal unikernel"),
        machine: text("x86_64"),
        domainname: text("(none)"),
    };
    process.write(to, names)?;
    Ok(0)
}

pub(super) fn sysinfo(process: &Process, to: usize) -> Result {
    let mut info = process.read::<SystemInformation>(to)?;
    let free = frames::free_bytes();
    info.uptime = (Instant::now().as_nanos() / 1_000_000_000).cast_signed();
    info.loads = [0; 3];
    info.totalram = frames::total_bytes() as u64;
    info.freeram = free as u64;
    info.sharedram = 0;
    info.bufferram = 0;
    info.totalswap = 0;
    info.freeswap = 0;
    info.procs = 1;
    info.totalhigh = 0;
    info.freehigh = 0;
    info.mem_unit = 1;
    process.write(to, info)?;
    Ok(0)
}

pub(super) fn prlimit(process: &Process, limit: usize, new: usize, old: usize) -> Result {
    let current = match limit as u32 {
        RLIMIT_STACK => [initial_stack::STACK_SIZE as u64, u64::MAX],
        RLIMIT_NOFILE => [FILES_MAX as u64; 2],
        0..16 => [u64::MAX; 2],
        _ => return Err(Errno::EINVAL),
    };
    // Reject a limit above the hard limit. A lower limit is accepted, but not enforced.
    if new != 0 && process.read::<[u64; 2]>(new)?[0] > current[1] {
        return Err(Errno::EPERM);
    }
    process.write_unless_null(old, current)?;
    Ok(0)
}

pub(super) fn getrusage(task: &Task, who: usize, to: usize) -> Result {
    const THREAD: u32 = 1;
    let [thread, process] = task.cpu_times();
    let ns = match who as u32 {
        0 => process,
        THREAD => thread,
        // Report zero for `RUSAGE_CHILDREN`, because the CPU time of children is not tracked.
        u32::MAX => 0,
        _ => return Err(Errno::EINVAL),
    };
    let mut words = [0_u64; size_of::<rusage>() / 8];
    words[0] = ns / 1_000_000_000;
    words[1] = ns % 1_000_000_000 / 1000;
    words[4] = ((frames::total_bytes() - frames::free_bytes()) / 1024) as u64;
    task.process.write(to, words)?;
    Ok(0)
}

/// Reports an affinity mask with only CPU 0.
pub(super) fn sched_getaffinity(process: &Process, size: usize, to: usize) -> Result {
    if size < 8 {
        return Err(Errno::EINVAL);
    }
    process.write(to, 1_u64)?;
    Ok(8)
}

pub(super) fn getcpu(process: &Process, processor: usize, node: usize) -> Result {
    process.write_unless_null(processor, 0_u32)?;
    process.write_unless_null(node, 0_u32)?;
    Ok(0)
}

pub(super) fn prctl(process: &Process, option: usize, argument: usize) -> Result {
    const SET_NAME: usize = 15;
    const GET_NAME: usize = 16;
    const SET_DUMPABLE: usize = 4;
    match option {
        GET_NAME => {
            process.bytes_mut(argument, 16)?.fill(0);
            Ok(0)
        }
        // The thread name and the dumpable flag are accepted but have no effect.
        SET_NAME | SET_DUMPABLE => Ok(0),
        // Linux also returns `EINVAL` for unknown options.
        _ => Err(Errno::EINVAL),
    }
}

/// The kernel release that `uname` reports.
pub(super) const RELEASE: &str = "6.1.0";
