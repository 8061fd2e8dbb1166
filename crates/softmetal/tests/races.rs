//! `softmetal races`, with a program that has an occasional race. Skipped without apt.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use test_support::require;

use crate::common::{RunOutput, SOFTMETAL};

fn softmetal(dir: &tempfile::TempDir, arguments: &[&str]) -> RunOutput {
    let mut command = Command::new(SOFTMETAL);
    command
        .current_dir(dir)
        .args(arguments)
        .output()
        .unwrap()
        .into()
}

#[test]
#[ignore = "system test"]
fn lost_update_is_found_and_replayed() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    // Two subshells increment a counter without a lock. The second starts slightly later, so the
    // first has usually finished by then. Printing output also gives the search some coverage of a
    // kernel module.
    let add = "read n < count; echo $((n + 1)) > count";
    let script = format!(
        "#!/bin/sh\necho 0 > count\n({add}) &\n(:); ({add})\nwait\necho added > /dev/stdout\n[ -p /dev/stdout ] || exit 8\nread n < count\n[ $n = 2 ] || exit 9\n"
    );
    std::fs::write(dir.path().join("both"), &script).unwrap();
    let found = softmetal(
        &dir,
        &[
            "races",
            "--time=5m",
            "--max-races=1",
            "--report=out",
            "--run",
            "sh ./both",
        ],
    );
    assert_eq!(found.code, Some(1), "{found:?}");
    assert!(
        found.errors.contains("the program ended with code 9"),
        "{found:?}"
    );
    assert!(found.errors.contains("functions of virtio"), "{found:?}");
    let read = |name| std::fs::read_to_string(dir.path().join("out/race-1").join(name)).unwrap();
    assert_eq!(read("program/both"), script);
    assert!(read("run.sh").contains("sh -c 'sh ./both' || exit"));
    let report = read("report.txt");
    for part in [
        "Linux version",
        "ended with code 9",
        "no delay patch",
        &script,
    ] {
        assert!(report.contains(part), "{part}: {report}");
    }
    let again = softmetal(&dir, &["run", "--replay", "race-1.vm"]);
    assert_eq!(again.code, Some(0), "{again:?}");
    let finding = "ends in a race: the program ended with code 9";
    assert!(again.errors.contains(finding), "{again:?}");
    assert!(
        again.errors.contains("to the same final state"),
        "{again:?}"
    );
}

#[test]
#[ignore = "long test"]
fn long_power_off_under_every_schedule_is_no_race() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let ended = softmetal(
        &dir,
        &["races", "--time=5m", "--run", "sleep 1; poweroff -f"],
    );
    let reason = "the guest powered off, also under the default schedule";
    assert!(ended.errors.contains(reason), "{ended:?}");
}

#[test]
fn invalid_race_search_options_are_rejected_with_reason() {
    let dir = tempfile::tempdir().unwrap();
    let none = softmetal(&dir, &["races"]);
    assert_eq!(none.code, Some(2));
    assert!(
        none.errors.contains("softmetal races needs a program"),
        "{none:?}"
    );
    let unknown = softmetal(&dir, &["races", "--", "./no-such-program"]);
    assert_eq!(unknown.code, Some(2));
    assert!(
        unknown
            .errors
            .contains("there is no program ./no-such-program"),
        "{unknown:?}"
    );
    let alone = softmetal(&dir, &["races", "--pairs"]);
    assert_eq!(alone.code, Some(2));
    assert!(alone.errors.contains("there is none"), "{alone:?}");
    std::fs::write(dir.path().join("positions"), "text").unwrap();
    for (option, value, reason) in [
        (
            "--check",
            "race-1.vm",
            "needs a race's directory from --report",
        ),
        ("--check", ".", "line 1 is not"),
        ("--report", "positions/out", "cannot create"),
        ("--source", "positions", "is not a directory"),
    ] {
        let wrong = softmetal(&dir, &["races", option, value, "--run", "true"]);
        assert_eq!(wrong.code, Some(2));
        assert!(wrong.errors.contains(reason), "{wrong:?}");
    }
}

#[test]
#[ignore = "long test"]
fn long_race_check_passes_only_if_all_code_locations_are_reached() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let check = |function: &str| {
        let positions = format!("\tvfs_write\tvfs_write\t\t0\t\n\t{function}\t{function}\t\t0\t\n");
        std::fs::write(dir.path().join("positions"), positions).unwrap();
        let program = "while :; do echo > /dev/null; done";
        softmetal(
            &dir,
            &["races", "--time=30", "--check", ".", "--run", program],
        )
    };
    let passed = check("write_null");
    assert_eq!(passed.code, Some(0), "{passed:?}");
    assert!(passed.errors.contains("check passed"), "{passed:?}");
    let incomplete = check("read_zero");
    assert_eq!(incomplete.code, Some(3), "{incomplete:?}");
    assert!(
        incomplete.errors.contains("read_zero: never reached"),
        "{incomplete:?}"
    );
}

#[test]
#[ignore = "long test"]
fn long_race_search_runs_every_program_in_directory() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("crash");
    std::fs::write(&program, "#!/bin/sh\necho c >&3\n").unwrap();
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let prepare = "exec 3> /proc/sysrq-trigger";
    let found = softmetal(&dir, &["races", "--time=5", "--pairs", "--run", prepare]);
    assert_eq!(found.code, Some(1), "{found:?}");
    assert!(found.errors.contains("crash twice: panic"), "{found:?}");
    assert!(found.errors.contains("of 1 of 1 pairs"), "{found:?}");
}
