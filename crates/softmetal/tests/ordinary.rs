//! `softmetal run -- COMMAND` gives the host's results, for root and for an ordinary user.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use linux_guests::{Flavour, debian};
use tempfile::TempDir;
use test_support::require;

use crate::common::{RunOutput, SOFTMETAL, TempFile, boot, compile, run, user_cache};

const PROBE: &[u8] = include_bytes!("ordinary/probe.c");
const ANYWHERE: &str = include_str!("ordinary/anywhere.sh");
const GUEST_ROOT: &str = include_str!("ordinary/guest_root.sh");
const GUEST_ROOT_OUTPUT: &str = "0\ncgroup2fs\nbpf_fs\ndebugfs\ntracefs\nmqueue\n\
    /sys/class/net/test\n/sys/module/tun\n999:998\n999:998\n999:998\n";
/// A wrapper that runs its arguments with non-default process attributes, and with pipes that its
/// own user owns.
const CALLER: &str = "set -o pipefail; umask 027; ulimit -Sn 777; ulimit -Sc 24; trap '' USR2
    { echo input | nice -n 1 \"$@\" 2>&1 >&3 | cat >&2; } 3>&1 | cat";

/// A git repository with a subdirectory `work`, and the user who owns it.
struct Project {
    directory: TempDir,
    drops_root: bool,
}

impl Project {
    fn new(as_root: bool, kernel: &str) -> Option<Self> {
        let is_root = rustix::process::geteuid().is_root();
        require!("root", is_root || !as_root);
        require!(program "apt-get");
        require!(program "git");
        let files = debian::obtain_version(kernel, Flavour::Full, None);
        let files = require!("debian-packages", files);
        files.module_index().unwrap();
        // Outside /tmp, so that the guest reads the repository through the host's root.
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let top = directory.path();
        let source = TempFile::new("probe.c", PROBE);
        fs::copy(compile(&source, &[])?, top.join("probe")).unwrap();
        succeed(top, "git init -q; mkdir -m 755 work");
        let drops_root = is_root && !as_root;
        if drops_root {
            succeed(top, "chown -R 65534:65534 .");
        }
        Some(Self {
            directory,
            drops_root,
        })
    }

    /// Runs `script` through the command `prefix`. Returns the output, and the files that the
    /// script wrote, which are removed from the working directory.
    fn run(&self, prefix: &[&str], script: &str) -> (RunOutput, BTreeMap<PathBuf, String>) {
        let work = self.directory.path().join("work");
        let mut command = Command::new("setpriv");
        if self.drops_root {
            command.env("XDG_CACHE_HOME", user_cache::shared());
            command.args(["--reuid=65534", "--regid=65534", "--groups=44,54321"]);
            let is_private = |path: &Path| path.metadata().unwrap().mode() & 1 == 0;
            if work.ancestors().skip(2).any(is_private) {
                // Let the test user read root's home directory, which contains the build.
                command.args([
                    "--inh-caps=+dac_read_search",
                    "--ambient-caps=+dac_read_search",
                ]);
            }
        }
        command
            .args(["bash", "-c", CALLER, "caller"])
            .args(prefix)
            .args(["sh", "-c", script]);
        command.env("HOME", self.directory.path());
        let ended = RunOutput::from(command.current_dir(&work).output().unwrap());
        assert_eq!(ended.code, Some(0), "{ended:?}");
        (ended, take_files(&work))
    }

    /// Runs the `ANYWHERE` script on the host and in a guest, and compares the results. The guest
    /// also runs `extra`, which must print `extra_output`.
    fn compare(&self, options: &[&str], extra: &str, extra_output: &str) {
        let (host, host_files) = self.run(&[], ANYWHERE);
        let boot = [SOFTMETAL, "run", "--engine=dbt", "--timeout=200"];
        let prefix = [&boot[..], options, &["--"]].concat();
        let (guest, guest_files) = self.run(&prefix, &format!("{ANYWHERE}{extra}"));
        assert_eq!(guest.out, host.out + extra_output);
        // Over 9p, the host does not see a lock on a directory, and the run warns about that.
        let errors: String = (guest.errors.split_inclusive('\n'))
            .filter(|line| !line.contains("the guest may have locked a directory"))
            .collect();
        assert_eq!(errors, host.errors);
        assert!(guest_files.keys().eq(host_files.keys()));
        for (path, content) in host_files {
            assert_eq!(guest_files[&path], content, "{path:?}");
        }
    }
}

/// Empties a directory, and returns the content of its files.
fn take_files(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(take_files(&path));
            fs::remove_dir(path).unwrap();
        } else {
            files.insert(path.clone(), fs::read_to_string(&path).unwrap());
            fs::remove_file(path).unwrap();
        }
    }
    files
}

fn succeed(directory: &Path, script: &str) {
    let status = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .status();
    assert!(status.unwrap().success(), "{script}");
}

fn gives_the_hosts_results(as_root: bool, kernel: &str) {
    if let Some(project) = Project::new(as_root, kernel) {
        project.compare(&["-k", kernel], GUEST_ROOT, GUEST_ROOT_OUTPUT);
    }
}

#[test]
#[ignore = "long test"]
fn long_root_gets_host_results_on_linux_6_1() {
    gives_the_hosts_results(true, "6.1");
}

#[test]
#[ignore = "long test"]
fn long_root_gets_host_results_on_linux_6_12() {
    gives_the_hosts_results(true, "6.12");
}

#[test]
#[ignore = "long test"]
fn long_unprivileged_user_gets_host_results_on_linux_6_1() {
    gives_the_hosts_results(false, "6.1");
}

#[test]
#[ignore = "system test"]
fn unprivileged_user_gets_host_results_on_linux_6_12() {
    gives_the_hosts_results(false, "6.12");
}

#[test]
#[ignore = "long test"]
fn long_unprivileged_user_gets_host_results_over_9p() {
    for kernel in ["6.1", "6.12"] {
        if let Some(project) = Project::new(false, kernel) {
            let options = ["-k", kernel, "--share-protocol=9p-mmap"];
            project.compare(&options, GUEST_ROOT, GUEST_ROOT_OUTPUT);
        }
    }
}

#[test]
#[ignore = "system test"]
fn user_option_keeps_caller_identity() {
    if let Some(project) = Project::new(false, "6.1") {
        let name = project.run(&[], "id -un || id -u").0.out;
        project.compare(
            &["--user", name.trim()],
            "id",
            &project.run(&[], "id").0.out,
        );
    }
}

#[test]
#[ignore = "system test"]
fn environment_and_arguments_arrive_byte_for_byte() {
    require!(program "apt-get");
    let given = TempFile::new("file", b"");
    let printed = |command: &mut Command| {
        command.env_remove("PWD").env_remove("_").env_remove("TERM");
        command.env("a.b-c", "it's\n").env("TMPDIR", given.dir());
        command.env("BYTES", OsStr::from_bytes(b"\xff'\n"));
        command.arg("-0").arg(OsStr::from_bytes(b"PWD=\xfe\n"));
        let output = command.current_dir(given.dir()).output().unwrap().stdout;
        let variables = output.split(|&byte| byte == 0);
        variables
            .map(|bytes| OsStr::from_bytes(bytes).to_owned())
            .collect::<BTreeSet<_>>()
    };
    let guest = printed(&mut boot(&["--", "env"]));
    let host = printed(&mut Command::new("env"));
    let mut differences = &guest ^ &host;
    // Depending on the host's tools, the guest adds one of these for its device nodes.
    for added in ["DM_DISABLE_UDEV=1", "SYSTEMD_IGNORE_CHROOT=1"] {
        differences.remove(OsStr::new(added));
    }
    assert_eq!(differences, BTreeSet::new());
}

#[test]
#[ignore = "system test"]
fn multi_size_huge_pages_are_enabled_from_6_12() {
    require!(program "apt-get");
    let script = "grep -c thp_anon /proc/cmdline
        grep -ho '[[].*]' /sys/kernel/mm/transparent_hugepage/hugepages-{64,2048}kB/enabled";
    for (kernel, expected) in [("6.1", "0\n"), ("6.12", "1\n[inherit]\n[inherit]\n")] {
        let mut command = boot(&["-k", kernel, "--", "bash", "-c", script]);
        let ended = RunOutput::from(command.output().unwrap());
        assert_eq!(ended.out, expected, "{ended:?}");
    }
}

#[test]
#[ignore = "system test"]
fn oom_kill_and_sigill_in_child_print_hints() {
    let given = TempFile::new("probe.c", PROBE);
    require!(program "apt-get");
    if compile(&given, &[]).is_none() {
        return;
    }
    let script = "./program illegal; ./program memory; true";
    let mut command = boot(&["--cold", "--memory=160", "--", "sh", "-c", script]);
    let ended = RunOutput::from(command.current_dir(given.dir()).output().unwrap());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    for hint in [
        "160 MiB of memory: raise --memory",
        "illegal instruction: if it needs",
    ] {
        assert!(ended.errors.contains(hint), "{ended:?}");
    }
    assert_eq!(
        ended.errors.contains("add --x86-64-v3"),
        !crate::x86_64_v3::has_v3(),
        "{ended:?}"
    );
}

#[test]
#[ignore = "system test"]
fn busybox_commands_have_standard_streams_and_may_mount_tracefs() {
    require!(program "apt-get");
    let script = "mount -t tracefs none /sys/kernel/tracing && echo mounted > /dev/stdout";
    assert_eq!(run(&["--run", script]).out, "mounted\n");
}
