//! Tools that use KVM, run by an ordinary user of Debian 13 without /dev/kvm or a network.
//!
//! Linux guests print their clock sources: only KVM offers kvm-clock, so TCG cannot pass.

use std::process::{Command, Stdio};

/// Runs a script of `tools/`, which must print all of `expected`.
fn assert_prints(script: &str, expected: &[&str]) {
    let root = test_support::require!("debian13-tools", test_support::debian13("tools"));
    test_support::require!(program "unshare");
    let probe = Command::new("unshare").args(["--mount", "true"]).output();
    test_support::require!("root", probe.unwrap().status.success());
    let output = Command::new("unshare")
        .args(["--mount", "--net", "--pid", "--kill-child"])
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/qemu/tools/enter.sh"
        ))
        .arg(root)
        .args([env!("CARGO_BIN_EXE_softmetal-kvm"), script])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let [out, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    let is_complete = expected.iter().all(|words| out.contains(words));
    assert!(
        output.status.success() && is_complete,
        "{}\n{out}\n{errors}",
        output.status
    );
}

#[test]
#[ignore = "long test"]
fn long_libguestfs_writes_a_file_system() {
    assert_prints("libguestfs.sh", &["kvm-clock", "written by the appliance"]);
}

#[test]
#[ignore = "long test"]
fn long_libvirt_saves_and_restores_a_session_domain() {
    assert_prints("libvirt.sh", &["kvm-clock", "restored 42"]);
}

#[test]
#[ignore = "long test"]
fn long_virtme_ng_runs_on_virtiofsd() {
    assert_prints("virtme-ng.sh", &["kvm-clock", " / virtiofs"]);
}

#[test]
#[ignore = "long test"]
fn long_mkosi_boots_an_image() {
    assert_prints("mkosi.sh", &["kvm-clock"]);
}

/// This test needs no check of the clock source, because Hyperlight has no emulator to fall back
/// to.
#[test]
#[ignore = "long test"]
fn long_hyperlight_restores_a_snapshot() {
    assert_prints("hyperlight.py", &["changed 8", "restored 7"]);
}
