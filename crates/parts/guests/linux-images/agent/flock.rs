//! Forwards `flock` of shared directories and of the host's files in the overlay, which Linux
//! handles without the server.
//!
//! The tracepoint `flock_lock_inode` wakes a real-time process on the caller's CPU, which therefore
//! runs before the call returns. It stops the caller with ptrace, asks the server, and sets the
//! call's result. Unlike a seccomp filter, this is not inherited by the programs under test, and
//! costs their other system calls nothing.
//!
//! The preempted caller could migrate to an idle CPU. So the tracepoint also sends SIGIO to other
//! CPUs' processes, which keep them busy until the caller is stopped.

use crate::linux::*;
use crate::shares::send;
use crate::tracepoint::{self, Ring};

/// `_IO('v', 0xf0)`, with the operation of `flock` as its argument.
const IOCTL_FLOCK: i64 = 0x76f0;
/// A flag in the argument of [`IOCTL_FLOCK`]. It says that the caller's `flock` has already
/// returned, so the server must treat a conflict as a failure.
const LATE: i64 = 1 << 8;
/// The offset that forwards `flock` of a file in the overlay, with the operation in its low bits.
const SEEK_FLOCK: i64 = 0x76f0 << 48;
const RETRY_INTERVAL_MS: i64 = 50;
/// Bounds the wait for another CPU.
const SPINS_MAX: u32 = 10_000_000;
const CPUS_MAX: usize = 256;
/// The maximum number of traced threads per CPU.
const TRACEES_MAX: usize = 256;
const DESCRIPTORS_MAX: Fd = 1024;

/// The mounts whose locks are forwarded.
#[derive(Clone, Copy)]
pub struct Mounts<'a> {
    pub roots: &'a [Fd],
    /// The overlay's device number.
    pub overlay: Option<u32>,
}

/// Starts a watcher process on each CPU.
pub fn watch(mounts: Mounts<'_>) -> Result<()> {
    let id = tracepoint::id()?;
    syscall!(SCHED_SETSCHEDULER, 0, SCHED_FIFO, &99_u32)?;
    let exists = |cpu: &usize| {
        open(
            AT_FDCWD,
            format_args!("/sys/devices/system/cpu/cpu{cpu}"),
            O_RDONLY,
        )
        .map(close)
        .is_ok()
    };
    let events = &mut [None; CPUS_MAX][..=(1..CPUS_MAX).take_while(exists).count()];
    for (cpu, event) in events.iter_mut().enumerate() {
        *event = match tracepoint::open_event(id, cpu, mounts) {
            Err(ENODEV) => None,
            opened => Some(opened?),
        };
    }
    let [reader, writer] = pipe()?;
    for cpu in 0..events.len() {
        spawn(|| watch_cpu(id, cpu, events, writer, mounts))?;
    }
    close(writer);
    let is_ready = |_| syscall!(READ, reader, &mut 0_u8, 1) == Ok(1);
    (0..events.len()).all(is_ready).then_some(()).ok_or(EINVAL)
}

/// Intercepts the `flock` calls on one CPU. This process must sleep only in `poll`, or it would
/// miss a caller, so it leaves requests to the server to child processes.
fn watch_cpu(
    id: u64,
    cpu: usize,
    events: &[Option<Fd>],
    ready: Fd,
    mounts: Mounts<'_>,
) -> Result<()> {
    pin_to_cpu(cpu);
    // Keep this descriptor open for as long as the process lives. The server recognizes it by its
    // flags, and takes its release to mean that this process was killed.
    open(
        mounts.roots[mounts.roots.len() - 1],
        format_args!("."),
        O_APPEND | O_DSYNC | O_NOATIME,
    )?;
    let rings = &mut [None; CPUS_MAX][..events.len()];
    for (ring, event) in rings.iter_mut().zip(events) {
        *ring = event.map(Ring::map).transpose()?;
    }
    let mask = 1_u64 << (SIGIO - 1) | 1 << (SIGCHLD - 1);
    let signals = syscall!(SIGNALFD4, -1, &mask, 8, O_NONBLOCK)?;
    let uevents = syscall!(SOCKET, AF_NETLINK, SOCK_DGRAM, NETLINK_KOBJECT_UEVENT).unwrap_or(-1);
    let _ = syscall!(BIND, uevents, &[AF_NETLINK as u32, 0, 1], 12);
    let online = Text::of(format_args!("online@/devices/system/cpu/cpu{cpu}"));
    let mut tracer = Tracer {
        mounts,
        tracees: [None; TRACEES_MAX],
    };
    syscall!(WRITE, ready, &0_u8, 1)?;
    close(ready);
    loop {
        let mut polled = [signals, uevents].map(|file| [file as i32, POLLIN]);
        let _ = syscall!(POLL, &mut polled, 2, -1);
        let _ = syscall!(READ, signals, &mut [0_u8; 256], 256);
        for _ in 0..SPINS_MAX {
            if let Some(ring) = rings[cpu] {
                ring.drain(|caller| tracer.interrupt_caller(caller));
            }
            if !rings.iter().flatten().any(Ring::has_records) {
                break;
            }
            core::hint::spin_loop();
        }
        tracer.handle_children();
        // A CPU that goes offline loses its perf event, so open a new event when the CPU comes back
        // online. Redirect the new event's output to the existing ring, if there is one.
        if polled[1][1] != POLLIN
            && Text::filled(|buffer| syscall!(READ, uevents, buffer, TEXT_MAX))
                .is_ok_and(|uevent| uevent.as_c_str() == online.as_c_str())
            && let Ok(event) = tracepoint::open_event(id, cpu, mounts)
        {
            pin_to_cpu(cpu);
            if events[cpu]
                .is_none_or(|old| syscall!(IOCTL, event, PERF_EVENT_IOC_SET_OUTPUT, old).is_err())
            {
                rings[cpu] = Some(Ring::map(event)?);
            }
        }
    }
}

/// Moves this process to `cpu`, unless that CPU is offline.
fn pin_to_cpu(cpu: usize) {
    let mut mask = [0_u8; CPUS_MAX / 8];
    mask[cpu / 8] = 1 << (cpu % 8);
    let _ = syscall!(SCHED_SETAFFINITY, 0, mask.len() as i64, &mask);
}

struct Tracer<'a> {
    mounts: Mounts<'a>,
    tracees: [Option<Tracee>; TRACEES_MAX],
}

#[derive(Clone, Copy)]
struct Tracee {
    caller: Caller,
    /// The ID to wait for: first that of the traced thread, and then that of the child process that
    /// forwards the call. The child's exit code is the call's errno.
    awaited: i64,
    is_blocking: bool,
}

impl Tracer<'_> {
    fn interrupt_caller(&mut self, caller: Caller) {
        if let Some(free) = self.tracees.iter_mut().find(|slot| slot.is_none())
            && syscall!(PTRACE, PTRACE_SEIZE, caller.thread).is_ok()
        {
            let _ = syscall!(PTRACE, PTRACE_INTERRUPT, caller.thread);
            *free = Some(Tracee {
                caller,
                awaited: caller.thread,
                is_blocking: false,
            });
        } else if spawn(|| caller.report_locks_late(self.mounts)).is_err() {
            let _ = caller.report_locks_late(self.mounts);
        }
    }

    fn handle_children(&mut self) {
        let mut status = 0_i32;
        while let Ok(pid @ 1..) = syscall!(WAIT4, -1, &mut status, WNOHANG | WALL) {
            if let Some(slot) = self
                .tracees
                .iter_mut()
                .find(|slot| slot.is_some_and(|tracee| tracee.awaited == pid))
            {
                *slot =
                    slot.and_then(|tracee| tracee.handle_wait_status(status.into(), self.mounts));
            }
        }
    }
}

impl Tracee {
    /// Handles the wait status of `awaited`. Returns `None` once the traced thread has been resumed
    /// or has died, and so needs no more tracking.
    fn handle_wait_status(mut self, status: i64, mounts: Mounts<'_>) -> Option<Self> {
        let (caller, code) = (self.caller, status >> 8);
        if self.awaited != caller.thread {
            // After ERESTARTSYS, Linux handles pending signals and repeats the call.
            caller.resume(if code == EAGAIN && self.is_blocking {
                ERESTARTSYS
            } else {
                code
            });
            return None;
        }
        let mut registers = [0_i64; 27];
        syscall!(PTRACE, PTRACE_GETREGS, caller.thread, 0, &mut registers).ok()?;
        // Any other stop is for a signal, whose number is `code`.
        let signal = if code >> 8 == PTRACE_EVENT_STOP {
            0
        } else {
            code
        };
        let (file, operation) = match [registers[CS], registers[ORIG_RAX], registers[RAX], signal] {
            [USER_CS, FLOCK, 0, 0] => (registers[RDI], registers[RSI] & 0xf),
            [USER32_CS, FLOCK_I386, 0, 0] => (registers[RBX], registers[RCX] & 0xf),
            _ => {
                let _ = caller.report_locks_late(mounts);
                let _ = syscall!(PTRACE, PTRACE_DETACH, caller.thread, 0, signal);
                return None;
            }
        };
        self.is_blocking = operation & LOCK_NB == 0;
        self.awaited = spawn(|| caller.forward_flock(file, operation, mounts))
            .inspect_err(|_| caller.resume(ENOLCK))
            .ok()?;
        Some(self)
    }
}

/// A thread whose `flock` has succeeded in the guest.
#[derive(Clone, Copy)]
pub struct Caller {
    pub process: i64,
    pub thread: i64,
}

impl Caller {
    /// Resumes the thread with `error` as its call's result, unless it has been killed.
    fn resume(&self, error: i64) {
        let _ = syscall!(PTRACE, PTRACE_POKEUSER, self.thread, RAX as i64 * 8, -error);
        let _ = syscall!(PTRACE, PTRACE_DETACH, self.thread);
    }

    /// Repeats the call on the host, and undoes it in the guest if that fails.
    fn forward_flock(&self, file: Fd, operation: i64, mounts: Mounts<'_>) -> Result<()> {
        let file = match syscall!(PIDFD_GETFD, syscall!(PIDFD_OPEN, self.process)?, file) {
            // Linux before 5.6 lacks `pidfd_getfd`, so report that locks cannot be forwarded.
            Err(ENOSYS) => return send(mounts.roots[0], format_args!("no-tracepoint")).map(drop),
            file => file.map_err(|_| ENOLCK)?,
        };
        let result = match directory_device(file) {
            Ok(device) if Some(device) != mounts.overlay => {
                syscall!(IOCTL, file, IOCTL_FLOCK, operation & !LOCK_NB)
            }
            Ok(_) => return send(mounts.roots[0], format_args!("local-lock")).map(drop),
            Err(_) => match syscall!(LSEEK, file, SEEK_FLOCK | operation & !LOCK_NB, SEEK_DATA) {
                Err(ENXIO) => Ok(0),
                result => result,
            },
        };
        if result.is_err() {
            syscall!(FLOCK, file, LOCK_UN)?;
        }
        if result == Err(EAGAIN) && operation & LOCK_NB == 0 {
            sleep(RETRY_INTERVAL_MS);
        }
        result.map(drop)
    }

    /// Reports the lock state of each shared directory that the process has open. This is the
    /// fallback for a caller that could not be stopped before its `flock` returned.
    fn report_locks_late(&self, mounts: Mounts<'_>) -> Result<()> {
        send(mounts.roots[0], format_args!("late"))?;
        let process = syscall!(PIDFD_OPEN, self.process)?;
        for file in
            (0..DESCRIPTORS_MAX).flat_map(|file| duplicate_shared_directory(process, file, mounts))
        {
            let info = read(AT_FDCWD, format_args!("/proc/self/fdinfo/{file}"))?;
            let operation = match info.as_str().lines().find(|line| line.contains("FLOCK")) {
                Some(lock) if lock.contains("WRITE") => LOCK_EX,
                Some(_) => LOCK_SH,
                None => LOCK_UN,
            };
            let _ = syscall!(IOCTL, file, IOCTL_FLOCK, operation | LATE);
            close(file);
        }
        close(process);
        Ok(())
    }
}

/// Duplicates another process's descriptor, if it is a directory in one of the mounts.
fn duplicate_shared_directory(process: Fd, file: Fd, mounts: Mounts<'_>) -> Result<Fd> {
    let file = syscall!(PIDFD_GETFD, process, file)?;
    let device = directory_device(file);
    if mounts
        .roots
        .iter()
        .any(|&root| directory_device(root) == device)
    {
        return Ok(file);
    }
    close(file);
    Err(EINVAL)
}

/// Returns a directory's device number, in the kernel's internal encoding.
pub fn directory_device(file: Fd) -> Result<u32> {
    let (mut statx, flags) = ([0_u32; 64], AT_EMPTY_PATH | AT_STATX_DONT_SYNC);
    syscall!(STATX, file, c"", flags, 0, &mut statx)?;
    let (mode, major, minor) = (statx[7], statx[34], statx[35]);
    (mode & S_IFMT == S_IFDIR)
        .then_some(major << 20 | minor)
        .ok_or(EINVAL)
}
