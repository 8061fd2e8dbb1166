//! File systems on guest disks. Skipped without apt or e2fsprogs.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Stdio};

use test_support::require;

use crate::common::{TempFile, boot, run};

/// A disk of 64 MiB with an empty ext4, if the host can make one.
fn empty_ext4_disk() -> Option<TempFile> {
    require!(program "apt-get");
    require!(program "mke2fs");
    let disk = TempFile::new("disk.img", &[]);
    let made = Command::new("mke2fs")
        .args(["-q", "-t", "ext4", disk.path(), "64M"])
        .status();
    assert!(made.unwrap().success());
    Some(disk)
}

/// The exit code of e2fsck: 0 if the file system was clean, 1 if it was repaired.
fn e2fsck_exit_code(disk: &TempFile, how: &str) -> Option<i32> {
    let output = Command::new("e2fsck")
        .args(["-f", how, disk.path()])
        .output()
        .unwrap();
    eprintln!("{}", String::from_utf8_lossy(&output.stdout));
    output.status.code()
}

/// Reads a file from the image.
fn content(disk: &TempFile, file: &str) -> Vec<u8> {
    let output = Command::new("debugfs")
        .args(["-R", &format!("cat {file}"), disk.path()])
        .output();
    output.unwrap().stdout
}

#[test]
#[ignore = "system test"]
fn power_off_leaves_clean_file_system() {
    let Some(disk) = empty_ext4_disk() else {
        return;
    };
    let written = format!("{},rw", disk.path());
    let commands = "mount /dev/vda /mnt && echo kept > /mnt/file && umount /mnt";
    let ended = run(&["--disk", &written, "--run", commands]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(e2fsck_exit_code(&disk, "-n"), Some(0));
    assert_eq!(content(&disk, "/file"), b"kept\n");
}

#[test]
#[ignore = "system test"]
fn synced_data_survives_kill() {
    let Some(disk) = empty_ext4_disk() else {
        return;
    };
    let written = format!("{},rw", disk.path());
    let commands = "mount /dev/vda /mnt; echo kept > /mnt/file; sync; echo all is synced; \
                    n=0; while :; do n=$((n+1)); head -c 50000 /dev/urandom > /mnt/$((n % 50)); sync; done";
    let mut guest = boot(&["--disk", &written, "--run", commands])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(guest.stdout.take().unwrap()).lines();
    let is_synced = lines.any(|line| line.unwrap().contains("all is synced"));
    guest.kill().unwrap();
    guest.wait().unwrap();
    assert!(is_synced);
    // After the journal is replayed, nothing needs repair.
    assert!(matches!(e2fsck_exit_code(&disk, "-p"), Some(0 | 1)));
    assert_eq!(e2fsck_exit_code(&disk, "-n"), Some(0));
    assert_eq!(content(&disk, "/file"), b"kept\n");
}

/// File names may be in Latin-1.
#[test]
#[ignore = "system test"]
fn file_names_may_be_non_utf8() {
    require!(program "apt-get");
    let own = TempFile::new("unused", &[]);
    let name = |bytes| own.dir().join(OsStr::from_bytes(bytes));
    let (disk, dir) = (name(b"M\xfcll.img"), name(b"M\xfcll"));
    std::fs::write(&disk, [b"on the disk\n".as_slice(), &[0; 4096]].concat()).unwrap();
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("file"), "in the folder\n").unwrap();
    let option = |name: &str, path: &Path, end: &str| {
        let mut option = OsString::from(name);
        option.push(path);
        option.push(end);
        option
    };
    let ended = boot(&["--run", "head -n 1 /dev/vda; cat file"])
        .arg(option("--disk=", &disk, ",ro"))
        .arg(option("--share=", &dir, ":ro"))
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout).replace('\r', "");
    assert!(
        printed.contains("on the disk\nin the folder\n"),
        "{printed} {}",
        String::from_utf8_lossy(&ended.stderr)
    );
}

#[test]
#[ignore = "system test"]
fn linux_reads_from_the_entropy_device() {
    require!(program "apt-get");
    let commands = "cat /sys/class/misc/hw_random/rng_current; head -c 100 /dev/hwrng | wc -c";
    let ended = run(&["--rng", "--icount", "--run", commands]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let lines: Vec<_> = ended.out.lines().map(str::trim).collect();
    assert!(lines.contains(&"virtio_rng.0"), "{lines:?}");
    assert!(lines.contains(&"100"), "{lines:?}");
}
