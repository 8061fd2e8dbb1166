//! Rations swap space, so that private shares can exceed the memory, but programs cannot.
//!
//! The changes of private shares are in a tmpfs, whose pages Linux swaps together with those of
//! programs. There is therefore no swap space until the changes crowd the machine or a cgroup. From
//! then on, each of those may swap only as many bytes as it holds in changes, which leaves its
//! programs the memory that they have with a coherent share.

use core::ffi::CStr;

use crate::linux::*;

const PAGE_SIZE: usize = 4096;
/// Changes below this fraction of a limit get no swap space, whose tables would take as much.
const NEGLIGIBLE_FRACTION: u64 = 32;
/// No program fills memory faster, so the next check comes before the available memory is gone.
const BYTES_PER_MS_MAX: u64 = 8 << 20;
const INTERVAL_MIN_MS: i64 = 10;
/// A cgroup's limit can be a few megabytes.
const CGROUP_INTERVAL_MS: i64 = 2;
const CGROUP_DEPTH_MAX: u32 = 64;
/// The time in which a killed program frees its memory.
const KILL_PAUSE_MS: i64 = 1000;

/// Watches the tmpfs at `changes` from a new process, and swaps to `device` when that is needed.
pub fn main(device: &CStr, changes: &CStr) -> Result<()> {
    let disk = syscall!(OPENAT, AT_FDCWD, device, O_RDWR)?;
    let mut watcher = Watcher {
        disk,
        disk_bytes: syscall!(LSEEK, disk, 0, SEEK_END)? as u64,
        claim: Some(syscall!(OPENAT, AT_FDCWD, device, O_EXCL)?),
        changes: syscall!(OPENAT, AT_FDCWD, changes, O_DIRECTORY)?,
        cgroups: syscall!(OPENAT, AT_FDCWD, c"/sys/fs/cgroup", O_DIRECTORY).ok(),
        changed_bytes: 0,
    };
    spawn(|| watcher.run()).map(drop)
}

struct Watcher {
    disk: Fd,
    disk_bytes: u64,
    /// Keeps programs from formatting the disk, until it is swap space.
    claim: Option<Fd>,
    changes: Fd,
    cgroups: Option<Fd>,
    /// The size of the changes at the last check.
    changed_bytes: u64,
}

impl Watcher {
    fn run(&mut self) -> Result<()> {
        protect();
        let _ = syscall!(SETSID);
        let _ = syscall!(MLOCKALL, MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT);
        let _ = syscall!(SCHED_SETSCHEDULER, 0, SCHED_FIFO, &1_i32);
        let new_cgroups = syscall!(INOTIFY_INIT1, O_NONBLOCK).unwrap_or(-1);
        let _ = syscall!(INOTIFY_ADD_WATCH, new_cgroups, c"/sys/fs/cgroup", IN_CREATE);
        loop {
            // A check fails if the memory is exhausted, and the next one makes up for it.
            let interval_ms = self.check().unwrap_or(INTERVAL_MIN_MS);
            if syscall!(POLL, &mut [new_cgroups as i32, POLLIN], 1, interval_ms) == Ok(1) {
                let _ = syscall!(READ, new_cgroups, &mut [0_u8; PAGE_SIZE], PAGE_SIZE as i64);
            }
        }
    }

    /// Returns the milliseconds until the next check.
    fn check(&mut self) -> Result<i64> {
        let changed = used_bytes(self.changes)?;
        let growth = changed.saturating_sub(self.changed_bytes);
        self.changed_bytes = changed;
        let memory = Memory::read()?;
        // The header takes one page. The command may have called `swapoff`.
        let has_swap = memory.swap_total + PAGE_SIZE as u64 >= self.disk_bytes;
        let cgroups = self.cgroups.filter(|&root| has_subdirectories(root));

        let mut is_crowded = is_considerable(changed, memory.total);
        is_crowded &= changed > memory.available / 2;
        // Killing programs frees no files of `/tmp`, and the write-back needs some memory.
        is_crowded |= memory.shared > memory.total / 2 && memory.available < memory.total / 8;
        if let Some(root) = cgroups.filter(|_| has_swap || growth > 0) {
            for_each_limited_cgroup(root, 0, &mut |cgroup| {
                is_crowded |= is_considerable(cgroup.shared.min(changed), cgroup.limit);
                if has_swap {
                    cgroup.ration(changed, growth);
                }
            });
        }
        if is_crowded && !has_swap {
            self.start_swapping()?;
            // The cgroups need their rations now.
            return Ok(0);
        }
        if has_swap && self.programs_exceed(&memory) {
            write(AT_FDCWD, c"/proc/sysrq-trigger", b"f")?;
            return Ok(KILL_PAUSE_MS);
        }
        Ok(match cgroups {
            Some(_) => CGROUP_INTERVAL_MS,
            None => INTERVAL_MIN_MS.max((memory.available / BYTES_PER_MS_MAX) as i64),
        })
    }

    /// Whether the swapped pages would not fit even if the changes took no memory.
    fn programs_exceed(&self, memory: &Memory) -> bool {
        let swap_of_the_command = memory.swap_total.saturating_sub(self.disk_bytes);
        let swap_tables = memory.total / NEGLIGIBLE_FRACTION;
        let room = memory.available + swap_of_the_command + swap_tables;
        memory.swapped > self.changed_bytes + room
    }

    fn start_swapping(&mut self) -> Result<()> {
        let last_page = self.disk_bytes / PAGE_SIZE as u64 - 1;
        let last_page = u32::try_from(last_page).unwrap_or(u32::MAX);
        // `union swap_header`, in version 1.
        let mut header = [0_u8; PAGE_SIZE];
        header[1024..1028].copy_from_slice(&1_u32.to_le_bytes());
        header[1028..1032].copy_from_slice(&last_page.to_le_bytes());
        header[PAGE_SIZE - 10..].copy_from_slice(b"SWAPSPACE2");
        syscall!(LSEEK, self.disk, 0)?;
        write_all(self.disk, &header)?;
        if let Some(claim) = self.claim.take() {
            close(claim);
        }
        let path = Text::of(format_args!("/proc/self/fd/{}", self.disk));
        syscall!(SWAPON, path.as_c_str()).map(drop)
    }
}

/// The machine's memory, in bytes.
struct Memory {
    total: u64,
    available: u64,
    /// The files of all tmpfs mounts that are in memory.
    shared: u64,
    swap_total: u64,
    /// What is only in swap space.
    swapped: u64,
}

impl Memory {
    fn read() -> Result<Self> {
        let table = read(AT_FDCWD, format_args!("/proc/meminfo"))?;
        let bytes = |name| field(&table, name).map(|kibibytes| kibibytes << 10);
        let swap_total = bytes("SwapTotal:")?;
        Ok(Self {
            total: bytes("MemTotal:")?,
            available: bytes("MemAvailable:")?,
            shared: bytes("Shmem:")?,
            swap_total,
            swapped: swap_total.saturating_sub(bytes("SwapFree:")? + bytes("SwapCached:")?),
        })
    }
}

/// A cgroup that has a memory limit. Linux charges a tmpfs's pages to the one that wrote them.
struct Cgroup {
    directory: Fd,
    limit: u64,
    /// The bytes of all tmpfs files that it has in memory.
    shared: u64,
}

impl Cgroup {
    fn read(directory: Fd) -> Option<Self> {
        let limits = ["memory.max", "memory.high"].map(|name| number(directory, name));
        let limit = limits.into_iter().flatten().min()?;
        let counters = read(directory, format_args!("memory.stat")).ok()?;
        Some(Self {
            directory,
            limit,
            shared: field(&counters, "shmem ").ok()?,
        })
    }

    /// Limits its swap space to the changes that it can hold. Swapped pages of programs look like
    /// changes, so the ration grows only as the changes do.
    fn ration(&self, changed: u64, growth: u64) {
        let swapped = number(self.directory, "memory.swap.current").unwrap_or(0);
        let old = number(self.directory, "memory.swap.max").unwrap_or(u64::MAX);
        let held = changed.min(self.shared + swapped);
        let new = held.min(old.saturating_add(growth));
        if new != old {
            let text = Text::of(format_args!("{new}"));
            let _ = write(self.directory, c"memory.swap.max", text.as_bytes());
        }
    }
}

fn for_each_limited_cgroup(parent: Fd, depth: u32, visit: &mut dyn FnMut(Cgroup)) {
    let _ = syscall!(LSEEK, parent, 0);
    for_each_entry(parent, |name, kind| {
        if kind == DT_DIR
            && let Ok(directory) = syscall!(OPENAT, parent, &*name, O_DIRECTORY)
        {
            if let Some(cgroup) = Cgroup::read(directory) {
                visit(cgroup);
            }
            if depth < CGROUP_DEPTH_MAX && has_subdirectories(directory) {
                for_each_limited_cgroup(directory, depth + 1, visit);
            }
            close(directory);
        }
    });
}

fn is_considerable(bytes: u64, limit: u64) -> bool {
    bytes > limit / NEGLIGIBLE_FRACTION
}

fn has_subdirectories(directory: Fd) -> bool {
    let mut status = [0_u64; 18];
    let _ = syscall!(FSTAT, directory, &mut status);
    let [_, _, links, ..] = status;
    links > 2
}

fn used_bytes(mount: Fd) -> Result<u64> {
    let mut status = [0_u64; 15];
    syscall!(FSTATFS, mount, &mut status)?;
    let [_, block_size, blocks, free_blocks, ..] = status;
    Ok(blocks.saturating_sub(free_blocks) * block_size)
}

/// The number in the row of `table` that starts with `name`.
fn field(table: &Text, name: &str) -> Result<u64> {
    let mut rows = table.as_str().lines();
    let rest = rows.find_map(|row| row.strip_prefix(name));
    let word = rest.and_then(|rest| rest.split_ascii_whitespace().next());
    word.and_then(|word| word.parse().ok()).ok_or(ENODATA)
}

/// The number in a cgroup's file, or `None` for "max".
fn number(cgroup: Fd, name: &str) -> Option<u64> {
    let text = read(cgroup, format_args!("{name}")).ok()?;
    text.as_str().trim_end().parse().ok()
}
