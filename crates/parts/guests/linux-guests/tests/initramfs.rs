//! Tests of the initramfs contents.

use std::io;

use cpio::newc;
use linux_guests::initramfs::{Addressing, HostFiles, RamDisk, Streams, build};
use linux_guests::unikernel::Program;
use sha2::{Digest, Sha256};

/// File modes, as in `st_mode`.
const LINK: u32 = 0o120_777;
const EXECUTABLE: u32 = 0o100_755;
const FILE: u32 = 0o100_644;

#[test]
fn initramfs_identity_ignores_mount_points_if_commands_are_deferred() {
    let files = ["/a", "/b"].map(|at| HostFiles {
        at: at.to_owned(),
        tools: false,
    });
    let [at_once, later] = [false, true].map(|later| {
        let [first, second] = files.each_ref().map(|files| {
            let disk = RamDisk::new(b"ELF", Addressing::Dhcp).with_commands_later(later);
            disk.with_host_files(Some(files)).identity().unwrap()
        });
        first == second
    });
    assert!(!at_once && later);
    let without = RamDisk::new(b"ELF", Addressing::Dhcp).with_commands_later(true);
    let with = without.clone().with_host_files(Some(&files[0]));
    assert_ne!(with.identity().unwrap(), without.identity().unwrap());
    let more = [("share1".to_owned(), "/c".to_owned())];
    let more = with.clone().with_folders(&more);
    assert_ne!(more.identity().unwrap(), with.identity().unwrap());
}

#[test]
fn archive_contains_init_files() {
    let bytes = build(b"ELF", Some("uname -a"), &[], Addressing::Dhcp).unwrap();
    let mut rest = io::Cursor::new(bytes);
    let mut found = Vec::new();
    loop {
        let reader = newc::Reader::new(rest).unwrap();
        if reader.entry().is_trailer() {
            break;
        }
        let entry = reader.entry();
        found.push((entry.name().to_owned(), entry.mode()));
        rest = reader.finish().unwrap();
    }
    for (name, mode) in [
        ("init", LINK),
        ("bin/busybox", EXECUTABLE),
        ("etc/inittab", FILE),
        ("etc/run", EXECUTABLE),
        ("etc/hosts", FILE),
        ("etc/passwd", FILE),
        ("etc/group", FILE),
        ("tmp", 0o041_777),
    ] {
        assert!(found.contains(&(name.to_owned(), mode)), "{name}");
    }
}

/// The initramfs must not change by a single byte, because users store digests and instruction
/// counts that depend on it.
#[test]
fn default_initramfs_is_byte_stable() {
    let files = HostFiles {
        at: "/project".to_owned(),
        tools: true,
    };
    let streams = Streams::Apart {
        input: true,
        joined: false,
        virtio: true,
    };
    let shell = RamDisk::new(b"ELF", Addressing::Dhcp);
    let commands = shell.clone().with_commands(Some("true"));
    let piped = commands.clone().with_streams(Some(streams));
    let on_disk = piped.clone().with_root(Some("/dev/vda"));
    let tools = piped.clone().with_host_files(Some(&files));
    let as_user = tools.clone().with_user(Some("nobody"));
    let waiting = tools.clone().with_commands_later(true);
    let mut hash = Sha256::new();
    for disk in [shell, commands, piped, on_disk, tools, as_user, waiting] {
        hash.update(disk.build().unwrap());
        hash.update(disk.start());
    }
    let prefix = u64::from_be_bytes(*hash.finalize().first_chunk().unwrap());
    assert_eq!(prefix, 0x5f48_b27b_59d2_030a);
}

#[test]
fn unikernel_archive_skips_dangling_symlinks() {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join(".#page");
    std::fs::write(directory.path().join("page"), "text").unwrap();
    std::os::unix::fs::symlink("user@host.1234", &link).unwrap();
    let program = Program::default().files(directory.path(), "/www").unwrap();
    let archive = program.archive().unwrap();
    let archive = String::from_utf8_lossy(&archive);
    assert!(archive.contains("www/page") && !archive.contains(".#page"));
    // A file that is named explicitly must exist.
    assert!(Program::default().files(&link, "/page").is_err());
}
