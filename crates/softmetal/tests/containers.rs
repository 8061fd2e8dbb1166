//! Sandboxes that lack some of Linux's system calls or rights. Skipped where they cannot be made.

use std::fs;
use std::process::Command;

use test_support::require;

use crate::common::RunOutput;

use crate::common::BOOT;

fn works(words: &[&str]) -> bool {
    let ended = Command::new(words[0]).args(&words[1..]).output();
    ended.is_ok_and(|ended| ended.status.success())
}

#[test]
#[ignore = "long test"]
fn long_make_gives_the_same_result_in_gvisor() {
    require!(program "apt-get");
    require!(program "runsc");
    require!(program "make");
    // Releases before 2023 have only `ptrace`.
    let mut platforms = ["--platform=systrap", "--platform=ptrace"].into_iter();
    let gvisor = |platform| ["runsc", "--rootless", "--network=none", platform, "do"];
    let has_make = |platform: &_| works(&[&gvisor(*platform)[..], &["make", "-v"]].concat());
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
            .args([BOOT, "--", "make", target]);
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
fn long_an_unprivileged_container_works_and_its_memory_limit_is_reported() {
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
    require!("root", works(&probe));
    // The packages must already be cached, since only the cache stays writable.
    assert!(works(&[BOOT, "--", "true"]));
    let cache = linux_guests::cache::directory().unwrap();
    // The limit is a file of this mount namespace, and is not enforced.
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
            BOOT,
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
