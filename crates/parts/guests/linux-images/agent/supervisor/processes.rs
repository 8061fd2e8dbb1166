//! Finds the command's processes in `/proc`.

use core::fmt::Arguments;

use crate::linux::*;

/// The directory offset of a process's entry in `/proc` is at least its PID plus this value.
const FIRST_PROCESS_ENTRY: i64 = 256;
const PF_KTHREAD: i64 = 0x20_0000;
/// The unit of a process's start time.
const TICK_MS: i64 = 10;

/// The command's first process.
#[derive(Clone, Copy, Default)]
pub struct Leader {
    /// The process ID, or zero in the leader itself.
    pub pid: i64,
    /// The process group in which it starts.
    pub group: i64,
    start_tick: i64,
}

impl Leader {
    pub fn fork(has_own_group: bool) -> Result<Self> {
        let group = if has_own_group {
            create_group()
        } else {
            syscall!(GETPGRP)
        }?;
        let start_tick = now_ms() / TICK_MS;
        let pid = syscall!(FORK)?;
        // Both processes do this, because either may run first.
        let _ = syscall!(SETPGID, pid, group);
        Ok(Self {
            pid,
            group,
            start_tick,
        })
    }
}

/// Creates a process group that lasts until the next `wait`. The command must not lead its group,
/// because its `setsid` would then fail.
fn create_group() -> Result<i64> {
    let pid = spawn(|| Ok(()))?;
    syscall!(SETPGID, pid, pid).map(|_| pid)
}

/// Calls `visit` with the ID and group of each live process started since `leader`.
pub fn for_each(leader: Leader, mut visit: impl FnMut(i64, i64)) {
    // Check the PIDs below the leader's too, because they are reused after a wraparound or a write
    // to `ns_last_pid`. Most belong to kernel threads, which `getpgid` detects much faster than a
    // read of `/proc`. The `tgkill` call skips threads other than a process's main thread.
    let own = syscall!(GETPID).unwrap_or(0);
    for pid in (2..leader.pid).filter(|&pid| pid != own && pid != leader.group) {
        if let Ok(group @ 1..) = syscall!(GETPGID, pid)
            && syscall!(TGKILL, pid, pid, 0).is_ok()
            // Exclude other groups' processes from the clock tick in which the leader started,
            // because the setup may have started a daemon in that tick.
            && group_if_live(pid, leader.start_tick + i64::from(group != leader.group)).is_some()
        {
            visit(pid, group);
        }
    }
    let offset = FIRST_PROCESS_ENTRY + leader.pid;
    for_each_number(format_args!("/proc"), offset, |pid| {
        if let Some(group) = (pid >= leader.pid).then(|| group_if_live(pid, 0)).flatten() {
            visit(pid, group);
        }
    });
}

/// Sends the signal to every process of the command. Returns `false` if none is left.
pub fn signal_all(leader: Leader, signal: i64) -> bool {
    let mut is_any_left = false;
    for_each(leader, |pid, _| {
        is_any_left |= syscall!(KILL, pid, signal).is_ok();
    });
    is_any_left
}

/// Returns the process group of `pid` if the process is alive and started at or after `since_tick`.
/// Kernel threads and the share agent are excluded.
fn group_if_live(pid: i64, since_tick: i64) -> Option<i64> {
    let stat = read(AT_FDCWD, format_args!("/proc/{pid}/stat")).ok()?;
    let mut parts = stat.as_bytes().rsplitn(2, |&byte| byte == b')');
    let (fields, name) = (str::from_utf8(parts.next()?).ok()?, parts.next()?);
    // Numbered as in proc_pid_stat(5).
    let field = |number: usize| fields.split(' ').nth(number - 2)?.parse::<i64>().ok();
    let (group, flags, threads) = (field(5)?, field(9)?, field(20)?);
    let is_dead = fields.starts_with(" Z") && threads <= 1;
    let is_system = flags & PF_KTHREAD != 0 || name.ends_with(b"(share-agent");
    (!is_dead && !is_system && field(22)? >= since_tick).then_some(group)
}

/// Finds an output filter, as in `exec > >(tee log)`, that has outlived the command: a process
/// whose stdin is a pipe without writers, other than the command's own `input`.
pub fn find_filter(leader: Leader, input: Fd) -> Option<i64> {
    let mut filter = None;
    for_each(leader, |pid, _| {
        if filter.is_none()
            && let Some(pipe) = pipe_id(format_args!("/proc/{pid}/fd/0"))
            && Some(pipe) != pipe_id(format_args!("/proc/self/fd/{input}"))
            && !has_writer(leader, pipe)
        {
            filter = Some(pid);
        }
    });
    filter
}

fn has_writer(leader: Leader, pipe: FileId) -> bool {
    let mut is_found = false;
    for_each(leader, |pid, _| {
        for_each_number(format_args!("/proc/{pid}/fd"), 0, |file| {
            is_found |= pipe_id(format_args!("/proc/{pid}/fd/{file}")) == Some(pipe)
                && file_mode_and_id(format_args!("/proc/{pid}/fd/{file}"), AT_SYMLINK_NOFOLLOW)
                    .is_some_and(|(mode, _)| mode & S_IWUSR != 0);
        });
    });
    is_found
}

/// The inode and device numbers.
type FileId = [u32; 4];

fn pipe_id(path: Arguments<'_>) -> Option<FileId> {
    file_mode_and_id(path, 0).and_then(|(mode, id)| (mode & S_IFMT == S_IFIFO).then_some(id))
}

fn file_mode_and_id(path: Arguments<'_>, flags: i64) -> Option<(u32, FileId)> {
    let (path, mut stat) = (Text::of(path), [0_u32; 36]);
    // The file may be on a network or FUSE file system whose server no longer answers.
    let flags = flags | AT_STATX_DONT_SYNC;
    syscall!(NEWFSTATAT, AT_FDCWD, path.as_c_str(), &mut stat, flags).ok()?;
    Some((stat[6], *stat.first_chunk()?))
}

fn for_each_number(directory: Arguments<'_>, offset: i64, mut visit: impl FnMut(i64)) {
    if let Ok(directory) = open(AT_FDCWD, directory, O_RDONLY) {
        let _ = syscall!(LSEEK, directory, offset);
        for_each_name(directory, |name| {
            if let Ok(Ok(number)) = str::from_utf8(name).map(str::parse) {
                visit(number);
            }
        });
        close(directory);
    }
}
