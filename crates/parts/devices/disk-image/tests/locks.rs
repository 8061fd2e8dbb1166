//! Tests that an image has either one writer or any number of readers, even if QEMU is one of them.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use disk_image::{Access, DiskImage, OpenError};
use test_support::require;

use crate::common::*;

#[test]
fn second_writer_is_locked_out() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let writer = DiskImage::open(&path, Access::Write).unwrap();
    for access in [Access::Write, Access::Read, Access::Snapshot] {
        let error = DiskImage::open(&path, access).unwrap_err();
        assert!(matches!(error, OpenError::Written { .. }), "{error:?}");
    }
    drop(writer);
    let readers = [Access::Read, Access::Snapshot].map(|access| DiskImage::open(&path, access));
    assert!(readers.iter().all(Result::is_ok));
    let error = DiskImage::open(&path, Access::Write).unwrap_err();
    assert!(matches!(error, OpenError::Read { .. }), "{error:?}");
    drop(readers);
    assert!(DiskImage::open(&path, Access::Write).is_ok());
}

#[test]
fn from_file_takes_no_locks() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let _reader = DiskImage::open(&path, Access::Read).unwrap();
    let file = std::fs::File::options().read(true).write(true).open(&path);
    let mut disk = DiskImage::from_file(file.unwrap(), Access::Write).unwrap();
    disk.write(3, &[9; 512]).unwrap();
    assert_eq!(std::fs::read(&path).unwrap()[3 * 512..4 * 512], [9; 512]);
    let empty = std::fs::File::open(dir.file("empty.img", &[])).unwrap();
    let disk = DiskImage::from_file(empty, Access::Read).unwrap();
    assert_eq!(disk.sectors(), 0);
    assert!(disk.read(0, &mut [0; 512]).is_err());
}

#[test]
#[ignore = "system test"]
fn qemu_respects_our_locks() {
    require!(program "qemu-io");
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let write = || {
        let mut command = Command::new("qemu-io");
        let command = command.args(["-f", "raw", "-c", "write 0 512"]).arg(&path);
        command.output().unwrap()
    };
    for access in [Access::Write, Access::Read, Access::Snapshot] {
        let _disk = DiskImage::open(&path, access).unwrap();
        let refused = write();
        let text = String::from_utf8_lossy(&refused.stderr);
        assert!(text.contains("Failed to get \"write\" lock"), "{text}");
    }
    assert!(write().status.success());
}

#[test]
#[ignore = "system test"]
fn open_respects_locks_held_by_qemu() {
    require!(program "qemu-system-x86_64");
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    for (read_only, can_read) in [("off", false), ("on", true)] {
        let drive = format!("if=virtio,format=raw,readonly={read_only},file=");
        let qemu = QemuProcess::with_drive(&(drive + path.to_str().unwrap()));
        assert!(DiskImage::open(&path, Access::Write).is_err());
        assert_eq!(DiskImage::open(&path, Access::Read).is_ok(), can_read);
        drop(qemu);
    }
    assert!(DiskImage::open(&path, Access::Write).is_ok());
}

/// A QEMU process whose VM stays paused.
struct QemuProcess(Child);

impl QemuProcess {
    fn with_drive(drive: &str) -> Self {
        let qemu = Command::new("qemu-system-x86_64")
            .args(["-S", "-nodefaults", "-display", "none", "-monitor", "stdio"])
            .args(["-accel", "tcg", "-drive", drive])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut qemu = Self(qemu.unwrap());
        // Wait for a reply from the monitor, which shows that QEMU has opened its disks.
        let input = qemu.0.stdin.as_mut().unwrap();
        input.write_all(b"info block\n").unwrap();
        let output = qemu.0.stdout.as_mut().unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"virtio0") {
            let mut byte = [0];
            output.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
        qemu
    }
}

impl Drop for QemuProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
