//! Limits of the container that this process runs in.

use std::fs;
use std::io;
use std::path::Path;
use std::thread::{Builder, JoinHandle};

use rustix::process::{Resource, getrlimit};

/// Bytes of memory that this process's control group may use, if there is a limit.
#[must_use]
pub fn memory() -> Option<u64> {
    let groups = fs::read_to_string(GROUPS).ok()?;
    let files = ["memory.max", "memory.limit_in_bytes"];
    lowest_cgroup_limit(Path::new(ROOT), &groups, "memory", &files)
}

/// The host's total memory in bytes, from `/proc/meminfo`.
#[must_use]
pub fn host_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Describes the tightest limit on processes and threads, the usual cause of spawn failures.
#[must_use]
pub fn processes() -> Option<String> {
    let groups = fs::read_to_string(GROUPS).unwrap_or_default();
    let group = lowest_cgroup_limit(Path::new(ROOT), &groups, "pids", &["pids.max"]);
    let user = getrlimit(Resource::Nproc).current;
    let limits = [(group, "the container's pids.max"), (user, "ulimit -u")];
    let limits = limits
        .into_iter()
        .filter_map(|(limit, name)| Some((limit?, name)));
    let (limit, name) = limits.min()?;
    Some(format!("{name} allows {limit} processes and threads"))
}

/// Adds the process limit to an error message, if that limit may have caused the error.
#[must_use]
pub fn explained(error: io::Error) -> io::Error {
    match processes() {
        Some(limit) if error.kind() == io::ErrorKind::WouldBlock => {
            io::Error::new(error.kind(), format!("{error}: {limit}"))
        }
        _ => error,
    }
}

/// Starts a thread.
///
/// # Errors
///
/// If spawning fails. The error names the process limit if that is the likely cause.
pub fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    Builder::new().spawn(work).map_err(explained)
}

/// A controller's lowest limit in the process's cgroups (v1 or v2) and their ancestors. In a
/// container, only some levels may be visible.
fn lowest_cgroup_limit(root: &Path, groups: &str, controller: &str, files: &[&str]) -> Option<u64> {
    let groups = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let applies = controllers.is_empty() || controllers.split(',').any(|c| c == controller);
        applies.then(|| (root.join(controllers), group.trim_start_matches('/')))
    });
    let dirs = groups.flat_map(|(top, group)| {
        let groups = Path::new(group).ancestors();
        groups.map(move |group| top.join(group))
    });
    let files = dirs.flat_map(|dir| files.iter().map(move |file| dir.join(file)));
    let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    limits.filter(|limit| *limit < UNLIMITED).min()
}

const GROUPS: &str = "/proc/self/cgroup";
const ROOT: &str = "/sys/fs/cgroup";
/// cgroup v1 represents "no limit" as a huge number.
const UNLIMITED: u64 = 1 << 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_ancestor_cgroup_limit_applies() {
        let root = tempfile::tempdir().unwrap();
        let limits = [
            ("pod/memory.max", "2147483648\n"),
            ("pod/job/memory.max", "max\n"),
            ("other/memory.max", "1\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/old/memory.limit_in_bytes", "4096\n"),
        ];
        for (file, limit) in limits {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        let files = ["memory.max", "memory.limit_in_bytes"];
        let of = |groups| lowest_cgroup_limit(root.path(), groups, "memory", &files);
        assert_eq!(of("0::/pod/job\n"), Some(2 << 30));
        assert_eq!(of("3:pids:/other\n2:memory:/old/gone\n"), Some(4096));
        assert_eq!(of("2:memory:/\n0::/\n"), None);
    }
}
