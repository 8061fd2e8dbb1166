//! The kernel's reports are printed, and decide the exit code. A module provokes real ones.

use std::fs;

use test_support::require;

use crate::common::SOFTMETAL;
use crate::common::account::Account;
use crate::common::{RunOutput, run};

const PRELUDE: &str = "PATH=$PATH:/sbin; insmod faults.ko; \
    commit() { echo $1 > /sys/module/faults/parameters/commit; }";
const OOPS: &[&str] = &[
    "BUG: kernel NULL pointer dereference",
    "Call Trace:",
    "end trace",
];
const WARNING: &[&str] = &["WARNING: CPU", "Call Trace:", "end trace"];

/// A project with the built module.
struct Project(Account);

impl Project {
    fn new(as_root: bool, kernel: &'static str) -> Option<Self> {
        require!(program "make");
        require!(program "gcc-12");
        let account = Account::new(as_root, kernel)?;
        fs::write(
            account.path("faults.c"),
            include_str!("kernel_reports/faults.c"),
        )
        .unwrap();
        account.succeed(&format!(
            r#"echo 'obj-m := faults.o' > Kbuild
            make -C "$({SOFTMETAL} kernels --headers {kernel})" M=$PWD modules"#
        ));
        Some(Self(account))
    }

    /// Runs `script`, as the last argument of `line`. Each of `texts` must be on stderr once.
    #[track_caller]
    fn check_line(&self, line: &str, script: &str, code: i32, texts: &[&str]) -> RunOutput {
        let ended = self.0.run(&format!("{line} '{PRELUDE}; {script}'"));
        assert_eq!(ended.code, Some(code), "{}", ended.errors);
        assert!(!ended.errors.contains("timed out"), "{}", ended.errors);
        for text in texts {
            assert_eq!(
                ended.errors.matches(text).count(),
                1,
                "{text}: {}",
                ended.errors
            );
        }
        ended
    }

    #[track_caller]
    fn check(&self, options: &str, script: &str, code: i32, texts: &[&str]) -> RunOutput {
        self.check_line(
            &format!("$RUN --timeout 300 {options} -- sh -c"),
            script,
            code,
            texts,
        )
    }

    /// Checks that the file `log` starts with the boot, and has each of `texts` once.
    #[track_caller]
    fn check_log(&self, texts: &[&str]) {
        let log = fs::read_to_string(self.0.path("../log")).unwrap();
        assert!(log.starts_with("[    0.000000] Linux version"), "{log}");
        for text in texts {
            assert_eq!(log.matches(text).count(), 1, "{text}: {log}");
        }
    }

    fn check_verdicts(&self) {
        self.check("", "dmesg -n 1; commit oops; dmesg -c > oops", 1, OOPS);
        self.check(
            "",
            "(commit bug); exit 7",
            7,
            &["kernel BUG at", "end trace"],
        );
        self.check("--allow-oops --fail-on-warning", "commit oops", 0, OOPS);
        self.check("", "dmesg -n 1; commit warning; dmesg -C", 0, WARNING);
        self.check(
            "--fail-on-warning",
            "commit atomic",
            1,
            &["scheduling while atomic"],
        );
        self.check("--fail-on-warning", "commit buried", 1, WARNING);
        self.check(
            "--fail-on-warning",
            "commit hang & until grep -q faults /proc/$!/stack; do :; done",
            1,
            &["hung task has survived SIGKILL"],
        );
        self.check(
            "--fail-on-warning",
            "dmesg -n 1; commit buried",
            1,
            &["tainted by a warning"],
        );
        self.check(
            "--warm --expect done",
            "commit oops; echo done; sleep 999",
            1,
            OOPS,
        );
        let quotes = r#"cat oops; tail -n 60 oops > /dev/console; tail -n 60 oops | cut -c 16- |
            while read -r line; do echo "<0>$line" > /dev/kmsg; done"#;
        let ended = self.check("--fail-on-warning", quotes, 0, &[]);
        assert!(
            ended.out.contains("Oops") && !ended.errors.contains("Oops"),
            "{ended:?}"
        );
        self.check(
            "--kernel-log ../log",
            "dmesg -C; dmesg -n 1; commit panic",
            1,
            &["planted panic"],
        );
        self.check_log(&["last words", "planted panic"]);
        self.check(
            "--kernel-log /dev/full",
            "true",
            1,
            &["/dev/full could not be written"],
        );
    }
}

#[test]
#[ignore = "system test"]
fn reports_decide_the_exit_code() {
    if let Some(project) = Project::new(false, "6.12") {
        project.check_verdicts();
    }
}

#[test]
#[ignore = "long test"]
fn long_reports_count_in_every_kind_of_guest() {
    let Some(project) = Project::new(true, "6.1") else {
        return;
    };
    project.check("", "commit oops; dmesg > oops", 1, OOPS);
    project.check("--cold --kernel-log ../log", "commit oops", 1, OOPS);
    project.check_log(OOPS);
    project.check("--kernel-log ../log", "commit buried", 0, &WARNING[..1]);
    project.check_log(&["WARNING: CPU", "      7\n", "    399\n"]);
    // The command outlasts the time for which console lines wait for their records.
    project.check(
        "",
        "tail -n 60 oops | cut -c 16- > /dev/console; sleep 12",
        0,
        &[],
    );
    let at_terminal = r#"f() { S=$1 script -qec '$RUN -- sh -c "$S" 2>&3' screen 3>&2; }; f"#;
    project.check_line(at_terminal, "[ -t 1 ] && commit oops", 1, OOPS);
    project.check_line("$RUN --share . --run", "commit oops", 1, OOPS);
    for (options, end, code) in [
        ("", "exit", 1),
        ("", "poweroff", 1),
        ("--allow-oops", "exit", 0),
    ] {
        let shell = format!(r#"f() {{ echo "cd /mnt; $1" | $RUN --share . {options} >&2; }}; f"#);
        project.check_line(&shell, &format!("commit oops; {end}"), code, OOPS);
    }
    project.check("--icount", "commit oops", 1, OOPS);
    let count = format!("{SOFTMETAL} count -k 6.1");
    project.check_line(&format!("{count} -- sh -c"), "commit oops", 1, OOPS);
    project.check_line(
        &format!("{count} --allow-oops -- sh -c"),
        "commit oops",
        0,
        OOPS,
    );
    require!(
        "landlock",
        vmm_sandbox::Landlock::of_host() >= vmm_sandbox::Landlock::TRUNCATION
    );
    project.check(
        "--isolate --share . --kernel-log ../log",
        "commit oops",
        1,
        OOPS,
    );
    project.check_log(OOPS);
}

#[test]
#[ignore = "long test"]
fn long_reports_decide_the_exit_code_as_root_on_6_1() {
    if let Some(project) = Project::new(true, "6.1") {
        project.check_verdicts();
    }
}

#[test]
#[ignore = "long test"]
fn long_guest_that_hangs_after_an_oops_is_ended() {
    if let Some(project) = Project::new(true, "6.12") {
        project.check(
            "",
            "commit oops; sleep 999",
            1,
            &["was silent", "end trace"],
        );
    }
}

/// The report appears while the command still hangs, and a signal then ends the run.
#[test]
#[ignore = "long test"]
fn long_hangs_are_reported() {
    let Some(project) = Project::new(true, "6.12") else {
        return;
    };
    let line = r#"watched() {
        : > errors; $RUN --timeout 200 --grace 1 -- sh -c "$1" 2>> errors &
        until grep -q "</TASK>\|timed out" errors; do sleep 0.1; done
        kill $!; cat errors >&2; wait $!
    }; watched"#;
    for (fault, setting, heading) in [
        ("hang", "hung_task_timeout_secs", "blocked for more than"),
        ("lockup", "watchdog_thresh", "soft lockup"),
    ] {
        let script = format!("echo 2 > /proc/sys/kernel/{setting}; commit {fault}");
        let errors = project.check_line(line, &script, 143, &[]).errors;
        assert!(
            errors.contains(heading) && errors.contains("[faults]"),
            "{errors}"
        );
    }
}

#[test]
fn options_that_cannot_be_honoured_are_refused() {
    for line in [
        "--fail-on-warning --icount --run x",
        "--kernel-log log --icount --run x",
        "--fail-on-warning --guest embedded",
        "--kernel-log log --restore saved",
        "--kernel-log log -k 6.1 -k 6.12 -- x",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let ended = run(&words);
        assert_eq!(ended.code, Some(2), "{line}");
        assert!(ended.errors.contains(words[0]), "{ended:?}");
    }
}
