//! A statically linked VMM without a C library, under its own seccomp filter.

use std::io::Write;

use super::*;

std::arch::global_asm!(include_str!("static_vmm.s"));

unsafe extern "C" {
    /// The whole ELF file.
    safe static STATIC_VMM: [u8; 1024];
}

#[test]
fn statically_linked_vmm_runs_under_its_own_seccomp_filter() {
    test_support::require!("kvm-server", probe());
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // Write the file from a subprocess. Otherwise another test's child could inherit the writable
    // descriptor, and `execve` would fail.
    let mut writer = Command::new("sh")
        .args(["-c", "cat > vmm && chmod +x vmm"])
        .current_dir(&directory)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    writer.stdin.take().unwrap().write_all(&STATIC_VMM).unwrap();
    assert!(writer.wait().unwrap().success());
    let mut command = launcher();
    command
        .env_remove(TRANSPORT)
        .arg(directory.path().join("vmm"));
    let output = command.output().unwrap();
    assert_eq!((output.status.code(), &*errors(&output)), (Some(42), ""));
    let output = command.env(TRANSPORT, "preload").output().unwrap();
    assert!(
        output.status.code() == Some(126) && errors(&output).contains("linked statically"),
        "{output:?}"
    );
}
