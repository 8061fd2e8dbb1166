//! Simulated hosts in network namespaces: a client, the source and the destination, connected by a
//! switch. They are removed when this process ends.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

/// A Linux network namespace. A child process keeps it alive.
#[derive(Debug)]
pub(crate) struct Host {
    holder: Child,
    network: File,
}

impl Host {
    fn new() -> Result<Self> {
        // The child ends when this process does, because this closes the other end of its pipe.
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run unshare, of the package util-linux")?;
        let is_there = holder
            .stdout
            .as_mut()
            .is_some_and(|out| out.read_exact(&mut [0]).is_ok());
        ensure!(is_there, "the hosts' network namespaces need root");
        let network = File::open(format!("/proc/{}/ns/net", holder.id()))?;
        Ok(Self { holder, network })
    }

    /// Runs a function on this host. Processes and sockets that it creates stay in the host's
    /// network.
    pub(crate) fn run_in_namespace<T: Send>(
        &self,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        let enter = || {
            move_into_link_name_space(self.network.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        };
        let done = thread::scope(|scope| scope.spawn(enter).join());
        done.unwrap_or_else(|_| Err(anyhow!("a host's thread has panicked")))
    }

    /// Runs `ip` commands, one per line.
    fn ip(&self, commands: &str) -> Result<()> {
        self.run_in_namespace(|| {
            let mut ip = Command::new("ip")
                .args(["-batch", "-"])
                .stdin(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .context("cannot run ip, of the package iproute2")?;
            let mut input = ip.stdin.take().context("standard input")?;
            input.write_all(commands.as_bytes())?;
            drop(input);
            let output = ip.wait_with_output()?;
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(
                output.status.success(),
                "cannot make a network: {}",
                errors.trim()
            );
            Ok(())
        })
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Three hosts connected by a switch.
#[derive(Debug)]
pub(crate) struct Lan {
    _switch: Host,
    pub(crate) client: Host,
    /// The hosts that can run the guest, at [`address`]. Each has the tap devices `tap0` and
    /// `tap1`.
    pub(crate) ends: [Host; 2],
    /// The credentials of both ends.
    pub(crate) credentials: TempDir,
}

impl Lan {
    pub(crate) fn new() -> Result<Self> {
        let switch = Host::new()?;
        let (client, ends) = (Host::new()?, [Host::new()?, Host::new()?]);
        let mut cables = "link add lan type bridge forward_delay 0\nlink set lan up\n".to_owned();
        for (host, port) in [&client, &ends[0], &ends[1]].into_iter().zip(0..) {
            let holder = host.holder.id();
            cables += &format!(
                "link add port{port} type veth peer name eth0 netns {holder}\nlink set port{port} master lan up\n"
            );
        }
        switch.ip(&cables)?;
        client.ip("address add 10.9.0.3/24 dev eth0\nlink set eth0 up\n")?;
        for (end, number) in ends.iter().zip(0..) {
            end.ip(&format!(
                "link set lo up
                link add br0 type bridge forward_delay 0
                link set eth0 master br0 up
                tuntap add dev tap0 mode tap
                tuntap add dev tap1 mode tap
                link set tap0 master br0 up
                link set tap1 master br0 up
                address add {}/24 dev br0
                link set br0 up\n",
                address(number)
            ))?;
        }
        let credentials = tempfile::tempdir()?;
        tcp_mesh::issue_credentials(credentials.path())?;
        Ok(Self {
            credentials,
            _switch: switch,
            client,
            ends,
        })
    }
}

/// The address of a host.
pub(crate) fn address(end: usize) -> String {
    format!("10.9.0.{}", end + 1)
}
