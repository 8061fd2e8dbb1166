//! Snapshot files and recordings.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::require;

use crate::common::{RunOutput, TempFile, boot, kernel, print, run};

/// Runs with console input.
fn run_with_console_input(arguments: &[&str], text: &str) -> RunOutput {
    let mut child = boot(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(text.as_bytes()).unwrap();
    let output: Output = child.wait_with_output().unwrap();
    output.into()
}

#[test]
#[ignore = "system test"]
fn restore_warns_about_a_large_image_that_was_changed_under_its_old_date() {
    require!(program "apt-get");
    let place = TempFile::new("m.vm", b"");
    let image = TempFile::new("large.raw", &vec![0; 32 << 20]);
    let disk = ["--disk", image.path()];
    let saved = run(&[&disk[..], &["--save", place.path(), "--expect", ":/# "]].concat());
    assert_eq!(saved.code, Some(0), "{}", saved.errors);
    let restore_warns = || {
        let arguments = [&disk[..], &["--restore", place.path()]].concat();
        let restored = run_with_console_input(&arguments, "poweroff\n");
        assert_eq!(restored.code, Some(0), "{}", restored.errors);
        restored.errors.contains("only samples of it were compared")
    };
    assert!(!restore_warns());

    let file = File::options().write(true).open(image.path()).unwrap();
    let old_date = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"other", 9 << 20).unwrap();
    file.set_modified(old_date).unwrap();
    assert!(restore_warns());
}

#[test]
#[ignore = "system test"]
fn snapshot_restores_repeatedly() {
    require!(program "apt-get");
    let place = TempFile::new("m.vm", b"");
    let saved = run(&[
        "--net",
        "virtio",
        "--net-queues",
        "--cpus",
        "2",
        "--save",
        place.path(),
        "--expect",
        ":/# ",
    ]);
    assert_eq!(saved.code, Some(0), "{}", saved.errors);
    assert!(saved.errors.contains("saved:   "), "{}", saved.errors);
    for (number, threads) in [("6", &[][..]), ("7", &["--threads"])] {
        // Send traffic from each vCPU, and so on each queue pair.
        let text = format!(
            "echo is $(({number} * 7)); taskset 1 ping -c 1 10.0.2.2; taskset 2 ping -c 1 10.0.2.2
            grep virtio /proc/interrupts; poweroff\n"
        );
        let ended =
            run_with_console_input(&[&["--restore", place.path()], threads].concat(), &text);
        assert_eq!(ended.code, Some(0), "{}", ended.errors);
        let answer = number.parse::<u32>().unwrap() * 7;
        assert!(ended.out.contains(&format!("is {answer}")), "{}", ended.out);
        let answers = ended.out.matches("1 packets received").count();
        assert_eq!(answers, 2, "{}", ended.out);
        for queue in ["input.1", "output.1"] {
            assert!(ended.out.contains(queue), "{}", ended.out);
        }
    }
    let wrong = run(&["--restore", place.path(), "--memory", "64"]);
    assert_eq!(wrong.code, Some(2));
    assert!(
        wrong.errors.contains("leave --memory out"),
        "{}",
        wrong.errors
    );
}

/// They hold the guest's memory and input, and so the caller's variables.
#[test]
fn only_the_owner_can_read_snapshots_and_recordings() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let guest = ["--engine", "dbt", "--guest", "embedded"];
    for options in [
        &["--save", &path("saved.vm"), "--expect", "sum"][..],
        &["--record", &path("recorded.vm")],
    ] {
        let ended = run(&[&guest, options].concat());
        assert_eq!(ended.code, Some(0), "{}", ended.errors);
    }
    for name in ["saved.vm", "recorded.vm", "recorded.vm.log"] {
        let file = dir.path().join(name).metadata().unwrap();
        assert_eq!(file.permissions().mode() & 0o777, 0o600, "{name}");
    }
}

#[test]
fn invalid_snapshot_is_rejected() {
    let file = TempFile::new("notes.txt", &[b'x'; 500]);
    let ended = run(&["--restore", file.path()]);
    assert_eq!(ended.code, Some(2));
    assert!(
        ended.errors.contains("this is not a snapshot"),
        "{}",
        ended.errors
    );
    let ended = run(&["--restore", "no-such-file"]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
}

#[test]
#[ignore = "system test"]
fn recorded_run_replays_identically() {
    require!(program "apt-get");
    for cpus in test_support::sized(vec!["3"], vec!["1", "3"]) {
        let place = TempFile::new("run", b"");
        let record = ["--net", "virtio", "--cpus", cpus, "--record", place.path()];
        let text = "head -c 20 /dev/urandom | md5sum; ping -c 1 10.0.2.2; poweroff\n";
        let recorded = run_with_console_input(&record, text);
        assert_eq!(recorded.code, Some(0), "{}", recorded.errors);
        let again = run(&["--replay", place.path()]);
        assert_eq!(again.code, Some(0), "{}", again.errors);
        assert_eq!(again.out, recorded.out);
        assert!(
            again.errors.contains("to the same final state"),
            "{}",
            again.errors
        );
        // Check that the log stays small. Its budget is 0.02 bytes per 1000 instructions, plus the
        // input.
        let log = std::fs::metadata(format!("{}.log", place.path()))
            .unwrap()
            .len();
        assert!(log < 10_000, "{log}");
    }
}

/// A kernel that prints one letter and hangs.
fn hanging_kernel() -> TempFile {
    let image = kernel(|a| {
        a.mov(iced_x86::code_asm::eax, u32::from(b'h')).unwrap();
        print(a);
        let mut forever = a.create_label();
        a.set_label(&mut forever).unwrap();
        a.jmp(forever).unwrap();
    });
    TempFile::new("hanging.elf", &image)
}

/// Records a hanging guest, and signals the run once `is_enough` accepts the log.
fn record_until(file: &str, signal: Signal, is_enough: impl Fn(u64) -> bool) {
    let guest = hanging_kernel();
    let mut child = boot(&["--kernel", guest.path(), "--record", file])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut letter = [0];
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut letter).unwrap();
    assert_eq!(letter, *b"h");
    let log = format!("{file}.log");
    while !is_enough(std::fs::metadata(&log).unwrap().len()) {
        std::thread::yield_now();
    }
    kill_process(Pid::from_child(&child), signal).unwrap();
    let status = child.wait().unwrap();
    assert_eq!(status.signal(), Some(signal.as_raw()));
}

/// The size of a log without events.
const EMPTY: u64 = 80;

#[test]
fn recording_interrupted_by_a_signal_can_be_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run").to_str().unwrap().to_owned();
    let assert_replays = |message: &str| {
        let again = run(&["--replay", &file]);
        assert_eq!((again.code, &*again.out), (Some(0), "h"), "{again:?}");
        assert!(again.errors.contains(message), "{again:?}");
    };
    record_until(&file, Signal::TERM, |_| true);
    assert_replays("to the same final state");

    // After SIGKILL, the recording still replays. At most its last second is lost.
    record_until(&file, Signal::KILL, |length| length > EMPTY);
    assert_replays("the recording was cut off there");

    // Replaying must fail with a corrupt log, and with a log that has no events.
    let log = format!("{file}.log");
    let mut bytes = std::fs::read(&log).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&log, &bytes).unwrap();
    let damaged = run(&["--replay", &file]);
    assert_eq!(damaged.code, Some(1));
    assert!(
        damaged.errors.contains("the log is damaged after 80 bytes"),
        "{}",
        damaged.errors
    );
    std::fs::write(&log, &bytes[..80]).unwrap();
    let nothing = run(&["--replay", &file]);
    assert_eq!(nothing.code, Some(1));
    assert!(
        nothing.errors.contains("nothing to play"),
        "{}",
        nothing.errors
    );
}

#[test]
fn rejected_recording_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run");
    let record = ["--guest", "embedded", "--record", file.to_str().unwrap()];
    for refused in [["--engine", "kvm"], ["--disk", "no-such-file"]] {
        let ended = run(&[&record[..], &refused].concat());
        assert_eq!(ended.code, Some(2), "{}", ended.errors);
        assert_eq!(names(dir.path()), Vec::<String>::new());
    }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect()
}
