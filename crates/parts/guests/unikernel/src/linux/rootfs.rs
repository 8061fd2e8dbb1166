//! Populates `/dev`, `/etc`, `/proc` and `/sys` with the files that programs expect.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use super::contents::FileContents;
use super::tree::{self, Device, Kind, Node};
use super::{Result, frames, system};

/// Adds device nodes and system information files. A file that the initramfs already provides is
/// kept.
pub(super) fn populate(program: &[u8]) -> Result {
    for (path, device) in [
        ("/dev/null", Device::Null),
        ("/dev/zero", Device::Zero),
        ("/dev/full", Device::Full),
        ("/dev/random", Device::Random),
        ("/dev/urandom", Device::Random),
        ("/dev/console", Device::Console),
        ("/dev/tty", Device::Console),
        ("/dev/stdout", Device::Console),
        ("/dev/stderr", Device::Console),
    ] {
        add_if_missing(path, Kind::Device(device))?;
    }
    let total = frames::total_bytes() / 1024;
    let free = frames::free_bytes() / 1024;
    let memory = format!(
        "MemTotal: {total:>14} kB\nMemFree: {free:>15} kB\nMemAvailable: {free:>10} kB\nSwapTotal: {:>13} kB\nSwapFree: {:>14} kB\n",
        0, 0
    );
    for (path, text) in [
        ("/etc/passwd", USERS.into()),
        ("/etc/group", GROUPS.into()),
        ("/etc/hosts", "127.0.0.1 localhost\n".into()),
        ("/proc/meminfo", memory),
        ("/proc/cpuinfo", "processor\t: 0\n\n".into()),
        (
            "/proc/stat",
            "cpu  0 0 0 0 0 0 0 0 0 0\ncpu0 0 0 0 0 0 0 0 0 0 0\n".into(),
        ),
        (
            "/proc/version",
            format!("Linux version {}\n", system::RELEASE),
        ),
        ("/proc/filesystems", "nodev\ttmpfs\n".into()),
        ("/proc/mounts", "tmpfs / tmpfs rw 0 0\n".into()),
        ("/proc/self/maps", String::new()),
        ("/proc/self/smaps", String::new()),
        (
            "/proc/sys/kernel/osrelease",
            format!("{}\n", system::RELEASE),
        ),
        ("/proc/sys/net/core/somaxconn", "128\n".into()),
        ("/proc/sys/vm/overcommit_memory", "1\n".into()),
        ("/sys/devices/system/cpu/online", "0\n".into()),
        ("/sys/devices/system/cpu/possible", "0\n".into()),
        (
            "/sys/kernel/mm/transparent_hugepage/enabled",
            "always madvise [never]\n".into(),
        ),
    ] {
        let text = text.into_bytes().leak();
        add_if_missing(path, Kind::File(Arc::new(FileContents::new(text))))?;
    }
    add_if_missing("/proc/self/exe", Kind::Link(program.to_vec()))?;
    for directory in ["/tmp", "/root", "/run", "/var/tmp"] {
        tree::add_node(directory.as_bytes(), Node::new_directory())?;
    }
    Ok(0)
}

fn add_if_missing(path: &str, kind: Kind) -> Result {
    match tree::resolve_path(b"/", path.as_bytes(), false) {
        Ok(resolved) if resolved.node.is_some() => Ok(0),
        _ => tree::add_node(path.as_bytes(), Node::new(kind, 0o644)),
    }
}

const USERS: &str = "\
root:x:0:0:root:/root:/bin/sh
www-data:x:33:33:www-data:/var/www:/usr/sbin/nologin
nobody:x:65534:65534:nobody:/nonexistent:/usr/sbin/nologin
";
/// Debian calls the group of the user `nobody` "nogroup". Other systems call it "nobody".
const GROUPS: &str = "root:x:0:\nwww-data:x:33:\nnogroup:x:65534:\nnobody:x:65534:\n";
