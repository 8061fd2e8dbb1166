//! Boots Debian's Linux, and checks its DMA from inside and outside.

use std::fs;

use example_support::cli::{output_with_warnings, run};
use linux_guests::initramfs::{Addressing, RamDisk, quoted};
use linux_guests::{Flavour, Net, debian};
use test_support::{has_warning, require};

const VMM: &str = env!("CARGO_BIN_EXE_kvm-vmm");
const MIB: usize = 1 << 20;

/// Boots with the disk on `transport`, and runs `script`. Returns the output and the disk's data.
fn boot(transport: &str, script: &str, check: &str) -> (String, Vec<u8>) {
    let files = debian::obtain(Flavour::Full, Some(Net::E1000)).unwrap();
    let busybox = fs::read(&files.busybox).unwrap();
    // `stty` drains the console.
    let script = format!(
        "transport=virtio-{transport} sh -c {}; stty cs8; poweroff -f",
        quoted(script)
    );
    // The disk's transport comes first, so that the disk is `virtio0`.
    let driver = format!("virtio_{transport}");
    let modules = ["e1000", &driver, "virtio_blk", "virtio_pci", "virtio-rng"];
    let initramfs = RamDisk::new(&busybox, Addressing::Manual)
        .with_network(&files.modules(&modules).unwrap())
        .with_commands(Some(&script))
        .build()
        .unwrap();
    let directory = tempfile::tempdir().unwrap();
    let [initrd, disk] = ["initrd", "disk"].map(|name| directory.path().join(name));
    fs::write(&initrd, initramfs).unwrap();
    fs::write(&disk, initial_data()).unwrap();

    let paths = [&files.kernel, &initrd, &disk].map(|path| path.to_str().unwrap());
    let options = [check, "--disk-transport", transport, "--timeout=900"];
    let ended = output_with_warnings(VMM, &[&paths[..], &options].concat());
    let printed = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
    assert_eq!(ended.status.code(), Some(0), "{printed}");
    // Under soft-kvm, the check of the dirty log turns native execution off.
    let mut warnings = printed.lines().filter(|line| has_warning(line));
    assert!(
        warnings.all(|line| line.contains("dirty logging")),
        "{printed}"
    );
    assert!(printed.contains("data intact") && printed.contains(" 0 faults"));
    (printed, fs::read(disk).unwrap())
}

fn initial_data() -> Vec<u8> {
    (0_u32..).flat_map(u32::to_le_bytes).take(2 * MIB).collect()
}

fn check_load(transport: &str, rounds: usize) {
    let check = format!("--check-dirty-log={rounds}");
    let (printed, data) = boot(transport, include_str!("load.sh"), &check);
    assert_eq!(printed.matches("the copy is equal").count(), rounds);
    assert!(data == initial_data()[..MIB].repeat(2));
}

#[test]
fn data_and_dirty_logs_are_intact_under_load() {
    require!(program "apt-get");
    check_load("pci", test_support::sized(3, 20));
}

#[test]
fn data_and_dirty_logs_are_intact_over_virtio_mmio() {
    require!(program "apt-get");
    check_load("mmio", 3);
}

/// The VMM ends a flush only after the guest's probe, so a vCPU or a device that waits for the
/// flush keeps the guest from finishing.
#[test]
#[ignore = "long test"]
fn long_slow_flush_stops_no_vcpu_and_no_other_device() {
    require!(program "apt-get");
    let script = format!("rounds=10\n{}", include_str!("slow_flush.sh"));
    let (printed, _) = boot("pci", &script, "--check-slow-flush=10");
    assert_eq!(printed.matches("the guest ran during flush").count(), 10);
}

#[test]
fn missing_disk_is_reported() {
    let (code, printed) = run(VMM, &["kernel", "initrd", "no-such-disk"]);
    assert_eq!(code, Some(1));
    assert!(printed.contains("no-such-disk"), "{printed}");
}
