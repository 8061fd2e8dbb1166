//! Boots Linux in the VMM, and checks the devices from inside the guest.

use example_support::cli::{run, succeed};
use linux_images::{Flavour, debian};
use test_support::require;

const VMM: &str = env!("CARGO_BIN_EXE_vmm");

#[track_caller]
fn assert_fails(arguments: &[&str], status: i32, message: &str) {
    let (code, printed) = run(VMM, arguments);
    assert_eq!(code, Some(status), "{printed}");
    assert!(printed.contains(message), "{printed}");
}

#[test]
fn nic_and_virtio_dma_pass_through_iommu() {
    require!(program "apt-get");
    // The script accesses the registers of devices that have a driver.
    let printed = succeed(
        VMM,
        &["--append", "iomem=relaxed", include_str!("devices.sh")],
    );
    assert!(printed.contains("[00:06.0] fault addr"), "{printed}");
}

#[test]
fn guest_failures_set_exit_status() {
    require!(program "apt-get");
    assert_fails(&["echo 'last words'; exit 42"], 42, "last words");
    assert_fails(&["--append", "rdinit=/missing"], 125, "the guest panicked");
    assert_fails(&["--timeout", "0"], 125, "raise --timeout");
}

#[test]
fn named_kernel_boots() {
    require!(program "apt-get");
    let files = debian::obtain(Flavour::Full, None).unwrap();
    let (major, minor) = files.version().unwrap();
    let printed = succeed(VMM, &["--kernel", files.kernel.to_str().unwrap()]);
    assert!(
        printed.contains(&format!("Linux {major}.{minor}.")),
        "{printed}"
    );
    assert!(printed.contains("1 packets received"), "{printed}");
    assert_fails(&["--kernel", "/missing/vmlinuz"], 125, "/missing/vmlinuz");
}

#[test]
fn invalid_arguments_are_rejected() {
    assert_fails(&["--timeout", "soon"], 2, "invalid value 'soon'");
    assert_fails(&["echo", "unquoted"], 2, "unexpected argument 'unquoted'");
}
