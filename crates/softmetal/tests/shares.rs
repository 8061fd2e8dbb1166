//! Shared directories over virtio-fs, with a host that uses them too. Skipped without apt.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use linux_guests::{Flavour, debian};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use test_support::require;

use crate::common::account::{Account, for_each_account};
use crate::common::{RunOutput, SOFTMETAL, TempFile, boot, compile};

/// Compiles the probe program. Returns its directory, and a command that applies the shell commands
/// `limits` and then runs the probe in a guest.
fn probe(kernel: &str, limits: &str) -> Option<(TempFile, Command)> {
    require!(program "apt-get");
    let files = debian::obtain_version(kernel, Flavour::Full, None);
    require!("debian-packages", files).module_index().unwrap();
    let source = TempFile::new("probe.c", include_bytes!("shares/probe.c"));
    compile(&source, &[])?;
    let mut command = Command::new("bash");
    command
        .args(["-c", &format!("{limits}; exec \"$@\""), "bash"])
        .args([SOFTMETAL, "run", "--engine=dbt", "--timeout=300"])
        .args(["-k", kernel, "--", "./program"])
        .current_dir(source.dir());
    Some((source, command))
}

fn host_and_guest_agree(kernel: &str) {
    let Some((source, mut command)) = probe(kernel, "ulimit -n 200") else {
        return;
    };
    let path = |name| source.dir().join(name);
    for name in ["rewritten", "replaced", "log", "mapped", "viewed"] {
        fs::write(path(name), "old").unwrap();
    }
    let lock = File::create(path("lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();
    let mut guest = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = guest.stdin.take().unwrap();
    let mut requests = BufReader::new(guest.stdout.take().unwrap()).lines();

    assert_eq!(requests.next().unwrap().unwrap(), "change");
    for name in ["rewritten", "replacement", "log", "created", "viewed"] {
        fs::write(path(name), "newer").unwrap();
    }
    fs::rename(path("replacement"), path("replaced")).unwrap();
    input.write_all(b"\n").unwrap();
    flock(&lock, FlockOperation::Unlock).unwrap();

    assert_eq!(requests.next().unwrap().unwrap(), "terminate");
    assert!(flock(&lock, FlockOperation::NonBlockingLockShared).is_err());
    kill_process(Pid::from_child(&guest), Signal::TERM).unwrap();
    assert_eq!(guest.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));

    assert_eq!(fs::read_to_string(path("mapped")).unwrap(), "new");
    assert_eq!(fs::read_to_string(path("log")).unwrap(), "newer guest");
    let dated = fs::metadata(path("dated")).unwrap();
    assert_eq!(
        (dated.size(), dated.mtime(), dated.mtime_nsec()),
        (5000, 1000, 500_000_000)
    );
}

#[test]
#[ignore = "long test"]
fn long_shared_files_are_coherent_with_host_on_linux_6_1() {
    host_and_guest_agree("6.1");
}

#[test]
#[ignore = "system test"]
fn shared_files_are_coherent_with_host_on_linux_6_12() {
    host_and_guest_agree("6.12");
}

#[test]
#[ignore = "system test"]
fn failed_write_back_fails_the_run() {
    // The host refuses writes beyond 2 GiB.
    let Some((source, mut command)) = probe("6.1", "trap '' XFSZ; ulimit -f 2097152") else {
        return;
    };
    let mapped = File::create(source.dir().join("mapped")).unwrap();
    mapped.set_len(4 << 30).unwrap();
    let ended = RunOutput::from(command.arg("far").output().unwrap());
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(ended.errors.contains("lost data: a file in"), "{ended:?}");
}

/// `git pack-refs` creates a file that the guest has just looked up and cached as missing, and then
/// removes the loose ref.
#[test]
#[ignore = "system test"]
fn guest_git_branch_keeps_its_history_when_the_host_runs_pack_refs() {
    require!(program "apt-get");
    require!(program "git");
    let directory = tempfile::tempdir().unwrap();
    let on_host = |script: &str| {
        let mut shell = Command::new("sh");
        let ended = shell.args(["-ec", script]).current_dir(&directory).output();
        let ended = RunOutput::from(ended.unwrap());
        assert_eq!(ended.code, Some(0), "{ended:?}");
        ended.out
    };
    let commit = "git -c user.name=n -c user.email=n@example.org commit -q --allow-empty -m m";
    on_host(&format!("git init -q; {commit}"));
    let script = format!("{commit}; git rev-parse HEAD; read -r packed; {commit}");
    let mut guest = boot(&["--", "sh", "-ec", &script])
        .current_dir(&directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(guest.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    on_host("git pack-refs --all");
    guest.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(guest.wait().unwrap().success());
    assert_eq!(on_host("git rev-list --count HEAD"), "3\n");
}

/// Runs one of the checks in `sides.py`, and returns the output of its VM runs.
fn run_host_guest_check(account: &Account, arguments: &str) -> Option<String> {
    require!("python3", fs::exists("/usr/bin/python3").unwrap());
    fs::write(account.path("sides.py"), include_str!("shares/sides.py")).unwrap();
    let outside = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::set_permissions(&outside, fs::Permissions::from_mode(0o777)).unwrap();
    let outside = outside.path().display();
    Some(
        account
            .succeed(&format!(
                "OUTSIDE_HOME='{outside}' python3 sides.py {arguments}"
            ))
            .errors,
    )
}

mod coherence {
    use super::*;

    fn check_coherence(account: &Account) {
        if let Some(errors) = run_host_guest_check(
            account,
            &format!("coherence {}", test_support::sized(1, 10)),
        ) {
            assert!(
                errors.contains("changed the same page of \"data\""),
                "{errors}"
            );
            assert!(errors.contains("split an append to \"torn\""), "{errors}");
        }
    }

    for_each_account!(check_coherence);
}

#[test]
#[ignore = "long test"]
fn long_handles_keep_their_state_with_few_descriptors() {
    if let Some(account) = Account::new(false, "6.12") {
        run_host_guest_check(&account, "eviction");
    }
}

#[test]
#[ignore = "long test"]
fn long_listings_are_right_beside_host_changes() {
    if let Some(account) = Account::new(true, "6.12") {
        run_host_guest_check(&account, "listings 100000");
    }
}

/// Runs a script in a mount namespace of its own.
fn with_own_mounts(account: &Account, script: &str) -> Option<RunOutput> {
    require!("python3", fs::exists("/usr/bin/python3").unwrap());
    require!(
        "user-namespaces",
        account.run("unshare -rm true").code == Some(0)
    );
    fs::write(account.path("sides.py"), include_str!("shares/sides.py")).unwrap();
    fs::write(account.path("script"), script).unwrap();
    Some(account.succeed("unshare -rm sh -e script"))
}

fn check_submounts(as_root: bool, kernel: &'static str) {
    let script = format!("python3 sides.py submounts {}", test_support::sized(0, 1));
    if let Some(account) = Account::new(as_root, kernel)
        && let Some(ended) = with_own_mounts(&account, &script)
    {
        assert!(
            ended.errors.contains("cannot see that \"late\""),
            "{ended:?}"
        );
    }
}

#[test]
#[ignore = "system test"]
fn mount_points_are_visible_and_coherent() {
    check_submounts(true, "6.12");
}

#[test]
#[ignore = "long test"]
fn long_mount_points_are_visible_without_root_on_other_kernels() {
    check_submounts(false, "6.1");
    check_submounts(false, "latest");
}

#[test]
#[ignore = "long test"]
fn long_mount_points_survive_a_snapshot_and_9p_warns_of_them() {
    let script = r#"mkdir v; mount -t tmpfs none v; printf old > v/data
        $RUN --save ../saved --expect ready -- python3 -uc 'from sides import *
f = open("v/data"); m = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ); m[0]; print("ready")
while not os.path.exists("v/restored"): pass
fcntl.flock(f, fcntl.LOCK_SH)
Path("v/log").write_text(m[:].decode() + sh("mountpoint -q v; flock -n v true || echo 1"))' >&2
        printf new 1<> v/data; : > v/restored
        flock v ${RUN% -k *} --restore ../saved --share . --host-tools --timeout 300 >&2
        cat v/log; $RUN --share-protocol 9p -- ls v >&2"#;
    if let Some(account) = Account::new(true, "6.1")
        && let Some(ended) = with_own_mounts(&account, script)
    {
        assert_eq!(ended.out, "new1");
        let count = |text| ended.errors.matches(text).count();
        assert_eq!(
            ["cannot see", "9p, the guest cannot see", "may have locked"].map(count),
            [1, 1, 0],
            "{ended:?}"
        );
    }
}

mod agent {
    use super::*;

    fn check_killed_agent_warning(account: &Account) {
        if let Some(errors) = run_host_guest_check(account, "agent") {
            assert_eq!(
                errors.matches("before the host was locked").count(),
                1,
                "{errors}"
            );
            assert!(
                errors.contains("directory \"./d\" did not exclude"),
                "{errors}"
            );
        }
    }

    for_each_account!(check_killed_agent_warning);
}

#[test]
#[ignore = "system test"]
fn interactive_shell_sees_host_directory_locks() {
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    let ended = account.succeed(
        ": > ../output
        { timeout 300 sh -c 'until grep -q \"/# \" ../output; do sleep 0.2; done'
          echo \"chroot /host flock -n $PWD true; echo \\$? > /host$PWD/code; poweroff -f\"
        } | flock . $RUN --share . --host-tools --timeout 300 > ../output
        cat code",
    );
    assert_eq!(ended.out, "1\n");
}

#[test]
#[ignore = "system test"]
fn run_warns_if_the_agent_is_killed() {
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    let kill = "for name in $(grep -lx share-agent /proc/[0-9]*/comm); do \
        kill -9 $(echo $name | tr -dc 0-9); while [ -e ${name%comm}exe ]; do :; done; done";
    for (first, warns) in [("true", false), (kill, true)] {
        let ended = account.succeed(&format!("$RUN -- sh -c '{first}; flock . true'"));
        assert_eq!(
            ended.errors.contains("share-agent was killed"),
            warns,
            "{ended:?}"
        );
    }
}

#[test]
#[ignore = "system test"]
fn deterministic_run_warns_of_a_directory_lock() {
    if let Some(account) = Account::new(false, "6.1") {
        let ended = account.succeed("$RUN --icount -- flock . true");
        assert!(
            ended.errors.contains("flock of a shared directory"),
            "{ended:?}"
        );
    }
}

mod uncached_9p {
    use super::*;

    fn check_9p_warnings(account: &Account) {
        if let Some(errors) = run_host_guest_check(account, "over_9p") {
            for text in [
                "overwritten what another side appended",
                "may have locked a directory",
                "cannot clear O_APPEND",
                "which the guest had cached",
            ] {
                assert!(errors.contains(text), "{errors}");
            }
        }
    }

    for_each_account!(check_9p_warnings);
}

#[test]
#[ignore = "long test"]
fn long_git_sqlite_and_cargo_work_concurrently_on_host_and_two_guests() {
    require!(program "git");
    if let Some(account) = Account::new(rustix::process::geteuid().is_root(), "6.1") {
        run_host_guest_check(&account, "tools 100 $CARGO");
    }
}

#[test]
#[ignore = "system test"]
fn restored_guest_keeps_its_files_and_locks() {
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    let ended = account.succeed(
        "$RUN --save ../saved --expect ready -- sh -ec '
            echo kept > gone; exec 3>> log 4< gone; rm gone; flock 3; exec 5< .
            echo before >&3; echo ready
            until [ -e restored ]; do sleep 0.1; done
            flock -n 5 || flock -n log true || cat <&4 >&3' >&2
        echo host >> log; : > restored
        restore=\"${RUN% -k *} --restore ../saved --share . --host-tools --timeout 300\"
        flock log $restore || echo refused
        flock . $restore >&2; cat log",
    );
    assert_eq!(ended.out, "refused\nbefore\nhost\nkept\n");
    assert!(
        ended
            .errors
            .contains("\"log\": another process holds the lock"),
        "{ended:?}"
    );
}

#[test]
#[ignore = "system test"]
fn sync_and_fsync_reach_the_host() {
    require!(program "strace");
    let Some(account) = Account::new(false, "6.1") else {
        return;
    };
    let ended = account.succeed(
        "strace -f --seccomp-bpf -zy -e trace=syncfs,fsync,fdatasync -o ../calls \\
            $RUN -- sh -ec 'echo > f; sync; sync f; sync -f f; sync -d f; sync .'
        grep /project ../calls | grep -o '[a-z]*sync[a-z]*(' | tr -d '\\n'",
    );
    assert_eq!(ended.out, "syncfs(fsync(syncfs(fdatasync(fsync(");
    let ended = account.succeed(
        "strace -f --seccomp-bpf -zy -e trace=syncfs -o ../calls \\
            $RUN --share-protocol 9p -- sh -ec 'echo > f; sync'
        grep -c /project ../calls",
    );
    assert_eq!(ended.out, "1\n");
}

#[test]
#[ignore = "system test"]
fn softmetal_cache_directory_stays_read_only_inside_a_writable_share() {
    let Some(account) = Account::new(false, "6.12") else {
        return;
    };
    let account = account.with_own_cache();
    account.succeed("mkdir -p ~/.cache/softmetal; echo kept > ~/.cache/softmetal/file");
    // Users add this tag to exclude the cache from backups. The cache must not be mistaken for a
    // build directory because of it.
    account.succeed("touch ~/.cache/softmetal/CACHEDIR.TAG");
    for protocol in test_support::sized(vec!["virtio-fs"], vec!["virtio-fs", "9p"]) {
        let ended = account.succeed(&format!(
            "$RUN --share ~ --share-protocol {protocol} -- sh -c 'cd ~/.cache; touch other
            echo lost > softmetal/file; ln softmetal/file link; mv ../.cache ../moved
            cat softmetal/file'"
        ));
        let refusals = ended.errors.matches("Read-only file system").count();
        assert_eq!((&*ended.out, refusals), ("kept\n", 3), "{ended:?}");
    }
}
