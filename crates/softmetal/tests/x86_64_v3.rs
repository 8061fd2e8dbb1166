//! Runs programs built for x86-64-v3 in the Debian guest. Skipped without apt or gcc, or if the
//! host CPU lacks x86-64-v3.

use std::process::Command;

use test_support::require;

use crate::common::{RunOutput, TempFile, boot, compile, run};

/// A program that computes sums with AVX2, FMA and BMI2 instructions.
const PROGRAM: &[u8] = br#"
#include <stdint.h>
#include <stdio.h>
int main(void) {
    static float x[1000], y[1000];
    static int32_t a[1000];
    uint64_t bits = 1;
    float sum = 0;
    int64_t all = 0;
    for (int i = 0; i < 1000; i++) x[i] = i * 0.25f, y[i] = 1, a[i] = i;
    for (int turn = 0; turn < 200; turn++)
        for (int i = 0; i < 1000; i++) {
            y[i] = 0.5f * y[i] + x[i];
            a[i] = a[i] * 5 ^ (a[i] >> 3);
        }
    for (int i = 0; i < 1000; i++) {
        sum += y[i];
        all += a[i];
        bits = (bits << (a[i] & 63)) + (bits & -bits) + __builtin_ctzll(bits | 1ull << 40);
    }
    printf("sums %.3f %ld %lu\n", sum, (long)all, (unsigned long)bits);
}
"#;

pub(crate) fn has_v3() -> bool {
    is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("fma")
        && is_x86_feature_detected!("f16c")
        && is_x86_feature_detected!("bmi2")
        && is_x86_feature_detected!("movbe")
}

#[test]
#[ignore = "system test"]
fn v3_program_matches_host() {
    require!("avx2", has_v3());
    require!(program "apt-get");
    let given = TempFile::new("sums.c", PROGRAM);
    let Some(program) = compile(&given, &["-O3", "-march=x86-64-v3", "-static"]) else {
        return;
    };
    let expected = Command::new(&program).output().unwrap().stdout;
    let expected = String::from_utf8(expected).unwrap();
    assert!(expected.starts_with("sums "), "{expected}");
    let dir = format!("{}:ro", given.dir().display());
    for count in test_support::sized(vec!["2"], vec!["1", "2"]) {
        let ended = run(&[
            "--x86-64-v3",
            "--cpus",
            count,
            "--share",
            &dir,
            "--run",
            "/mnt/program > /tmp/other & /mnt/program; wait; cat /tmp/other",
        ]);
        assert_eq!(ended.code, Some(0), "{}", ended.errors);
        let found = ended.out.matches(expected.trim()).count();
        assert_eq!(found, 2, "{expected}{}", ended.out);
    }
    // Host programs get x86-64-v3 by default, except with `--setup=minimal`.
    let host_program = |setup| {
        let mut command = boot(&["--cold", "--direct=off", setup, "--", "./program"]);
        RunOutput::from(command.current_dir(given.dir()).output().unwrap())
    };
    assert_eq!(host_program("--setup=full").out, expected);
    let ended = host_program("--setup=minimal");
    assert!(ended.errors.contains("add --x86-64-v3"), "{ended:?}");
}

#[test]
fn kvm_engine_rejects_v3() {
    let ended = run(&["--guest", "embedded", "--x86-64-v3", "--engine", "kvm"]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
    assert!(ended.errors.contains("--x86-64-v3"), "{}", ended.errors);
}
