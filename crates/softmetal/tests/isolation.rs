//! Tests which host resources a guest and its VMM can access, with and without `--isolate`. The
//! test creates the file, environment variable and server that are probed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

use test_support::require;
use vmm_sandbox::Landlock;
use vmm_sandbox::bpf::Filter;

use crate::common::account::{Account, for_each_account};
use crate::common::{TempFile, boot, count_command, kernel, run};

/// A script that prints which host resources it can reach, and then waits. `host-files` is the
/// export without the guest's mounts.
const PROBE: &str = r#"
exported=/proc/1/root/host-files
cat "$exported$1/private" "$exported/$2" 2> /dev/null
find $exported/proc $exported/dev -mindepth 1 -maxdepth 1
printenv PRIVATE NAMED
(: < /dev/tcp/10.0.2.2/$3) 2> /dev/null && echo server
: < /dev/net/tun && ls / /etc > written && echo works
echo end; cat
"#;

/// Runs the `PROBE` script in a guest, after the host's shell command `setup`. Returns its output,
/// and whether the VMM's environment contains the private variable.
fn probe(account: &Account, setup: &str, options: &str) -> (String, bool) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let temporary = tempfile::tempdir_in("/tmp").unwrap();
    fs::write(temporary.path().join("file"), "temporary\n").unwrap();
    let mut vmm = account
        .shell(&format!(
            "echo file > ~/private; export PRIVATE=variable NAMED=named; {setup}
             exec $RUN --timeout=300 --net-outside --env NAMED {options} -- bash -c \"$0\" - ~ \"$@\""
        ))
        .arg(PROBE)
        // Relative, so that the command does not name the file.
        .arg(temporary.path().join("file").strip_prefix("/").unwrap())
        .arg(server.local_addr().unwrap().port().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(vmm.stdout.take().unwrap());
    let lines = (&mut output).lines().map(Result::unwrap);
    let found: Vec<_> = lines.take_while(|line| line != "end").collect();
    let filters = |status: String| {
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("Seccomp_filters:"));
        count.unwrap().trim().parse::<u32>().unwrap()
    };
    let own = filters(fs::read_to_string("/proc/self/status").unwrap());
    for thread in fs::read_dir(format!("/proc/{}/task", vmm.id())).unwrap() {
        let status = fs::read_to_string(thread.unwrap().path().join("status"));
        assert_eq!(filters(status.unwrap()), own + 1);
    }
    let environment = fs::read_to_string(format!("/proc/{}/environ", vmm.id())).unwrap();
    assert!(vmm.wait().unwrap().success());
    assert!(environment.contains("SOFTMETAL_CHECK_DATA_FLOW=1") || !options.contains("--isolate"));
    (found.join(" "), environment.contains("PRIVATE"))
}

fn assert_isolation(account: &Account) {
    require!("landlock", Landlock::of_host() >= Landlock::TRUNCATION);
    assert_eq!(
        probe(account, "", ""),
        ("file variable named server works".into(), true)
    );
    assert_eq!(
        probe(
            account,
            "unset SOFTMETAL_CHECK_DATA_FLOW",
            "--isolate --share ."
        ),
        ("named works".into(), false)
    );
}

for_each_account!(assert_isolation);

#[test]
#[ignore = "system test"]
fn isolate_option_confines_warm_guest_with_9p_share() {
    require!("landlock", Landlock::of_host() >= Landlock::TRUNCATION);
    if let Some(account) = Account::new(false, "6.1") {
        let found = probe(
            &account,
            "export SOFTMETAL_CHECK_DATA_FLOW=",
            "--isolate --share . --warm --share-protocol 9p",
        );
        assert_eq!(found, ("named works".into(), false));
    }
}

#[test]
#[ignore = "system test"]
fn isolated_guest_serves_a_forwarded_port() {
    require!("landlock", Landlock::of_host() >= Landlock::TRUNCATION);
    require!(program "apt-get");
    let script = "seq 200000 > /tmp/f; nc -l -p 80 -e cat /tmp/f &
        until netstat -ltn | grep -q :80; do :; done; echo listens >&2; cat";
    let mut vmm = boot(&[
        "--isolate",
        "--net-outside",
        "--forward=0:80",
        "--run",
        script,
    ]);
    let mut vmm = vmm
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(vmm.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let forward = lines.find(|line| line.starts_with("forward:")).unwrap();
    lines.find(|line| line.ends_with("listens")).unwrap();
    let client = TcpStream::connect(forward.split(' ').nth(1).unwrap()).unwrap();
    let numbers = BufReader::new(client)
        .lines()
        .map(|line| line.unwrap().parse::<u32>().unwrap());
    assert!(numbers.eq(1..=200_000));
    assert!(vmm.wait().unwrap().success());
}

#[test]
fn host_without_sandbox_support_rejects_only_isolate() {
    for call in [libc::SYS_landlock_create_ruleset, libc::SYS_seccomp] {
        let as_old_host = move || {
            let mut filter = Filter::new(libc::SECCOMP_RET_ALLOW);
            filter.add(
                call,
                &[],
                libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned(),
            );
            filter.install(0).unwrap();
            let guest = TempFile::new("guest", &kernel(|_| {}));
            [
                run(&["-k", guest.path()]),
                run(&["-k", guest.path(), "--isolate"]),
            ]
        };
        let [default, isolated] = std::thread::spawn(as_old_host).join().unwrap();
        assert_eq!(
            (default.code, isolated.code),
            (Some(0), Some(2)),
            "{default:?} {isolated:?}"
        );
        assert!(isolated.errors.contains("cannot confine"), "{isolated:?}");
    }
}

#[test]
fn read_only_share_in_a_writable_one_is_refused() {
    require!("landlock", Landlock::of_host() >= Landlock::TRUNCATION);
    let ended = run(&["--isolate", "--share=.", "--share=src:ro", "--", "true"]);
    assert!(
        ended.code == Some(2) && ended.errors.contains("read-only inside"),
        "{ended:?}"
    );
}

#[test]
#[ignore = "system test"]
fn count_sandboxes_both_snapshot_boot_and_run() {
    require!(program "apt-get");
    let read = |pid: &str, name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
    let filters = |pid: &str| {
        let status = read(pid, "status").ok()?;
        let mut lines = status.lines();
        lines.find_map(|line| line.strip_prefix("Seccomp_filters:\t")?.parse::<u32>().ok())
    };
    // Add a unique kernel argument to force the creation of a new snapshot.
    let append = format!("--append=test.id={}", std::process::id());
    let mut count = count_command(&[&append, "--", "true"]).spawn().unwrap();
    let mut confined = std::collections::BTreeSet::new();
    while count.try_wait().unwrap().is_none() {
        for process in fs::read_dir("/proc").unwrap().flatten() {
            let pid = process.file_name().into_string().unwrap();
            let line = read(&pid, "cmdline").unwrap_or_default();
            if line.contains(&append) && filters(&pid) > filters("self") {
                confined.extend(line.split('\0').nth(2).map(str::to_owned));
            }
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    assert!(count.wait().unwrap().success());
    assert!(
        confined.contains("--count-pass") && confined.contains("--warm-into"),
        "{confined:?}"
    );
}
