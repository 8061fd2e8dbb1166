//! Hosts on one network, each in a network namespace of its own.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Read;
use std::process::{Child, Command, Stdio};

use crate::require;

/// The hosts `a` (10.0.0.1), `b` (10.0.0.2) and `c` (10.0.0.3), which reach only each other. They
/// share the file system.
#[derive(Debug)]
pub struct Hosts(BTreeMap<char, Child>);

impl Hosts {
    /// Returns `None`, and skips the test, if this user cannot create namespaces.
    #[must_use]
    pub fn new() -> Option<Self> {
        for program in ["ip", "nsenter", "unshare"] {
            require!(program program);
        }
        let mut hosts = Self(BTreeMap::new());
        for host in 'a'..='c' {
            // The process keeps the namespace until its input is closed.
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-c", "echo; exec cat"]);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let holder = hosts
                .0
                .entry(host)
                .or_insert_with(|| command.spawn().unwrap());
            require!("root", holder.stdout.as_mut()?.read_exact(&mut [0]));
        }
        hosts.ip('a', "link add lan up type bridge");
        for (number, (&host, holder)) in (1..).zip(&hosts.0) {
            let far_end = format!("peer name eth0 netns {}", holder.id());
            let cable = format!("link add to-{host} up master lan type veth {far_end}");
            hosts.ip('a', &cable);
            hosts.ip(host, &format!("address add 10.0.0.{number}/24 dev eth0"));
            hosts.ip(host, "link set eth0 up");
            hosts.ip(host, "link set lo up");
        }
        Some(hosts)
    }

    /// Returns a command that runs `program` on `host`.
    pub fn command(&self, host: char, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace(host)));
        command.arg(program);
        command
    }

    /// Moves the calling thread to `host`, and with it the threads that it starts afterwards.
    #[cfg(target_os = "linux")]
    pub fn enter(&self, host: char) {
        use std::os::fd::AsRawFd;

        let namespace = std::fs::File::open(self.namespace(host)).unwrap();
        // SAFETY: the call takes no pointers, and the descriptor is open.
        let result = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    }

    fn namespace(&self, host: char) -> String {
        format!("/proc/{}/ns/net", self.0[&host].id())
    }

    fn ip(&self, host: char, arguments: &str) {
        let output = self.command(host, "ip").args(arguments.split(' ')).output();
        let output = output.unwrap();
        assert!(output.status.success(), "ip {arguments}: {output:?}");
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for holder in self.0.values_mut() {
            // Waiting closes its input first.
            let _ = holder.wait();
        }
    }
}

/// Returns the host and the arguments of each line `HOST$ PROGRAM ARGUMENTS` in a page of the docs.
#[must_use]
pub fn documented_commands<'a>(page: &'a str, program: &str) -> Vec<(char, &'a str)> {
    let prompt = format!("$ {program} ");
    let mut commands = Vec::new();
    for line in page.lines() {
        if let Some((host, arguments)) = line.split_once(&prompt)
            && let Ok(host) = host.parse()
        {
            commands.push((host, arguments));
        }
    }
    commands
}
