//! The subcommands of the `softmetal` executable. The other modules test guests and their options.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use test_support::require;

use crate::common::SOFTMETAL;

fn softmetal(line: &str) -> Command {
    let mut command = Command::new(SOFTMETAL);
    command.args(line.split(' ')).env_remove("RUST_LOG");
    command
}

/// Checks the exit code, and returns standard output followed by standard error.
fn output(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn run_boots_and_logs_on_request() {
    let mut command = softmetal("run --engine dbt --guest embedded");
    let text = output(&mut command, 0);
    assert!(
        text.contains("the sum is right") && !text.contains("DEBUG"),
        "{text}"
    );
    let text = output(command.env("RUST_LOG", "softmetal=debug"), 0);
    assert!(text.contains("building a VM: --memory=512"), "{text}");
}

#[test]
fn errors_name_the_subcommand() {
    for (line, code) in [
        ("run -k /missing/a -k /missing/b", 2),
        ("count /missing", 2),
        ("races --source /missing x", 2),
        ("docker --direct", 2),
        ("qemu -daemonize", 1),
        ("kvm /missing", 127),
        ("man /dev/null/x", 2),
    ] {
        let prefix = format!("softmetal {}: ", line.split(' ').next().unwrap());
        let text = output(&mut softmetal(line), code);
        assert!(text.contains(&prefix), "{text}");
    }
}

#[test]
fn mistyped_subcommand_suggests_the_nearest() {
    for (typed, meant) in [
        ("rn", "run"),
        ("rnu", "run"),
        ("km", "kvm"),
        ("kern", "kernels"),
    ] {
        let text = output(&mut softmetal(typed), 2);
        assert!(text.contains(&format!("exists: '{meant}'")), "{text}");
    }
}

#[test]
fn doctor_does_not_probe_kvm_that_is_ruled_out() {
    let text = output(softmetal("doctor").env("SOFT_KVM", "soft"), 0);
    assert!(text.contains("KVM: not probed"), "{text}");
}

#[test]
fn doctor_subcommand_suggests_a_remedy_for_each_missing_requirement() {
    let dir = tempfile::tempdir().unwrap();
    let doctor = || output(softmetal("doctor").env("PATH", dir.path()), 0);
    let text = doctor();
    for expected in [
        " KVM: ",
        " native execution: ",
        " package source: ",
        "gap  QEMU",
        "install the package",
    ] {
        assert!(text.contains(expected), "{text}");
    }
    symlink(SOFTMETAL, dir.path().join("qemu-system-x86_64")).unwrap();
    assert!(doctor().contains("is softmetal under QEMU's name"));
}

#[test]
#[cfg(feature = "embedded-kvm")]
fn kvm_extracts_library_to_private_directory() {
    let bin = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cache = tempfile::tempdir().unwrap();
    // Use a hard link rather than a copy. Another test's child process could inherit the copy's
    // write descriptor, which would make executing it fail.
    fs::hard_link(SOFTMETAL, bin.path().join("softmetal")).unwrap();
    let mut command = Command::new(bin.path().join("softmetal"));
    command
        .env("XDG_CACHE_HOME", cache.path())
        .env("TMPDIR", cache.path());
    command.args(["kvm", "cat", "/proc/self/maps"]);
    assert!(output(&mut command, 0).contains("/softmetal/lib/libsoft_kvm-"));

    let dir = cache.path().join("softmetal/lib");
    let library = dir.read_dir().unwrap().next().unwrap().unwrap().path();
    fs::write(&library, "damaged").unwrap();
    assert!(!output(&mut command, 0).contains("cannot be preloaded"));

    fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
    assert!(output(&mut command, 0).contains("/softmetal-lib-"));
    assert!(output(command.env("SOFT_KVM_LIBRARY", &library), 0).contains("/softmetal/lib/"));
    assert!(output(command.env("SOFT_KVM_LIBRARY", &dir), 126).contains("is not a file"));
}

#[test]
#[ignore = "system test"]
fn package_installs_man_pages_and_completions() {
    require!(program "xz");
    let dir = tempfile::tempdir().unwrap();
    // Use small dummy binaries, so that the archive is quick to compress.
    let script = r#"
        printf '#!/bin/sh\nexec "%s" "$@"\n' "$0" > softmetal
        chmod +x softmetal
        cp /bin/true softmetal-kvm
        cp /bin/true libsoft_kvm.so
        "$1" out .
        out/install.sh --prefix home out/*.tar.xz
        home/bin/softmetal --version
        grep -q 'fail.*on.*warning' home/share/man/man1/softmetal-run.1
        grep -q max-races home/share/bash-completion/completions/softmetal
        home/lib/softmetal/install.sh --remove
        test -z "$(find home ! -type d)"
    "#;
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("package.sh");
    let mut shell = Command::new("sh");
    output(
        shell
            .args(["-exc", script, SOFTMETAL])
            .arg(package)
            .current_dir(&dir),
        0,
    );
}

#[test]
fn verbose_run_shows_the_description() {
    let line = "run --guest embedded --engine dbt --memory 96 --rng --timeout 300 --verbose";
    let text = output(&mut softmetal(line), 0);
    for part in [
        "the embedded guest",
        "1 vCPU on the emulator, 96 MiB",
        "RNG",
        "after 300 s",
    ] {
        assert!(text.contains(part), "{text}");
    }
}
