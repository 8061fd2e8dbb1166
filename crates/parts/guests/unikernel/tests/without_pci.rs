//! Tests virtio-mmio devices that the kernel command line declares, as Firecracker does. The VMM is
//! QEMU's `microvm`.

use std::process::{Command, Stdio};

use example_unikernels::image::Image;
use shfs::{HostFile, Store};
use test_support::require;

/// Runs an image in QEMU, and returns its output; `None` without QEMU.
fn run(kernel: &str, command_line: &str, more: &[&str]) -> Option<String> {
    require!(program "qemu-system-x86_64");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("kernel");
    let image = Image::build(kernel).unwrap();
    std::fs::write(&file, image.kernel().unwrap().bytes).unwrap();
    let ran = Command::new("qemu-system-x86_64")
        .args(["-M", "microvm,acpi=off,rtc=on", "-cpu", "max", "-m", "64"])
        .args(["-global", "virtio-mmio.force-legacy=false"])
        .args(["-nodefaults", "-no-reboot", "-display", "none"])
        .args([
            "-serial",
            "stdio",
            "-device",
            "isa-debug-exit,iobase=0xf4,iosize=4",
        ])
        .args(["-append", command_line, "-kernel"])
        .arg(&file)
        .args(more)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&ran.stdout).into_owned();
    let errors = String::from_utf8_lossy(&ran.stderr);
    // `isa-debug-exit` makes QEMU exit with `2 * code + 1`.
    assert_eq!(ran.status.code(), Some(1), "{printed}{errors}");
    Some(printed)
}

#[test]
#[ignore = "system test"]
fn virtio_mmio_nic_works() {
    // `restrict=on` limits the guest to the forwarded echo service.
    let network = "user,id=n,restrict=on,guestfwd=tcp:10.0.2.100:7-cmd:cat";
    let adapter = "virtio-net-device,netdev=n";
    let command_line = "ip=10.0.2.15/24 gateway=10.0.2.2 echo=10.0.2.100:7";
    let ran = run(
        "echo",
        command_line,
        &["-netdev", network, "-device", adapter],
    );
    let Some(printed) = ran else { return };
    for words in ["to 10.0.2.100:7", "100000 bytes came back, the same"] {
        assert!(printed.contains(words), "{printed}");
    }
}

#[test]
#[ignore = "system test"]
fn virtio_mmio_disk_is_readable() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    let mut store =
        Store::make(HostFile::new(file.reopen().unwrap()).unwrap(), 8, [1; 16]).unwrap();
    store.put("here", b"hello").unwrap();
    drop(store);
    let disk = format!("format=raw,if=none,id=d,file={}", file.path().display());
    let ran = run(
        "lookup",
        "here nowhere",
        &["-drive", &disk, "-device", "virtio-blk-device,drive=d"],
    );
    let Some(printed) = ran else { return };
    assert!(printed.contains("found 1"), "{printed}");
}
