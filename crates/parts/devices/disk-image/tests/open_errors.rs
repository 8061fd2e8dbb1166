//! Tests that opening an unusable file gives an error that names the file and the cause.

use std::error::Error;
use std::process::{Command, Stdio};

use disk_image::{Access, DiskImage, ForeignFormat, OpenError};
use test_support::require;

use crate::common::*;

#[test]
fn non_file_paths_are_rejected() {
    let dir = TestDir::new();
    for access in [Access::Write, Access::Read, Access::Snapshot] {
        let error = DiskImage::open(dir.path("none.img"), access).unwrap_err();
        assert!(matches!(error, OpenError::NotFound { .. }), "{error:?}");
        let error = DiskImage::open(dir.path(""), access).unwrap_err();
        assert!(matches!(error, OpenError::Folder { .. }), "{error:?}");
        let path = dir.file("empty.img", b"");
        let error = DiskImage::open(path, access).unwrap_err();
        assert!(
            error.to_string().contains("empty.img is empty: "),
            "{error}"
        );
    }
}

#[test]
fn unsupported_formats_are_identified() {
    let dir = TestDir::new();
    let mut vdi = vec![0; 512];
    vdi[0x40..0x44].copy_from_slice(&[0x7f, 0x10, 0xda, 0xbe]);
    let cases: [(&[u8], ForeignFormat, &str); 7] = [
        (
            b"PK\x03\x04\x14\0",
            ForeignFormat::Zip,
            "a zip archive: unpack",
        ),
        (
            b"7z\xbc\xaf\x27\x1c",
            ForeignFormat::SevenZip,
            "a 7z archive",
        ),
        (b"KDMV\x01\0\0\0", ForeignFormat::Vmdk, "a VMDK disk image"),
        (b"vhdxfile", ForeignFormat::Vhdx, "a VHDX disk image"),
        (&vdi, ForeignFormat::Vdi, "a VDI disk image"),
        (b"QFI\xfb\0\0\0\x01", ForeignFormat::Qcow, "of version 1"),
        (b"\xfd7zXZ\0\0", ForeignFormat::Xz, "decompress it"),
    ];
    for (bytes, expected, words) in cases {
        let path = dir.file("disk", bytes);
        let error = DiskImage::open(&path, Access::Read).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(words) && text.contains("/disk is "), "{text}");
        let OpenError::Foreign { format, .. } = error else {
            panic!("{error:?}");
        };
        assert_eq!(format, expected);
    }
}

/// The error also identifies the format of real images created by `qemu-img`.
#[test]
#[ignore = "system test"]
fn qemu_img_formats_are_identified() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let formats = [
        ("vmdk", ForeignFormat::Vmdk),
        ("vdi", ForeignFormat::Vdi),
        ("vhdx", ForeignFormat::Vhdx),
        ("vpc", ForeignFormat::Vhd),
        ("qed", ForeignFormat::Qed),
        ("qcow", ForeignFormat::Qcow),
        ("parallels", ForeignFormat::Parallels),
    ];
    for (name, expected) in formats {
        let path = dir.path(name);
        let made = Command::new("qemu-img")
            .args(["create", "-f", name])
            .arg(&path)
            .arg("8M")
            .output()
            .unwrap();
        if !made.status.success() {
            test_support::skip(
                &format!("qemu-img-{name}"),
                String::from_utf8_lossy(&made.stderr),
            );
            continue;
        }
        match DiskImage::open(&path, Access::Read) {
            Err(OpenError::Foreign { format, .. }) => assert_eq!(format, expected),
            other => panic!("{name}: {other:?}"),
        }
    }
}

#[test]
fn unwritable_file_error_gives_cause() {
    let error = DiskImage::open("/proc/version", Access::Write).unwrap_err();
    assert!(matches!(error, OpenError::File { .. }), "{error:?}");
    assert!(error.source().is_some());
}

#[test]
fn image_from_a_pipe_is_read_completely() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(3));
    let mut cat = Command::new("cat")
        .arg(path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let pipe = cat.stdout.take().unwrap();
    let name = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&pipe));
    let mut disk = DiskImage::open(name, Access::Snapshot).unwrap();
    disk.write(0, &[1; 512]).unwrap();
    let mut data = [0; 1536];
    disk.read(0, &mut data).unwrap();
    assert_eq!(data[512..], sectors(3)[512..]);
    assert!(cat.wait().unwrap().success());
}
