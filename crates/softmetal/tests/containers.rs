//! Tests in containers that lack some Linux system calls or privileges. Skipped if the container
//! cannot be created.

use std::fs;
use std::process::Command;

use test_support::require;

use crate::common::RunOutput;

use crate::common::SOFTMETAL;

fn command_succeeds(words: &[&str]) -> bool {
    let ended = Command::new(words[0]).args(&words[1..]).output();
    ended.is_ok_and(|ended| ended.status.success())
}

#[test]
#[ignore = "long test"]
fn long_make_gives_the_same_result_in_gvisor() {
    require!(program "apt-get");
    require!(program "runsc");
    require!(program "make");
    // gVisor releases before 2023 support only the `ptrace` platform.
    let mut platforms = ["--platform=systrap", "--platform=ptrace"].into_iter();
    let gvisor = |platform| ["runsc", "--rootless", "--network=none", platform, "do"];
    let has_make =
        |platform: &_| command_succeeds(&[&gvisor(*platform)[..], &["make", "-v"]].concat());
    let gvisor = require!("gvisor-sandbox", platforms.find(has_make).map(gvisor));
    let rules = "passes:\n\t@cat given && echo made > new && mkdir d && mv new d && cat d/new\n\
                 fails:\n\t@grep absent given\n";
    for (target, code, printed) in [("passes", 0, "given\nmade\n"), ("fails", 2, "")] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("given"), "given\n").unwrap();
        fs::write(dir.path().join("Makefile"), rules).unwrap();
        let mut sandboxed = Command::new(gvisor[0]);
        sandboxed
            .args(&gvisor[1..])
            .args([SOFTMETAL, "run", "--", "make", target]);
        let ended = RunOutput::from(sandboxed.current_dir(dir.path()).output().unwrap());
        assert_eq!(
            (ended.code, &*ended.out),
            (Some(code), printed),
            "{ended:?}"
        );
    }
}

#[test]
#[ignore = "long test"]
fn long_unprivileged_container_runs_guest_and_reports_memory_limit() {
    require!(program "apt-get");
    require!(program "unshare");
    require!(program "setpriv");
    let probe = [
        "unshare",
        "--mount",
        "setpriv",
        "--bounding-set=-all",
        "true",
    ];
    require!("root", command_succeeds(&probe));
    // Run once outside the container to populate the package cache, because only the cache is
    // writable inside it.
    assert!(command_succeeds(&[SOFTMETAL, "run", "--", "true"]));
    let cache = linux_guests::cache::directory().unwrap();
    // Fake a cgroup memory limit with a file in this mount namespace. The kernel does not enforce
    // it.
    let container = r#"
        mount --bind "$0" "$0"
        mount -o remount,bind,ro /
        mount -t tmpfs limits /sys/fs/cgroup
        mkdir /sys/fs/cgroup/memory
        echo 2147483648 | tee /sys/fs/cgroup/memory.max > /sys/fs/cgroup/memory/memory.max
        exec setpriv --bounding-set=-all --inh-caps=-all --no-new-privs "$@""#;
    let run = |memory| {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", container])
            .arg(&cache);
        command.args([
            SOFTMETAL,
            "run",
            "--memory",
            memory,
            "--",
            "sh",
            "-c",
            "echo runs; exit 5",
        ]);
        RunOutput::from(command.current_dir("/usr").output().unwrap())
    };
    let ended = run("512M");
    assert_eq!(
        (ended.code, &*ended.out, &*ended.errors),
        (Some(5), "runs\n", "")
    );
    let ended = run("3G");
    assert!(ended.errors.contains("2048 MiB (memory.max)"), "{ended:?}");
}
