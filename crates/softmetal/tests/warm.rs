//! Starts from a cached snapshot. Skipped without apt.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::{Child, Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use test_support::require;

use crate::common::account::Account;
use crate::common::{RunOutput, SOFTMETAL, boot, run};

/// A script that prints everything that a command can observe about its start, except the time.
const DESCRIBE: &str = "uname -a; env | sort; id; umask; ls /proc/self/fd /dev /run /sys/bus/pci/devices
    cat /proc/cmdline /proc/self/limits; cut -d ' ' -f 1-3 /proc/mounts; cut -d ' ' -f 1 /proc/modules
    grep -e ^flags -e '^Sig[BI]' /proc/cpuinfo /proc/self/status; printf 'a\\r\\nb\\r' >&2; exit 3";

#[test]
#[ignore = "system test"]
fn warm_start_matches_cold_boot() {
    require!(program "apt-get");
    let [cold, warm] =
        ["--cold", "--cpus=1"].map(|option| run(&[option, "--", "sh", "-c", DESCRIBE]));
    assert_eq!(cold.out, warm.out);
    for ended in [cold, warm] {
        assert_eq!((ended.code, &ended.errors[..]), (Some(3), "a\r\nb\r"));
    }
}

#[test]
#[ignore = "system test"]
fn each_warm_start_gets_current_time_and_new_random_numbers() {
    require!(program "apt-get");
    let script = "date +%s; cat /proc/sys/kernel/random/boot_id; od -An -N 8 -tx8 /dev/urandom";
    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let [first, second] = [(); 2].map(|()| {
        let (before, ended) = (now(), run(&["--counters", "--", "sh", "-c", script]));
        assert!(ended.errors.contains("restored:"), "{ended:?}");
        let lines: Vec<_> = ended.out.lines().map(str::to_owned).collect();
        assert!((before..=now() + 1).contains(&lines[0].parse().unwrap()));
        lines
    });
    assert!(first[1] != second[1] && first[2] != second[2], "{first:?}");
}

#[test]
#[ignore = "system test"]
fn warm_start_mounts_extra_shares_on_spare_devices() {
    require!(program "apt-get");
    assert_eq!(run(&["--", "true"]).code, Some(0));
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut command = boot(&[]);
    for dir in &dirs[1..] {
        command.arg("--share").arg(dir.path());
    }
    let files = dirs.each_ref().map(|dir| dir.path().join("new"));
    command
        .args(["--", "touch"])
        .args(&files)
        .current_dir(&dirs[0]);
    assert!(command.status().unwrap().success());
    assert!(files.iter().all(|file| file.exists()));
}

/// Connects to a guest that queues `length` bytes and exits.
fn connect_to_sender(length: u64) -> (Child, TcpStream) {
    let script = &format!(
        "import socket
SO_SNDBUFFORCE = 32
server = socket.create_server(('', 80))
server.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, {length})
print(flush=True)
server.accept()[0].sendall(bytes({length}))"
    );
    let address = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let forward = format!("--forward={}:80", address.port());
    let mut command = boot(&[&forward, "--", "python3", "-Sc", script]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    (child, TcpStream::connect(address).unwrap())
}

#[test]
#[ignore = "system test"]
fn tcp_peer_receives_data_sent_just_before_exit() {
    require!(program "apt-get");
    require!(program "python3");
    let (mut child, mut peer) = connect_to_sender(1 << 20);
    let received = io::copy(&mut peer, &mut io::sink());
    assert!(child.wait().unwrap().success());
    assert_eq!(received.unwrap(), 1 << 20);
}

#[test]
#[ignore = "long test"]
fn long_undelivered_tcp_data_is_an_error_for_run_and_peer() {
    require!(program "apt-get");
    require!(program "python3");
    let (mut child, mut peer) = connect_to_sender(32 << 20);
    assert_eq!(child.wait().unwrap().code(), Some(1));
    let error = io::copy(&mut peer, &mut io::sink()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "system test"]
fn non_blocking_input_is_read_to_its_end() {
    require!(program "apt-get");
    let (reader, mut writer) = io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&reader, true).unwrap();
    let mut command = boot(&["--", "cat"]);
    let mut child = command
        .stdin(reader)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for line in [b"a\n", b"b\n"] {
        let mut echo = [0; 2];
        writer.write_all(line).unwrap();
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut echo)
            .unwrap();
        assert_eq!(&echo, line);
    }
    drop(writer);
    assert!(child.wait().unwrap().success());
}

#[test]
#[ignore = "system test"]
fn unreadable_input_fails_the_run() {
    require!(program "apt-get");
    let mut command = boot(&["--", "cat"]);
    command.stdin(File::open(".").unwrap());
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.code, Some(1));
    assert!(ended.errors.contains("Is a directory"), "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn listening_socket_as_stdin_reads_as_empty() {
    require!(program "apt-get");
    let socket = OwnedFd::from(TcpListener::bind("127.0.0.1:0").unwrap());
    let ended = boot(&["--", "cat"]).stdin(socket).output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn process_substitution_finishes_its_output_when_pids_are_reused() {
    require!(program "apt-get");
    let script = "echo 1 > /proc/sys/kernel/ns_last_pid
        exec > >(while [ -e /proc/$$ ]; do :; done; sort | cat); echo last";
    let ended = boot(&["--", "bash", "-c", script]).output().unwrap();
    assert_eq!(ended.stdout, b"last\n", "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn module_file_in_command_selects_matching_kernel() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("old.ko"), "\0vermagic=6.1.0-9-amd64 SMP").unwrap();
    fs::write(dir.path().join("new.ko"), "\0vermagic=6.12.9-amd64 SMP").unwrap();
    let release = |setup: &str, module: &str| {
        let script = format!(": {module}; uname -r");
        let mut command = boot(&["--setup", setup, "--", "sh", "-c", &script]);
        let ended = command.current_dir(&dir).output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
        let release = String::from_utf8(ended.stdout).unwrap();
        let notice = format!("the kernel is {} instead of the default", release.trim());
        let has_notice = String::from_utf8_lossy(&ended.stderr).contains(&notice);
        assert_eq!(has_notice, !release.starts_with("6.12."), "{release}");
        release
    };
    assert_eq!(release("full", "old.ko"), release("minimal", ""));
    assert_eq!(release("full", "new.ko"), release("full", ""));
}

#[test]
#[ignore = "system test"]
fn program_lookup_and_exit_codes_match_shell() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    for (name, mode) in [("false", 0o755), ("true", 0o644)] {
        fs::write(dir.path().join(name), "exit $((${#1} / 10000))").unwrap();
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode)).unwrap();
    }
    // Use an argument so long that the start plan is sent in several chunks.
    let argument = "x".repeat(90_000);
    for (program, code) in [("false", 9), ("true", 0), ("./true", 126), ("missing", 127)] {
        let mut command = boot(&["--env=PATH=.:/usr/bin:/bin", "--", program, &argument]);
        let ended = RunOutput::from(command.current_dir(&dir).output().unwrap());
        assert_eq!(ended.code, Some(code), "{program}: {ended:?}");
    }
}

#[test]
#[ignore = "system test"]
fn result_is_independent_of_snapshot_cache_state() {
    // Root is needed to run as a different user, whose snapshot cache is not shared with other
    // tests.
    require!("root", rustix::process::geteuid().is_root());
    let Some(account) = Account::new(false, "6.12") else {
        return;
    };
    let account = account.with_own_cache();
    let cache = account.path("../.cache/softmetal/guests/private/snapshots");
    let entries = || Vec::from_iter(cache.read_dir().unwrap().map(|entry| entry.unwrap().path()));
    // Runs a script, and returns how many snapshots it created and how many it restored.
    let starts = |script: &str| {
        let run = "run() { [ $($RUN --counters --timeout=300 \"$@\" -- echo 7) = 7 ]; }";
        let ended = account.succeed(&format!("{run}\n{script}"));
        ["creating a snapshot", "restored:"].map(|text| ended.errors.matches(text).count())
    };
    let can_isolate = vmm_sandbox::Landlock::of_host() >= vmm_sandbox::Landlock::SIGNALS;
    if can_isolate {
        assert_eq!(starts("run --isolate --share ."), [0, 0]);
        assert!(entries().is_empty());
    }
    assert_eq!(starts("run & run; wait $!")[1], 2);
    assert_eq!(
        starts("mkdir a b; cd a; run --env A=b --share ../b"),
        [0, 1]
    );
    if can_isolate {
        assert_eq!(starts("run --isolate --share ."), [0, 1]);
    }
    let [snapshot] = &entries()[..] else {
        panic!("{:?}", entries());
    };
    let file = File::options()
        .read(true)
        .write(true)
        .open(snapshot)
        .unwrap();
    let (metadata, mut byte) = (file.metadata().unwrap(), [0]);
    assert_eq!(metadata.mode() & 0o777, 0o600);
    file.read_exact_at(&mut byte, metadata.len() / 2).unwrap();
    file.write_all_at(&[byte[0] ^ 1], metadata.len() / 2)
        .unwrap();
    assert_eq!(starts("run; run"), [1, 2]);
    fs::remove_file(snapshot).unwrap();
    fs::set_permissions(&cache, Permissions::from_mode(0o500)).unwrap();
    assert_eq!(starts("run"), [0, 0]);
}

#[test]
#[ignore = "long test"]
fn long_warm_run_reuses_snapshot() {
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
    assert_eq!(second[3..], ["65735546", "794c7630"], "FUSE and overlayfs");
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
fn stdin_file_is_read_from_its_start_for_each_kernel() {
    require!(program "apt-get");
    let mut command = boot(&["--warm", "-k6.1", "-k6.1", "--run", "head -n 1"]);
    command.stdin(File::open("Cargo.toml").unwrap());
    let ended = RunOutput::from(command.output().unwrap());
    assert_eq!(ended.out, "[package]\n[package]\n", "{ended:?}");
}

#[test]
#[ignore = "system test"]
fn timeout_during_boot_exits_with_the_timeout_code() {
    require!(program "apt-get");
    // The guest waits forever for a missing root device, so it never becomes ready for commands.
    let options = [
        "--append=rdinit=/none root=/dev/vdz rootwait",
        "--timeout=1",
        "--timeout-code=9",
        "--",
        "true",
    ];
    for mode in [&["run", "--warm"][..], &["count"]] {
        let ended = RunOutput::from(
            Command::new(SOFTMETAL)
                .args(mode)
                .args(options)
                .output()
                .unwrap(),
        );
        assert_eq!(ended.code, Some(9), "{ended:?}");
        assert!(
            ended.errors.contains("while creating the snapshot"),
            "{ended:?}"
        );
    }
}

#[test]
fn warm_option_without_a_command_is_rejected() {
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
