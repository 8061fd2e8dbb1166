//! The default Debian guest. Skipped without apt.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use linux_guests::{Flavour, debian};
use test_support::require;

use crate::common::{SOFTMETAL, TempFile, boot, run};

/// Whether the output has these lines consecutively.
fn has_lines(out: &str, lines: &[&str]) -> bool {
    let all: Vec<_> = out.lines().map(str::trim).collect();
    all.windows(lines.len()).any(|found| found == lines)
}

/// The output of commands in the Debian guest.
fn guest_command_output(arguments: &[&str], commands: &str) -> Option<String> {
    require!(program "apt-get");
    let ended = run(&[arguments, &["--run", commands]].concat());
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.out, ended.errors);
    Some(ended.out)
}

#[test]
#[ignore = "system test"]
fn input_during_boot_is_preserved() {
    require!(program "apt-get");
    let mut child = boot(&[])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let typed = b"echo first $((6 * 7))\npoweroff\n";
    child.stdin.take().unwrap().write_all(typed).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("first 42"), "{text}");
    assert_eq!(output.status.code(), Some(0), "{text}");
}

#[test]
#[ignore = "system test"]
fn guest_has_standard_etc_files_and_mounts() {
    let commands = "ping -c 1 localhost > /dev/null && id -un && stat -c %a /tmp /dev/shm \
                    && grep -c -E 'devpts|/dev/shm' /proc/mounts && grep root /etc/group";
    let Some(out) = guest_command_output(&[], commands) else {
        return;
    };
    assert!(
        has_lines(&out, &["root", "1777", "1777", "2", "root:x:0:"]),
        "{out}"
    );
}

#[test]
#[ignore = "system test"]
fn clock_and_rng_initialize_early() {
    let commands = "dmesg | grep -E 'crng init done|TSC'; head -c 8 /dev/urandom | wc -c";
    let Some(out) = guest_command_output(&["--icount"], commands) else {
        return;
    };
    assert!(out.contains("Fast TSC calibration using PIT"), "{out}");
    // The RNG is ready before any device can supply entropy.
    assert!(
        out.contains("[    0.000000] random: crng init done"),
        "{out}"
    );
}

#[test]
#[ignore = "system test"]
fn each_vm_has_distinct_rng_seed() {
    let commands = "cat /proc/sys/kernel/random/boot_id";
    let id = |arguments: &[&str]| {
        let out = guest_command_output(arguments, commands)?;
        let is_id = |line: &&str| line.len() == 36 && line.split('-').count() == 5;
        let found = out.lines().map(str::trim).find(is_id).map(str::to_owned);
        Some(found.expect(&out))
    };
    let (Some(first), Some(second)) = (id(&[]), id(&[])) else {
        return;
    };
    assert_ne!(first, second);
}

#[test]
#[ignore = "system test"]
fn icount_run_is_deterministic() {
    // Cover delayed and immediate translation, with one vCPU and with several.
    for processors in test_support::sized(vec!["2"], vec!["1", "2"]) {
        let run = |translate: &str| {
            let arguments = [
                "--icount",
                "--cpus",
                processors,
                "--translate-after",
                translate,
            ];
            guest_command_output(&arguments, "cat /proc/sys/kernel/random/boot_id")
        };
        assert_eq!(run("16"), run("1"));
    }
}

#[test]
#[ignore = "system test"]
fn vcpus_run_in_parallel() {
    let commands = "for n in 1 2 3 4; do head -c 3000000 /dev/zero | sha256sum & done; wait; nproc";
    if let Some(out) = guest_command_output(&["--cpus", "2", "--threads"], commands) {
        let digest = "35bce4eae54ec8e6cc2868baa8d157914d6ae2858811b4cc0c078c94460fa26f";
        assert_eq!(out.matches(digest).count(), 4, "{out}");
        assert!(has_lines(&out, &["2"]), "{out}");
    }
}

#[test]
#[ignore = "system test"]
fn aps_start_late_unless_maxcpus_is_set() {
    let commands = "nproc; cat /sys/kernel/rcu_expedited; dmesg | grep -o 'Brought up.*'
        dmesg | grep -c 'switching to SMP code' | sed 's/^/patched /'";
    for (append, booted) in [("quiet", "1 CPU"), ("maxcpus=2", "2 CPUs")] {
        if let Some(out) =
            guest_command_output(&["--cpus=3", "--threads", "--append", append], commands)
        {
            let running = if append == "quiet" { "3" } else { "2" };
            let booted = format!("Brought up 1 node, {booted}");
            assert!(
                has_lines(&out, &[running, "0", &booted, "patched 0"]),
                "{out}"
            );
        }
    }
}

#[test]
#[ignore = "system test"]
fn linux_detects_disk() {
    let mut disk = b"sector 0".to_vec();
    disk.resize(1 << 20, 0);
    let disk = TempFile::new("disk.img", &disk);
    let commands =
        "head -c 8 /dev/sda; echo; echo changed > /dev/sda; sync; head -c 7 /dev/sda; echo";
    let Some(out) = guest_command_output(&["--disk", disk.path()], commands) else {
        return;
    };
    assert!(has_lines(&out, &["sector 0", "changed"]), "{out}");
    assert!(std::fs::read(disk.path()).unwrap().starts_with(b"sector 0"));
}

#[test]
#[ignore = "system test"]
fn fragmented_ping_round_trips() {
    let commands = "ping -c 1 -s 3000 10.0.2.2";
    if let Some(out) = guest_command_output(&["--net", "virtio"], commands) {
        assert!(out.contains("1 packets received"), "{out}");
    }
}

#[test]
#[ignore = "system test"]
fn smp_works_without_acpi() {
    let commands = "nproc; grep -c IO-APIC.*ttyS0 /proc/interrupts";
    let arguments = ["--guest", "full", "--cpus", "2", "--append", "acpi=off"];
    if let Some(out) = guest_command_output(&arguments, commands) {
        assert!(has_lines(&out, &["2", "1"]), "{out}");
    }
}

#[test]
#[ignore = "system test"]
fn intel_timer_matches_crystal_frequency() {
    // On Intel CPUs, Linux reads the timer frequency from CPUID. A timer that ran faster than that
    // would always fire early.
    let arguments = [
        "--icount",
        "--cpu",
        "max-intel",
        "--append",
        "lapic=notscdeadline",
    ];
    let commands = "count() { awk '/LOC:/ { print $2 }' /proc/interrupts; }
        before=$(count); sleep 1; echo interrupts: $(($(count) - before))";
    let Some(out) = guest_command_output(&arguments, commands) else {
        return;
    };
    let count = out
        .split("interrupts: ")
        .nth(1)
        .and_then(|rest| rest.lines().next());
    let count: u32 = count.expect(&out).trim().parse().unwrap();
    assert!((1..100).contains(&count), "{count} in a second");
}

#[test]
#[ignore = "long test"]
fn long_a_guest_with_svm_runs_kvm() {
    require!(program "apt-get");
    // Download the packages on the host first, because the guest has no network.
    debian::obtain_preferred("6.12", Flavour::Cloud, None).unwrap();
    let program = Path::new(SOFTMETAL);
    // Share cargo's target directory, which holds the package cache of the inner run.
    let target = program.parent().and_then(Path::parent).unwrap();
    let inside = format!(
        "grep -o -m1 npt /proc/cpuinfo; {0} run --engine kvm --cpus 2 --run nproc; \
         {0} run --engine kvm --clusters --run 'uname -s'",
        program.display()
    );
    let host = ["--svm", "--memory", "1024", "--host-tools", "--share"];
    let run_inside = [target.to_str().unwrap(), "--run", &inside];
    let ended = run(&[&host[..], &run_inside].concat());
    assert_eq!(ended.code, Some(0), "{}", ended.errors);
    assert_eq!(ended.out, "npt\n2\nLinux\n", "{}", ended.errors);
}

#[test]
fn exit_clustering_requires_kvm() {
    let ended = run(&["--guest", "embedded", "--engine", "dbt", "--clusters"]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    assert!(ended.errors.contains("--engine kvm"), "{}", ended.errors);
}

#[test]
fn svm_is_rejected_with_incompatible_engine_or_cpu() {
    for (option, value) in [("--engine", "kvm"), ("--cpu", "max-intel")] {
        let ended = run(&["--guest", "embedded", "--svm", option, value]);
        assert_eq!(ended.code, Some(2), "{}", ended.errors);
        assert!(ended.errors.contains("--svm"), "{}", ended.errors);
    }
}
