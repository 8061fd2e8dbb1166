//! qcow2 images, created, checked and compared with `qemu-img`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use disk_image::{Access, Backing, DiskImage, Format, OpenError, Options};
use test_support::require;

use crate::common::*;

/// Runs `qemu-img`, which must succeed.
fn qemu_img(arguments: &[&str], paths: &[&Path]) {
    let mut command = Command::new("qemu-img");
    let output = command.args(arguments).args(paths).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {text}");
}

/// Creates a qcow2 image with these bytes.
fn convert(dir: &TestDir, name: &str, bytes: &[u8]) -> PathBuf {
    let raw = dir.file("converted.raw", bytes);
    let path = dir.path(name);
    qemu_img(&["convert", "-f", "raw", "-O", "qcow2"], &[&raw, &path]);
    path
}

/// Creates a qcow2 image with a backing file.
fn create_overlay(dir: &TestDir, name: &str, backing: &Path, format: &str) -> PathBuf {
    let path = dir.path(name);
    let arguments = ["create", "-f", "qcow2", "-F", format, "-b"];
    qemu_img(&arguments, &[backing, &path]);
    path
}

/// Creates an empty image of `size`, with options for `qemu-img create`.
fn create(dir: &TestDir, name: &str, options: &str, size: &str) -> PathBuf {
    let path = dir.path(name);
    qemu_img(
        &["create", "-f", "qcow2", "-o", options],
        &[&path, Path::new(size)],
    );
    path
}

/// Creates an AES-encrypted image. LUKS is avoided because `qemu-img` benchmarks the CPU for it,
/// which fails on kernels with tick-based CPU time accounting.
fn encrypted(dir: &TestDir) -> PathBuf {
    let path = dir.path("aes.qcow2");
    let secret = ["create", "-f", "qcow2", "--object", "secret,id=s,data=abc"];
    let options = ["-o", "encrypt.format=aes,encrypt.key-secret=s"];
    qemu_img(&[&secret[..], &options].concat(), &[&path, Path::new("1M")]);
    path
}

/// Returns the error for a file that cannot be opened, with its cause.
fn open_error(path: &Path, access: Access) -> String {
    let error = DiskImage::open(path, access).unwrap_err();
    let cause = std::error::Error::source(&error).map(ToString::to_string);
    format!("{error}: {}", cause.unwrap_or_default())
}

fn assert_contents(dir: &TestDir, image: &Path, bytes: &[u8]) {
    qemu_img(&["check"], &[image]);
    let expected = dir.file("expected.raw", bytes);
    qemu_img(
        &["compare", "-f", "qcow2", "-F", "raw"],
        &[image, &expected],
    );
}

#[test]
#[ignore = "system test"]
fn an_image_is_read_and_written_in_place() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let mut expected = sectors(8192);
    let path = convert(&dir, "disk.qcow2", &expected);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    assert_eq!((disk.sectors(), disk.format()), (8192, Format::Qcow2));
    let mut data = [0; 4096];
    disk.read(5000, &mut data).unwrap();
    assert_eq!(data, expected[5000 * 512..][..4096]);
    disk.write(100, &[3; 200 * 512]).unwrap();
    expected[100 * 512..300 * 512].fill(3);
    disk.write_zeroes(250, 1000, false).unwrap();
    disk.discard(4001, 1000).unwrap();
    expected[250 * 512..1250 * 512].fill(0);
    expected[4001 * 512..5001 * 512].fill(0);
    disk.flush().unwrap();
    let mut data = vec![1; expected.len()];
    disk.read(0, &mut data).unwrap();
    assert!(data == expected);
    drop(disk);
    assert_contents(&dir, &path, &expected);
}

/// Uses small clusters, so that writes frequently allocate new tables.
#[test]
#[ignore = "system test"]
fn writes_allocate_new_tables() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let path = dir.path("disk.qcow2");
    let made = ["create", "-f", "qcow2", "-o", "cluster_size=512"];
    qemu_img(&made, &[&path, Path::new("4M")]);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    let expected = sectors(8192);
    for chunk in (0..171_u32).rev().map(|chunk| u64::from(chunk) * 48) {
        let at = usize::try_from(chunk * 512).unwrap();
        let end = expected.len().min(at + 48 * 512);
        disk.write(chunk, &expected[at..end]).unwrap();
    }
    drop(disk);
    assert_contents(&dir, &path, &expected);
}

/// Flushed data is in the file, even if the process is killed.
#[test]
#[ignore = "system test"]
fn flush_leaves_consistent_image() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let path = dir.path("disk.qcow2");
    qemu_img(&["create", "-f", "qcow2"], &[&path, Path::new("4M")]);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write(1000, &sectors(300)).unwrap();
    disk.flush().unwrap();
    let copy = dir.file("copy.qcow2", &fs::read(&path).unwrap());
    let mut expected = vec![0; 4 << 20];
    expected[1000 * 512..1300 * 512].copy_from_slice(&sectors(300));
    assert_contents(&dir, &copy, &expected);
}

#[test]
#[ignore = "system test"]
fn reads_fall_through_to_backing_file() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let mut expected = sectors(4096);
    let base = dir.file("base.raw", &expected);
    let middle = create_overlay(&dir, "middle.qcow2", Path::new("base.raw"), "raw");
    let top = create_overlay(&dir, "top.qcow2", &middle, "qcow2");
    let mut disk = DiskImage::open(&top, Access::Write).unwrap();
    disk.write(11, &[4; 512]).unwrap();
    expected[11 * 512..12 * 512].fill(4);
    let error = DiskImage::open(&base, Access::Write).unwrap_err();
    assert!(matches!(error, OpenError::Read { .. }), "{error:?}");
    drop(disk);
    assert_contents(&dir, &top, &expected);
    assert_eq!(fs::read(&base).unwrap(), sectors(4096));
    let mut snapshot = DiskImage::open(&top, Access::Snapshot).unwrap();
    snapshot.write(12, &[5; 512]).unwrap();
    let mut data = [0; 1536];
    snapshot.read(11, &mut data).unwrap();
    assert_eq!((data[0], data[512], data[1024]), (4, 5, 13));
    drop(snapshot);
    assert_contents(&dir, &top, &expected);
}

#[test]
#[ignore = "system test"]
fn missing_backing_file_error_includes_path() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let base = dir.file("base.raw", &sectors(8));
    let top = create_overlay(&dir, "top.qcow2", &base, "raw");
    fs::remove_file(&base).unwrap();
    let error = DiskImage::open(&top, Access::Snapshot).unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, OpenError::Needed { .. }), "{error:?}");
    assert!(
        text.contains("top.qcow2 needs ") && text.contains("base.raw, which"),
        "{text}"
    );
}

#[test]
#[ignore = "system test"]
fn external_backing_file_needs_permission() {
    require!(program "qemu-img");
    let (dir, other) = (TestDir::new(), TestDir::new());
    let secret = other.file("secret", &sectors(8));
    let top = create_overlay(&dir, "top.qcow2", &secret, "raw");
    let error = DiskImage::open(&top, Access::Read).unwrap_err();
    assert!(matches!(error, OpenError::Elsewhere { .. }), "{error:?}");
    // A symbolic link must not bypass the directory check.
    let link = dir.path("link");
    std::os::unix::fs::symlink(&secret, &link).unwrap();
    let linked = create_overlay(&dir, "linked.qcow2", &link, "raw");
    assert!(DiskImage::open(&linked, Access::Read).is_err());
    let mut options = Options::from(Access::Read);
    options.backing = Backing::Anywhere;
    assert_eq!(DiskImage::open(&top, options).unwrap().sectors(), 8);
}

#[test]
#[ignore = "system test"]
fn backing_file_cycle_is_rejected() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let base = convert(&dir, "base.qcow2", &sectors(128));
    let top = create_overlay(&dir, "top.qcow2", &base, "qcow2");
    fs::copy(&top, &base).unwrap();
    let error = DiskImage::open(&top, Access::Read).unwrap_err();
    assert!(matches!(error, OpenError::File { .. }), "{error:?}");
}

#[test]
fn a_damaged_header_is_an_error() {
    let dir = TestDir::new();
    let path = dir.file("disk.qcow2", b"QFI\xfb\0\0\0\x03 and nothing else");
    let error = DiskImage::open(&path, Access::Read).unwrap_err();
    assert!(matches!(error, OpenError::File { .. }), "{error:?}");
    let mut options = Options::from(Access::Read);
    options.format = Some(Format::Qcow2);
    let path = dir.file("disk.img", &sectors(8));
    assert!(DiskImage::open(&path, options).is_err());
}

/// Corrupts random bytes of the header and tables. This may cause errors or change the disk's
/// contents, but it must not cause a panic.
#[test]
#[ignore = "system test"]
fn corrupt_images_do_not_panic() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let good = fs::read(convert(&dir, "good.qcow2", &sectors(512))).unwrap();
    let mut random = 1_u64;
    let mut next = |below: usize| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(random >> 33).unwrap() % below
    };
    let mut opened = 0;
    for round in 0..300 {
        let mut bytes = good.clone();
        for _ in 0..=next(3) {
            let cluster = if next(2) == 0 {
                0
            } else {
                next(good.len() >> 16)
            };
            let at = (cluster << 16) + next(112);
            bytes[at] = [0, 1, 0x80, 0xff][next(4)];
        }
        let path = dir.file("bad.qcow2", &bytes);
        let access = [Access::Write, Access::Snapshot][round % 2];
        let Ok(mut disk) = DiskImage::open(&path, access) else {
            continue;
        };
        opened += 1;
        let mut data = vec![0; 0x1_0000];
        for sector in [0, 100, disk.sectors().saturating_sub(128)] {
            let _ = disk.read(sector, &mut data);
            let _ = disk.write(sector, &data[..4096]);
            let _ = disk.discard(sector, 128);
        }
        let _ = disk.flush();
    }
    assert!((50..250).contains(&opened), "{opened}");
}

/// An image that has lost its refcounts must not be opened for writing, because allocations would
/// overwrite its header and tables.
#[test]
#[ignore = "system test"]
fn image_with_lost_refcounts_is_refused_for_writing() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let good = convert(&dir, "disk.qcow2", &sectors(512));
    let mut bytes = fs::read(&good).unwrap();
    // Point the refcount table past the end of the file.
    bytes[48..56].copy_from_slice(&0x1000_0000_u64.to_be_bytes());
    let path = dir.file("bad.qcow2", &bytes);
    assert!(DiskImage::open(&path, Access::Read).is_ok());
    let error = DiskImage::open(&path, Access::Write).unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(
        cause.contains("repair it (qemu-img check -r all)"),
        "{cause}"
    );
    let repaired = Command::new("qemu-img")
        .args(["check", "-r", "all"])
        .arg(&path)
        .output()
        .unwrap();
    assert!(repaired.status.success());
    assert!(DiskImage::open(&path, Access::Write).is_ok());
}

/// Simulates a killed process by copying the file between writes. In every copy, each table in use
/// must have a refcount.
#[test]
#[ignore = "system test"]
fn process_exit_leaves_consistent_image() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    // An L2 table covers 32 KiB, and a refcount block 128 KiB of the file.
    let path = create(&dir, "disk.qcow2", "cluster_size=512", "8M");
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    for number in 0..40 {
        let sector = number * 397 % 16_000;
        disk.write(sector, &sectors(50)).unwrap();
        disk.discard(sector / 2, 3).unwrap();
        let copy = dir.path("copy.qcow2");
        fs::copy(&path, &copy).unwrap();
        qemu_img(&["check"], &[&copy]);
        drop(DiskImage::open(&copy, Access::Write).unwrap());
    }
}

/// Simulates a process that was killed after it started using a table but before it wrote the
/// table's refcount.
#[test]
#[ignore = "system test"]
fn table_without_refcount_needs_repair() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let good = convert(&dir, "disk.qcow2", &sectors(512));
    let mut bytes = fs::read(&good).unwrap();
    let number = |bytes: &[u8], at: usize| {
        let number = u64::from_be_bytes(bytes[at..at + 8].try_into().unwrap());
        usize::try_from(number & 0x00ff_ffff_ffff_fe00).unwrap()
    };
    let l2_table = number(&bytes, number(&bytes, 40));
    let counts = number(&bytes, number(&bytes, 48));
    let count = counts + (l2_table >> 16) * 2;
    assert_eq!(bytes[count..count + 2], [0, 1]);
    bytes[count + 1] = 0;
    let path = dir.file("bad.qcow2", &bytes);
    let text = open_error(&path, Access::Write);
    assert!(text.contains("repair it (qemu-img check -r all)"), "{text}");
    let disk = DiskImage::open(&path, Access::Snapshot).unwrap();
    let mut data = [0; 512];
    disk.read(7, &mut data).unwrap();
    assert_eq!(data[0], 7);
}

/// Without our header check, `imago` would misread these images as plain data, or reject them
/// without suggesting a remedy.
#[test]
#[ignore = "system test"]
fn unsupported_feature_error_suggests_remedy() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let aes = encrypted(&dir);
    let mut bytes = fs::read(&aes).unwrap();
    // The header's `crypt_method`: 1 is AES.
    assert_eq!(bytes[32..36], [0, 0, 0, 1]);
    bytes[35] = 2;
    let luks = dir.file("luks.qcow2", &bytes);
    let zstd = create(&dir, "zstd.qcow2", "compression_type=zstd", "1M");
    let extended = create(&dir, "extended.qcow2", "extended_l2=on", "1M");
    let plain = fs::read(create(&dir, "plain.qcow2", "compat=1.1", "1M")).unwrap();
    let with_feature = |name, bit: u8| {
        let mut bytes = plain.clone();
        bytes[79] |= bit;
        dir.file(name, &bytes)
    };
    for (path, words) in [
        (aes, "it is encrypted: make a plain copy"),
        (luks, "it is encrypted: make a plain copy"),
        (zstd, "compressed by another method than zlib: convert it"),
        (extended, "subclusters (extended L2 entries): convert it"),
        (with_feature("dirty", 1), "did not close it: repair it"),
        (with_feature("corrupt", 2), "marked as damaged: repair it"),
        (with_feature("new", 32), "not known here: convert it"),
    ] {
        for access in [Access::Write, Access::Read, Access::Snapshot] {
            let text = open_error(&path, access);
            assert!(text.contains(words), "{text}");
        }
    }
}

/// Covers both qcow2 versions, because `imago` ignores the recorded backing format in version 2.
#[test]
#[ignore = "system test"]
fn a_backing_file_in_another_format_is_refused() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let vmdk = dir.path("base.vmdk");
    qemu_img(&["create", "-f", "vmdk"], &[&vmdk, Path::new("1M")]);
    let encrypted = encrypted(&dir);
    for version in ["0.10", "1.1"] {
        let compatible = format!("compat={version}");
        for (base, format, words) in [
            (&vmdk, "vmdk", "it is a VMDK disk image: convert it"),
            (&encrypted, "qcow2", "it is encrypted"),
        ] {
            let top = dir.path("top.qcow2");
            let arguments = [
                "create",
                "-u",
                "-f",
                "qcow2",
                "-o",
                &compatible,
                "-F",
                format,
                "-b",
            ];
            qemu_img(&arguments, &[base, &top, Path::new("1M")]);
            let text = open_error(&top, Access::Snapshot);
            assert!(
                text.contains(words) && text.contains("top.qcow2 needs"),
                "{text}"
            );
        }
        // A file that is declared as raw is read as raw, even if it begins like another format.
        let top = dir.path("raw.qcow2");
        let arguments = [
            "create",
            "-f",
            "qcow2",
            "-o",
            &compatible,
            "-F",
            "raw",
            "-b",
        ];
        qemu_img(&arguments, &[&vmdk, &top]);
        let mut data = [0; 512];
        let disk = DiskImage::open(&top, Access::Snapshot).unwrap();
        disk.read(0, &mut data).unwrap();
        assert!(data.starts_with(b"KDMV"));
    }
}

/// Version 2 has no zero clusters: discarding does nothing, and zeros are written.
#[test]
#[ignore = "system test"]
fn v2_images_handle_discard_and_write_zeroes() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let path = create(&dir, "disk.qcow2", "compat=0.10", "4M");
    let mut expected = vec![0; 4 << 20];
    expected[..2000 * 512].copy_from_slice(&sectors(2000));
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write(0, &sectors(2000)).unwrap();
    disk.discard(0, 1000).unwrap();
    disk.write_zeroes(1001, 500, true).unwrap();
    disk.write_zeroes(1501, 100, false).unwrap();
    expected[1001 * 512..1601 * 512].fill(0);
    drop(disk);
    assert_contents(&dir, &path, &expected);
}

/// Opening an image for writing must mark its dirty bitmaps as stale, but a failed open must leave
/// them unchanged.
#[test]
#[ignore = "system test"]
fn a_refused_image_keeps_its_bitmaps() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let base = dir.file("base.raw", &sectors(2048));
    let top = create_overlay(&dir, "top.qcow2", &base, "raw");
    qemu_img(&["bitmap", "--add"], &[&top, Path::new("changes")]);
    let before = fs::read(&top).unwrap();
    assert_ne!(before[88..96], [0; 8]);
    fs::remove_file(&base).unwrap();
    let error = DiskImage::open(&top, Access::Write).unwrap_err();
    assert!(matches!(error, OpenError::Needed { .. }), "{error:?}");
    assert!(fs::read(&top).unwrap() == before);
    dir.file("base.raw", &sectors(2048));
    drop(DiskImage::open(&top, Access::Write).unwrap());
    assert_eq!(fs::read(&top).unwrap()[88..96], [0; 8]);
}

#[test]
#[ignore = "system test"]
fn external_data_file_allows_multiple_readers() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let data = dir.path("data.raw");
    let options = format!("data_file={}", data.display());
    let path = create(&dir, "disk.qcow2", &options, "1M");
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write(5, &[5; 512]).unwrap();
    assert!(DiskImage::open(&data, Access::Read).is_err());
    drop(disk);
    let readers = [0, 1].map(|_| DiskImage::open(&path, Access::Read).unwrap());
    for disk in readers {
        let mut sector = [0; 512];
        disk.read(5, &mut sector).unwrap();
        assert_eq!(sector, [5; 512]);
    }
}

#[test]
#[ignore = "system test"]
fn overlays_share_backing_image_with_external_data_file() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let options = format!("data_file={}", dir.path("data.raw").display());
    let base = create(&dir, "base.qcow2", &options, "1M");
    let mut disk = DiskImage::open(&base, Access::Write).unwrap();
    disk.write(5, &[5; 512]).unwrap();
    drop(disk);
    let paths = ["a.qcow2", "b.qcow2"].map(|name| create_overlay(&dir, name, &base, "qcow2"));
    for mut overlay in paths.map(|path| DiskImage::open(path, Access::Write).unwrap()) {
        let mut sector = [0; 512];
        overlay.read(5, &mut sector).unwrap();
        assert_eq!(sector, [5; 512]);
        overlay.write(5, &[6; 512]).unwrap();
    }
}

#[test]
#[ignore = "system test"]
fn raw_data_file_stays_a_valid_raw_image() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let data = dir.path("data.raw");
    let options = format!("data_file={},data_file_raw=on", data.display());
    let path = create(&dir, "disk.qcow2", &options, "1M");
    let autoclear = || fs::read(&path).unwrap()[95];
    qemu_img(&["bitmap", "--add"], &[&path, Path::new("changes")]);
    assert_eq!(autoclear(), 0b11);
    let mut expected = sectors(2048);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write(0, &expected).unwrap();
    disk.write_zeroes(100, 400, false).unwrap();
    disk.write_zeroes(500, 400, true).unwrap();
    disk.discard(1000, 400).unwrap();
    expected[100 * 512..900 * 512].fill(0);
    drop(disk);
    assert!(fs::read(&data).unwrap() == expected);
    qemu_img(&["compare", "-F", "raw"], &[&path, &data]);
    assert_eq!(autoclear(), 0b10, "only the bitmap is stale");
}

#[test]
#[ignore = "system test"]
fn write_zeroes_works_on_a_disk_smaller_than_a_cluster() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let mut expected = sectors(64);
    let path = convert(&dir, "disk.qcow2", &expected);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write_zeroes(0, 3, false).unwrap();
    disk.write_zeroes(3, 3, true).unwrap();
    disk.discard(1, 2).unwrap();
    expected[..6 * 512].fill(0);
    drop(disk);
    assert_contents(&dir, &path, &expected);
}

#[test]
#[ignore = "system test"]
fn table_allocated_after_an_empty_write_has_a_refcount() {
    require!(program "qemu-img");
    let dir = TestDir::new();
    let path = create(&dir, "disk.qcow2", "compat=1.1", "1M");
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.write(5, &[]).unwrap();
    disk.write(5, &[5; 512]).unwrap();
    let copy = dir.file("copy.qcow2", &fs::read(&path).unwrap());
    qemu_img(&["check"], &[&copy]);
}
