//! `softmetal-kvm`, with programs that start other programs.

use std::process::Command;

fn launcher() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_softmetal-kvm"));
    command.env("SOFT_KVM", "soft");
    command
}

#[test]
#[ignore = "system test"]
fn a_descriptor_of_dev_kvm_survives_exec() {
    test_support::require!(program "perl");
    let script = "exec perl -e 'print ioctl(STDIN, 0xae00, 0)' < /dev/kvm";
    let output = launcher().args(["sh", "-c", script]).output().unwrap();
    assert_eq!(output.stdout, b"12", "{output:?}");
}

#[test]
fn invalid_settings_are_refused() {
    for name in ["SOFT_KVM", "SOFT_KVM_NATIVE"] {
        let output = launcher().env(name, "no").arg("true").output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("{name} cannot be")));
    }
}
