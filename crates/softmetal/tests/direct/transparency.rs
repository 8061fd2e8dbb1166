//! Tests that a program gives the same results under native execution as under translation.

use test_support::{require, skip};

use super::{NO_CPUID_FAULT, NO_MASKS, counter, pin_to_last_cpu};
use crate::common::{RunOutput, TempFile, boot, compile, run};

#[test]
#[ignore = "system test"]
fn native_programs_see_unpatched_code_and_vcpu() {
    let given = TempFile::new("transparency.c", include_bytes!("transparency.c"));
    require!(program "apt-get");
    if compile(&given, &["-O1", "-static", "-pthread"]).is_none() {
        return;
    }
    let program = [
        "--counters",
        "--share",
        given.dir().to_str().unwrap(),
        "--run",
        "./program",
    ];
    let translated = run(&[&["--direct=off"], &program[..]].concat());
    // 74666f73 is "soft" in little-endian ASCII, the start of the CPUID brand string.
    let known = "operand a20f\ntable 2464ae0fa20fc031\nown_code a20f\nbeside_code 7f0d7d6fa20f\n\
        brand 74666f73\nhidden 74666f73\ncrossing 74666f73\n"
        .to_owned()
        + &"rewritten 74666f73\n".repeat(5);
    assert!(
        translated.out.starts_with(&known) && translated.out.contains("smsw"),
        "{translated:?}"
    );
    for (no_fault, vcpus) in [("0", &[][..]), ("1", &["--cpus=2", "--threads"])] {
        let mut command = boot(&[&["--direct=0"], vcpus, &program].concat());
        if vcpus.is_empty() {
            command = pin_to_last_cpu(&command);
        }
        let native: RunOutput = command
            .env(NO_CPUID_FAULT, no_fault)
            .env(NO_MASKS, no_fault)
            .output()
            .unwrap()
            .into();
        if native.errors.contains("does not let a stub process") {
            return skip("native-execution", &native.errors);
        }
        assert_eq!(
            native.out, translated.out,
            "{NO_CPUID_FAULT}={no_fault}: {}",
            native.errors
        );
        assert!(counter(&native, "system calls and exceptions") > 100);
    }
}

/// To save a boot, this test also checks the CPU model and the perf map of a native run.
#[test]
#[ignore = "system test"]
fn native_clock_reads_are_monotonic_and_do_not_trap() {
    let given = TempFile::new("clock.c", include_bytes!("clock.c"));
    require!(program "apt-get");
    require!("avx2", is_x86_feature_detected!("avx2"));
    if compile(&given, &["-O1", "-static"]).is_none() {
        return;
    }
    let script =
        "./program; grep 'cpu family' /proc/cpuinfo; dmesg | grep -c 'unchecked MSR'; true";
    let directory = given.dir().to_str().unwrap();
    let ended = run(&[
        "--direct=0",
        "--x86-64-v3",
        "--perf-map",
        "--counters",
        "--share",
        directory,
        "--run",
        script,
    ]);
    if ended.errors.contains("does not let a stub process") {
        return skip("native-execution", &ended.errors);
    }
    let expected = "backwards 0, stands still 0, changed 0\nforbidden\ncpu family\t: 25\n0\n";
    assert_eq!(ended.out, expected, "{}", ended.errors);
    // Without protection keys, each of the 100,000 clock reads traps, so check the trap count only
    // if the host has them.
    let has_keys = std::fs::read_to_string("/proc/cpuinfo")
        .unwrap()
        .contains(" ospke");
    let stops = counter(&ended, "system calls and exceptions");
    assert!(stops < 30_000 || !has_keys, "{stops}");

    let map = ended
        .errors
        .lines()
        .find_map(|line| line.strip_prefix("perf:"))
        .unwrap()
        .trim();
    let names = std::fs::read_to_string(map).unwrap();
    std::fs::remove_file(map).unwrap();
    assert!(names.matches(" guest:0xffffffff").count() > 10_000);
}

/// A program that touches many pages backed by the guest's zero page, each of which needs a
/// separate host mapping. It counts the pages both in a register and in memory. The counts differ
/// if it resumes with stale registers.
const MANY_MAPPINGS: &[u8] = br#"
#include <stdio.h>
#include <sys/mman.h>
// Without protection keys, a page that also has glibc's CPUID would be translated.
__attribute__((section("own_page"), aligned(4096)))
int main(void) {
    volatile long counted = 0;
    for (int area = 0; area < 300; area++) {
        int rights = area % 2 ? PROT_READ : PROT_READ | PROT_EXEC;
        volatile char *zeroes = mmap(0, 1 << 20, rights, MAP_PRIVATE | MAP_ANON | MAP_POPULATE, -1, 0);
        for (int page = 0; page < 256; page++) counted += 1 + zeroes[page << 12];
    }
    printf("%ld\n", counted);
}
"#;

#[test]
#[ignore = "long test"]
fn long_native_program_continues_after_host_mmap_fails() {
    let limit = std::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    require!("default-max-map-count", limit.trim() == "65530");
    let given = TempFile::new("many.c", MANY_MAPPINGS);
    require!(program "apt-get");
    if compile(&given, &["-O1", "-static"]).is_none() {
        return;
    }
    let directory = given.dir().to_str().unwrap();
    let ended = run(&[
        "--direct=0",
        "--counters",
        "--share",
        directory,
        "--run",
        "./program",
    ]);
    if ended.errors.contains("does not let a stub process") {
        return skip("native-execution", &ended.errors);
    }
    assert_eq!(ended.out, "76800\n", "{}", ended.errors);
    assert!(counter(&ended, "could not map memory") > 0);
}
