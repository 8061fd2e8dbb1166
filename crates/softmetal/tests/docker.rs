//! Tests of `softmetal docker`. The images are built from Debian's busybox, so no registry is
//! contacted.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::{RunOutput, SOFTMETAL};

/// Builds a `docker` subcommand that runs in the given directory and uses the test's own store.
fn docker(store: &Path, dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(SOFTMETAL);
    command.args(["docker", "--store"]).arg(store);
    command.args(arguments).current_dir(dir);
    command.stdin(Stdio::null());
    command
}

fn run(store: &Path, dir: &Path, arguments: &[&str]) -> RunOutput {
    docker(store, dir, arguments).output().unwrap().into()
}

#[test]
fn invalid_input_fails_before_download() {
    let dir = tempfile::tempdir().unwrap();
    let here = dir.path();
    let refused = |store: &Path, arguments: &[&str], named| {
        let ended = run(store, here, arguments);
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(ended.errors.contains(named), "{ended:?}");
    };
    refused(here, &[], "after --");
    refused(here, &["run", "image"], "Usage");
    refused(here, &["--memory", "64M", "env"], "768M");
    refused(here, &["--share", "missing", "--", "true"], "missing");
    refused(here, &["--share", "/etc", "--", "true"], "its own files");
    refused(&here.join("long".repeat(30)), &["--", "true"], "shorter");
    assert_eq!(run(here, here, &["stop"]).code, Some(0));
    assert_eq!(run(here, here, &["remove"]).code, Some(0));
    assert_eq!(fs::read_dir(here).unwrap().count(), 0);

    let store = here.join("docker");
    fs::create_dir(&store).unwrap();
    fs::set_permissions(&store, fs::Permissions::from_mode(0o755)).unwrap();
    refused(here, &["--", "true"], "mode 700");
    fs::set_permissions(&store, fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(store.join("Dockerfile"), "").unwrap();
    assert_eq!(run(here, here, &["remove"]).code, Some(0));
    assert!(store.join("Dockerfile").exists());
    fs::write(store.join("format-version"), "2\n").unwrap();
    refused(here, &["--", "true"], "format version");
    refused(here, &["remove"], "format version");
}

mod with_a_daemon {
    mod mounts;
    mod store;

    use std::io::{BufRead, BufReader, Read};
    use std::net::{TcpListener, TcpStream};

    use linux_guests::{Flavour, debian};
    use rustix::process::{Pid, Signal, kill_process};
    use tempfile::TempDir;
    use test_support::{require, skip};

    use super::*;

    /// A test fixture: a Docker store that contains the image `box`, and two working directories.
    struct Setting(TempDir);

    impl Setting {
        fn new() -> Self {
            let setting = Self(tempfile::tempdir().unwrap());
            let root = setting.0.path();
            for dir in ["one", "two"] {
                fs::create_dir(root.join(dir)).unwrap();
            }
            let busybox = debian::obtain(Flavour::Full, None).unwrap().busybox;
            fs::copy(busybox, root.join("one/busybox")).unwrap();
            let import = "tar c busybox | docker import -c 'ENTRYPOINT [\"/busybox\"]' - box";
            setting.succeeds("one", import);
            setting
        }

        fn command(&self, dir: &str, arguments: &[&str]) -> Command {
            docker(self.0.path(), &self.0.path().join(dir), arguments)
        }

        fn run(&self, dir: &str, arguments: &[&str]) -> RunOutput {
            self.command(dir, arguments).output().unwrap().into()
        }

        fn succeeds(&self, dir: &str, script: &str) -> String {
            let ended = self.run(dir, &["--", "sh", "-ec", script]);
            assert_eq!(ended.code, Some(0), "{ended:?}");
            ended.out
        }

        fn is_running(&self) -> bool {
            self.0.path().join("docker/docker.sock").exists()
        }
    }

    impl Drop for Setting {
        fn drop(&mut self) {
            self.run("one", &["stop"]);
        }
    }

    #[test]
    #[ignore = "long test"]
    fn long_shared_daemon_stops_after_last_command() {
        require!(program "apt-get");
        let setting = Setting::new();
        assert!(!setting.is_running());
        let script = "echo ready; exec cat";
        let mut first = setting.command("one", &["--", "sh", "-c", script]);
        let first = first.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut first = first.spawn().unwrap();
        let _input = first.stdin.take();
        let mut line = String::new();
        let mut output = BufReader::new(first.stdout.take().unwrap());
        output.read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");

        let script =
            r#"echo given | docker run --rm -i -v "$PWD:/w" box sh -c 'cat > /w/made; exit 7'"#;
        let second = setting.run("two", &["--", "sh", "-c", script]);
        assert_eq!(second.code, Some(7), "{second:?}");
        assert_eq!(
            fs::read(setting.0.path().join("two/made")).unwrap(),
            b"given\n"
        );
        assert_eq!(
            setting.run("two", &["--", "no-such-program"]).code,
            Some(127)
        );
        assert!(
            setting
                .run("two", &["remove"])
                .errors
                .contains("using the daemon")
        );
        let elsewhere = "docker run --rm -v \"${PWD%/*}:/w\" box true";
        let refused = setting.run("two", &["--", "sh", "-c", elsewhere]);
        assert!(refused.errors.contains("is not shared"), "{refused:?}");
        assert!(setting.is_running());

        kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
        assert_eq!(first.wait().unwrap().code(), Some(143));
        assert!(!setting.is_running());
        assert_eq!(setting.run("two", &["remove"]).code, Some(0));
        assert!(!setting.0.path().join("docker").exists());
    }

    #[test]
    #[ignore = "long test"]
    fn long_published_ports_open_at_container_start() {
        require!(program "apt-get");
        let setting = Setting::new();
        let kept = setting.run("one", &["env"]);
        assert!(kept.out.contains("export DOCKER_HOST='unix://"), "{kept:?}");
        let free = TcpListener::bind("127.0.0.2:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let mut published = format!("7 127.0.0.1::7 127.0.0.2:{free}:7 127.0.0.3:{free}:7");
        let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
        match has_ipv6 {
            true => published += &format!(" '[::1]:{free}:7'"),
            false => skip("ipv6", "cannot listen on ::1"),
        }
        let script = format!(
            r#"for port in {published}; do
                id=$(docker run -d -p "$port" box nc -ll -p 7 -e /busybox echo "$port")
                docker port $id 7 | sed "s/$/ $port/"
            done"#
        );
        let ports = setting
            .succeeds("one", &script)
            .replace("0.0.0.0", "127.0.0.1");
        let ports = ports.replace("[::]:", "[::1]:").replace(":::", "[::1]:");
        let lines = ports
            .lines()
            .filter(|line| has_ipv6 || line.starts_with("127."));
        let addresses: Vec<_> = lines.map(|line| line.split_once(' ').unwrap()).collect();
        assert_eq!(addresses.len(), if has_ipv6 { 6 } else { 4 }, "{ports}");
        for (address, name) in &addresses {
            // Retry, because connections are closed until the container's program listens, as with
            // any Docker daemon.
            let mut answer = String::new();
            while answer.is_empty() {
                let _ = TcpStream::connect(address)
                    .unwrap()
                    .read_to_string(&mut answer);
            }
            assert_eq!(answer.trim(), *name);
        }
        setting.succeeds("one", "docker rm -f $(docker ps -q)");
        for (address, _) in addresses {
            assert!(TcpStream::connect(address).is_err(), "{address}");
        }

        let script = "docker network create own > /dev/null; for network in bridge own; do \
            docker run --rm --network $network box nslookup host.docker.internal.; done";
        let found = setting.succeeds("one", script);
        assert_eq!(
            found.matches("internal\nAddress: 10.0.2.2\n").count(),
            2,
            "{found}"
        );

        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let script = format!("docker run -d -p {port}:7 box sleep 999");
        let refused = setting.run("one", &["--", "sh", "-c", &script]);
        assert_eq!(refused.code, Some(125), "{refused:?}");
        assert!(refused.errors.contains("already allocated on the host"));
        assert_eq!(setting.succeeds("one", "docker ps -q"), "");

        assert!(setting.is_running());
        assert_eq!(setting.run("one", &["stop"]).code, Some(0));
        assert!(!setting.is_running());
    }
}
