//! `softmetal-kvm`, with programs that start other programs.

use std::process::Command;

/// Perl that prints 0, or the error number of `KVM_CREATE_VM`.
const CREATE_VM: &str = "open(KVM, '/dev/kvm'); print ioctl(KVM, 0xae01, 0) ? 0 : $! + 0";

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
    for name in [
        "SOFT_KVM",
        "SOFT_KVM_CACHE",
        "SOFT_KVM_NATIVE",
        "SOFT_KVM_TRANSPORT",
    ] {
        let output = launcher().env(name, "no").arg("true").output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("{name} cannot be")));
    }
}

#[test]
#[ignore = "system test"]
fn rejected_ioctl_is_logged_on_request() {
    test_support::require!(program "perl");
    let expected = "[DEBUG soft_kvm::requests] rejected system ioctl 0xae80 (KVM_RUN): errno 22\n";
    for (filter, expected) in [("soft_kvm=debug", expected), ("", "")] {
        let mut command = launcher();
        command.env("RUST_LOG", filter).env("LC_ALL", "C");
        command.args(["perl", "-e", "open(KVM, '/dev/kvm'); ioctl(KVM, 0xae80, 0)"]);
        assert_eq!(
            String::from_utf8_lossy(&command.output().unwrap().stderr),
            expected
        );
    }
}

#[test]
fn launcher_works_without_installed_library() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let launcher = dir.path().join("softmetal-kvm");
    // Use a hard link. A copy could fail to execute, because another test's child might inherit its
    // writable descriptor.
    std::fs::hard_link(env!("CARGO_BIN_EXE_softmetal-kvm"), &launcher).unwrap();
    let mut command = Command::new(launcher);
    command
        .env("XDG_CACHE_HOME", dir.path())
        .args(["cat", "/proc/self/maps"]);
    let output = command.output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("/libsoft_kvm-"),
        "{output:?}"
    );
}

#[test]
fn launcher_chooses_preload_or_server_by_vmm_binary_and_arguments() {
    let directory = tempfile::tempdir().unwrap();
    let go = &b"\x7fELF\x02\0\0\0\x04\0\0\0Go\0\0"[..];
    for (line, content, expected) in [
        ("debos", go, "PreferServer"),
        ("qemu-kvm -sandbox on,spawn=deny", b"", "PreferServer"),
        ("qemu-kvm -sandbox off", b"", "Preload"),
        (
            "qemu-kvm -sandbox enable=off,enable=on",
            b"",
            "PreferServer",
        ),
        ("qemu-kvm -sandbox enable=off", b"", "Preload"),
        ("kvm -sandbox off --sandbox on", b"", "PreferServer"),
        ("nice -n 5 kvm -sandbox on", b"", "PreferServer"),
        ("env A=1 nice kvm -sandbox on", b"", "PreferServer"),
        ("env -C / kvm -sandbox on", b"", "PreferServer"),
        ("env SOFT_KVM_TRANSPORT=preload debos", b"", "Preload"),
        ("nice debos", b"", "PreferServer"),
        ("nice kvm", b"", "Preload"),
        ("gdb --args kvm -sandbox on", b"", "Preload"),
        ("nice gdb --args kvm -sandbox on", b"", "Preload"),
        ("cloud-hypervisor", b"", "PreferServer"),
        ("cloud-hypervisor --seccomp=false", b"", "Preload"),
    ] {
        let words: Vec<_> = line.split(' ').collect();
        std::fs::write(directory.path().join(words[0]), content).unwrap();
        let output = launcher()
            .env("PATH", directory.path())
            .env("RUST_LOG", "kvm_launcher=debug")
            .env_remove("SOFT_KVM_TRANSPORT")
            .args(words)
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&format!("transport {expected},")),
            "{line}: {output:?}"
        );
    }
}

#[test]
#[ignore = "system test"]
fn preloaded_library_fails_or_warns_if_the_requested_sandbox_is_missing() {
    test_support::require!(program "perl");
    for (transport, sandbox, errno, message) in [
        ("server", "off", libc::EPERM, "requires the sandbox"),
        ("Server", "off", libc::EPERM, "cannot be \"Server\""),
        ("", "on", 0, "not in the server's sandbox"),
        ("", "off", 0, ""),
        ("preload", "on", 0, ""),
    ] {
        let output = launcher()
            .env("SOFT_KVM_TRANSPORT", "preload")
            .args([
                "env",
                "LC_ALL=C",
                &format!("SOFT_KVM_TRANSPORT={transport}"),
            ])
            .args(["perl", "-e", CREATE_VM, "--", "-sandbox", sandbox])
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.stdout, errno.to_string().as_bytes(), "{output:?}");
        assert!(errors.contains(message), "{output:?}");
        assert_eq!(errors.is_empty(), message.is_empty(), "{output:?}");
    }
}

#[test]
#[ignore = "system test"]
fn preloaded_library_still_requires_sandbox_after_vmm_clears_its_environment() {
    test_support::require!(program "perl");
    let output = launcher()
        .env("SOFT_KVM_TRANSPORT", "preload")
        .args(["env", "SOFT_KVM_TRANSPORT=server", "perl", "-e"])
        .arg(format!("delete $ENV{{SOFT_KVM_TRANSPORT}}; {CREATE_VM}"))
        .output()
        .unwrap();
    let refused = libc::EPERM.to_string();
    assert_eq!(output.stdout, refused.as_bytes(), "{output:?}");
}

/// Checks that the server still handles the VM, by asserting that the preloaded library prints no
/// warning.
#[test]
#[ignore = "system test"]
fn sandbox_survives_a_cleared_environment() {
    let perl = test_support::require!(program "perl");
    test_support::require!("kvm-server", crate::server::probe());
    for backend in ["SOFT_KVM=", "SOFT_KVM=soft"] {
        let output = crate::server::launcher()
            .args(["env", "-i", backend, env!("CARGO_BIN_EXE_softmetal-kvm")])
            .arg(&perl)
            .args(["-e", CREATE_VM, "--", "-sandbox", "on"])
            .output()
            .unwrap();
        assert!(
            output.stdout == b"0" && output.stderr.is_empty(),
            "{output:?}"
        );
    }
}

#[test]
#[ignore = "system test"]
fn gvisor_is_refused_with_the_cause() {
    test_support::require!(program "perl");
    let output = launcher()
        .env("SOFT_KVM_TRANSPORT", "server")
        .args([
            "bash",
            "-c",
            "exec -a runsc-sandbox perl -e \"$0\"",
            CREATE_VM,
        ])
        .output()
        .unwrap();
    assert_ne!(output.stdout, b"0");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("--platform=systrap"),
        "{output:?}"
    );
}

#[test]
#[ignore = "system test"]
fn vmm_with_address_sanitizer_runs_and_is_checked() {
    test_support::require!(program "cc");
    let directory = tempfile::tempdir().unwrap();
    let (source, vmm) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sanitized_vmm.c"),
        directory.path().join("vmm"),
    );
    if !Command::new("cc")
        .args(["-std=gnu23", "-fsanitize=address", source, "-o"])
        .arg(&vmm)
        .status()
        .unwrap()
        .success()
    {
        test_support::skip("gcc", "cannot build with AddressSanitizer");
        return;
    }
    for transport in ["preload", "server"] {
        let mut command = launcher();
        let output = command
            .env("SOFT_KVM_TRANSPORT", transport)
            .arg(&vmm)
            .output()
            .unwrap();
        assert!(output.status.success(), "{transport}: {output:?}");
        let output = command.arg("overflow").output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("heap-buffer-overflow"),
            "{output:?}"
        );
    }
}
