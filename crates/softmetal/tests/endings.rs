//! Tests each way in which a run can end. A failure must never be reported as success, and the
//! command must get a chance to clean up where possible.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use test_support::{require, sized};

use crate::common::account::{Account, for_each_account};
use crate::common::{TempFile, kernel, run};
use crate::terminal::terminal;

#[derive(Clone, Copy, Debug)]
enum Output {
    Terminal,
    Pipe,
    File,
}

const OUTPUTS: [Output; 3] = [Output::Terminal, Output::Pipe, Output::File];
const PATIENT: &str = "--warm --timeout=300 --grace=300";
/// A script whose outer shell exits immediately on a signal, while its child does the cleanup.
const CLEANS_UP: &str =
    "sh -c 'trap \"sleep 0.2; echo cleaned; exit 0\" HUP INT QUIT TERM USR1 USR2 ALRM
    : > started; while :; do sleep 0.1; done'; true";

/// A run whose command has created the file `started`.
struct Running<'a> {
    account: &'a Account,
    child: Child,
    /// The other end of the terminal or pipe.
    user: Option<(File, JoinHandle<String>)>,
}

impl<'a> Running<'a> {
    fn new(account: &'a Account, output: Output, options: &str, script: &str) -> Self {
        let _ = fs::remove_file(account.path("started"));
        let mut command =
            account.shell(&format!("ulimit -c 0; exec $RUN {options} -- sh -c \"$0\""));
        let (user, stream) = match output {
            Output::Terminal => {
                let (user, terminal) = terminal();
                command.stdin(terminal.try_clone().unwrap());
                (Some(user), terminal)
            }
            Output::Pipe => {
                let (reader, writer) = io::pipe().unwrap();
                (
                    Some(OwnedFd::from(reader).into()),
                    OwnedFd::from(writer).into(),
                )
            }
            Output::File => (None, File::create(account.path("../output")).unwrap()),
        };
        command
            .arg(script)
            .stdout(stream.try_clone().unwrap())
            .stderr(stream);
        let user = user.map(|mut user: File| {
            (
                user.try_clone().unwrap(),
                thread::spawn(move || {
                    let mut text = String::new();
                    // Ignore the error, because reading a terminal fails with EIO once the other
                    // side is closed.
                    let _ = user.read_to_string(&mut text);
                    text
                }),
            )
        });
        let mut running = Self {
            account,
            child: command.spawn().unwrap(),
            user,
        };
        drop(command);
        while !account.path("started").exists() && running.child.try_wait().unwrap().is_none() {
            thread::sleep(Duration::from_millis(10));
        }
        running
    }

    fn signal(self, signal: Signal) -> Self {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        self
    }

    fn wait(mut self) -> (ExitStatus, String) {
        let status = self.child.wait().unwrap();
        let text = match self.user {
            Some((_, reader)) => reader.join().unwrap(),
            None => fs::read_to_string(self.account.path("../output")).unwrap(),
        };
        (status, text)
    }
}

/// Pairs each case with one kind of output, or with every kind if `with_all` is set.
fn cases<T: Copy>(cases: &[T], with_all: bool) -> Vec<(T, Output)> {
    let shifts = 0..if with_all { OUTPUTS.len() } else { 1 };
    shifts
        .flat_map(|shift| {
            cases
                .iter()
                .copied()
                .zip(OUTPUTS.into_iter().cycle().skip(shift))
        })
        .collect()
}

fn signals_reach_the_command(account: &Account, with_all: bool) {
    let signals = [
        Signal::HUP,
        Signal::INT,
        Signal::TERM,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::ALARM,
    ];
    let count = sized(OUTPUTS.len(), signals.len());
    for (signal, output) in cases(&signals[..count], with_all) {
        let (status, text) = Running::new(account, output, PATIENT, CLEANS_UP)
            .signal(signal)
            .wait();
        assert_eq!(status.signal(), Some(signal.as_raw()), "{output:?}: {text}");
        assert!(
            text.contains("cleaned") && !text.contains("sha256"),
            "{signal:?} {output:?}: {text}"
        );
    }
    for (keys, code) in [("\x01x", 1), ("\x03", 130)] {
        let mut running = Running::new(account, Output::Terminal, PATIENT, CLEANS_UP);
        running
            .user
            .as_mut()
            .unwrap()
            .0
            .write_all(keys.as_bytes())
            .unwrap();
        let (status, text) = running.wait();
        assert!(
            status.code() == Some(code) && text.contains("cleaned"),
            "{status}: {text}"
        );
    }
}

fn timeout_reaches_the_command(account: &Account, with_all: bool) {
    for ((), output) in cases(&[()], with_all) {
        // On a busy host, a short timeout ends the run before the command starts.
        let ended = [2, 8, 32, 128].into_iter().find_map(|seconds| {
            let options = format!("--warm --grace=300 --timeout-code=9 --timeout={seconds}");
            let ended = Running::new(account, output, &options, CLEANS_UP).wait();
            account.path("started").exists().then_some(ended)
        });
        let (status, text) = ended.unwrap();
        assert_eq!(status.code(), Some(9), "{text}");
        assert!(
            text.contains("cleaned") && text.contains("timed out"),
            "{text}"
        );
        assert!(
            !text.contains("sha256") && !text.contains("engine:"),
            "{text}"
        );
    }
}

fn crashes_fail(account: &Account, with_all: bool) {
    let crashes = [
        "echo b > /proc/sysrq-trigger",
        "echo 0 > /proc/sys/kernel/printk; echo c > /proc/sysrq-trigger",
        "/proc/1/root/bin/busybox halt -f",
        "/proc/1/root/bin/busybox poweroff -f",
        // The parent is the supervisor.
        "kill -KILL $PPID",
    ];
    for (crash, output) in cases(&crashes, with_all) {
        let script =
            format!("[ -e /proc/1/root/bin/guest-agent ] || exit 7; : > started; {crash}; exit 0");
        let (status, text) = Running::new(account, output, PATIENT, &script).wait();
        let reasons = ["before its commands had ended", "the kernel panicked"];
        assert_eq!(status.code(), Some(1), "{crash} {output:?}: {text}");
        assert!(
            account.path("started").exists() && reasons.iter().any(|reason| text.contains(reason)),
            "{crash}: {text}"
        );
    }
}

fn files_are_left_consistent(account: &Account) {
    require!(program "make");
    require!(program "python3");
    let rule = "out:\n\techo half > out; : > started; sleep 1000\n";
    fs::write(account.path("Makefile"), rule).unwrap();
    // The first case checks that the signal also reaches `timeout`, which moves to its own process
    // group.
    let on_6_1 = format!("{PATIENT} -k 6.1");
    let builds = [(PATIENT, "exec timeout 1000 make"), (&on_6_1, "make")];
    for (options, script) in &builds[..sized(1, 2)] {
        let (_, text) = Running::new(account, Output::Pipe, options, script)
            .signal(Signal::TERM)
            .wait();
        assert!(
            text.contains("Deleting file") && !account.path("out").exists(),
            "{text}"
        );
    }
    let stores = "trap '' TERM; printf old > data; exec python3 -S -c \"import mmap, time
f = open('data', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:] = b'new'
open('started', 'w').close(); time.sleep(1000)\"";
    let running = Running::new(
        account,
        Output::File,
        "--warm --timeout=300 --grace=1",
        stores,
    );
    let (status, text) = running.signal(Signal::HUP).signal(Signal::TERM).wait();
    assert!(status.signal().is_some(), "{text}");
    assert_eq!(fs::read(account.path("data")).unwrap(), b"new");
    let running = Running::new(
        account,
        Output::File,
        "--warm --timeout=300 --grace=1",
        stores,
    );
    let (_, text) = running.signal(Signal::TERM).wait();
    assert!(text.contains("raise --grace"), "{text}");
    assert_eq!(fs::read(account.path("data")).unwrap(), b"new");
}

fn other_processes_finish(account: &Account) {
    let stops =
        "trap 'echo cleaned; exit' TERM; (kill -STOP $$; : > started) & while :; do :; done";
    for script in [&format!("setsid {CLEANS_UP}"), stops] {
        let running = Running::new(account, Output::Pipe, PATIENT, script);
        let (_, text) = running.signal(Signal::TERM).wait();
        assert!(text.contains("cleaned"), "{script}: {text}");
    }
    let script = "trap '' USR1; kill -USR1 0; sleep 1000 | cat &
        bash -c 'exec > >(sleep 1; cat); echo filtered'";
    for output in [Output::Pipe, Output::Terminal] {
        let (status, text) = Running::new(account, output, PATIENT, script).wait();
        assert!(
            status.success() && text.contains("filtered") && !text.contains("unfinished"),
            "{text}"
        );
    }
}

fn ends_properly(account: &Account) {
    other_processes_finish(account);
    signals_reach_the_command(account, false);
    timeout_reaches_the_command(account, false);
    crashes_fail(account, false);
    files_are_left_consistent(account);
}

for_each_account!(ends_properly);

#[test]
#[ignore = "long test"]
fn long_every_exit_path_works_with_every_kind_of_output() {
    let Some(account) = &Account::new(false, "6.1") else {
        return;
    };
    signals_reach_the_command(account, true);
    timeout_reaches_the_command(account, true);
    crashes_fail(account, true);
    for output in OUTPUTS {
        let options = format!("{PATIENT} --memory=192");
        let (status, text) = Running::new(account, output, &options, "exec tail /dev/zero").wait();
        assert!(
            !status.success() && text.contains("raise --memory"),
            "{text}"
        );
    }
}

#[test]
#[ignore = "system test"]
fn deterministic_guest_reports_lost_output_and_resets() {
    require!(program "apt-get");
    for (script, reason) in [
        (
            "ln -s fd/1 /dev/stdout; echo > /dev/stdout; echo text > /dev/stderr",
            "output to /dev/stderr is lost",
        ),
        ("reboot -f", "before its commands had ended"),
    ] {
        let ended = run(&["--icount", "--run", script]);
        assert!(
            ended.code == Some(1) && ended.errors.contains(reason),
            "{ended:?}"
        );
    }
    let ended = run(&["--setup=minimal", "--run", "echo text > /dev/stdout"]);
    assert_eq!(ended.out, "text\n", "{ended:?}");
}

#[test]
fn save_option_warns_if_no_snapshot_was_taken() {
    let guest = TempFile::new("guest", &kernel(|_| {}));
    let ended = run(&[
        "-k",
        guest.path(),
        "--save",
        &format!("{}.vm", guest.path()),
    ]);
    assert!(ended.errors.contains("no snapshot was taken"), "{ended:?}");
}
