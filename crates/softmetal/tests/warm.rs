//! `--warm`. Skipped without apt.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use test_support::require;

use crate::common::{BOOT, RunOutput, boot, run};

#[test]
#[ignore = "system test"]
fn warm_run_reuses_snapshot() {
    require!(program "apt-get");
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let run_in = |dir: &tempfile::TempDir, code: u8| -> RunOutput {
        let script = format!(
            "pwd; date +%s; od -An -N 8 -tx8 /dev/urandom; echo $$ > new; stat -f -c %t . /; echo error >&2; exit {code}"
        );
        let mut command = boot(&["--warm", "--verbose", "--", "sh", "-c", &script]);
        command.current_dir(dir).output().unwrap().into()
    };
    // The first run may create the snapshot. The second reuses it from another directory.
    let (first, second) = (run_in(&here, 0), run_in(&there, 7));
    assert_eq!((first.code, second.code), (Some(0), Some(7)), "{second:?}");
    assert!(!second.errors.contains("creating a snapshot"), "{second:?}");
    assert!(second.errors.contains("error\n"), "{second:?}");
    let native = [
        "programs run natively",
        "all programs are translated, since",
    ];
    assert!(
        native.iter().any(|text| second.errors.contains(text)),
        "{second:?}"
    );
    let (first, second): (Vec<_>, Vec<_>) =
        (first.out.lines().collect(), second.out.lines().collect());
    assert_eq!(first[0], here.path().to_str().unwrap());
    assert_eq!(second[0], there.path().to_str().unwrap());
    assert!(here.path().join("new").exists() && there.path().join("new").exists());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let seconds: u64 = second[1].parse().unwrap();
    assert!(now.as_secs().abs_diff(seconds) < 60, "{seconds}");
    assert_ne!(first[2], second[2]);
    assert_eq!(second[3..], ["65735546"; 2], "FUSE_SUPER_MAGIC");
}

#[test]
#[ignore = "system test"]
fn warm_run_keeps_the_kernel_and_reseeds_it() {
    require!(program "apt-get");
    let script = "uname -r; od -An -N 8 -tx8 /dev/urandom";
    let [cold, first, second] =
        ["--cpus=1", "--warm", "--warm"].map(|option| run(&[option, "--run", script]));
    assert_eq!(first.code, Some(0), "{first:?}");
    assert_eq!(cold.out.lines().next(), first.out.lines().next());
    assert_ne!(first.out, second.out);
}

#[test]
#[ignore = "system test"]
fn each_kernel_reads_the_input_file() {
    require!(program "apt-get");
    let mut command = boot(&["--warm", "-k6.1", "-k6.1", "--run", "head -n 1"]);
    command.stdin(std::fs::File::open("Cargo.toml").unwrap());
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.out, "[package]\n[package]\n", "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn timeout_of_the_boot_has_the_timeout_code() {
    require!(program "apt-get");
    // This guest never gets ready for commands.
    let options = [
        "--append=rdinit=/none root=/dev/vdz rootwait",
        "--timeout=1",
        "--timeout-code=9",
        "--",
        "true",
    ];
    for mode in ["--warm", "--count"] {
        let ended = RunOutput::from(Command::new(BOOT).arg(mode).args(options).output().unwrap());
        assert_eq!(ended.code, Some(9), "{ended:?}");
        assert!(
            ended.errors.contains("while creating the snapshot"),
            "{ended:?}"
        );
    }
}

#[test]
fn warm_requires_command() {
    let ended = run(&["--warm"]);
    assert_eq!(ended.code, Some(2));
    assert!(ended.errors.contains("--warm needs commands"), "{ended:?}");
    let ended = run(&["--warm", "--disk", "x.img", "--run", "true"]);
    assert_eq!(ended.code, Some(2));
}

#[test]
#[ignore = "long test"]
fn long_a_warm_run_is_deterministic_with_icount() {
    require!(program "apt-get");
    let random = "od -An -N 8 -tx8 /dev/urandom";
    let [first, second] = [(); 2].map(|()| run(&["--warm", "--icount", "--run", random]));
    assert_eq!(first.code, Some(0), "{first:?}");
    assert!(first.out.contains("final state"), "{first:?}");
    assert_eq!(first.out, second.out);
}
