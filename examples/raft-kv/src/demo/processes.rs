//! Runs the servers as processes, each in its own network namespace if that is permitted.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use raft_node::Security;
use raft_node::tls::Tls;
use tempfile::TempDir;

pub(crate) struct Processes {
    directory: PathBuf,
    pub(crate) cluster: String,
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Child>,
    net: Option<Net>,
    /// The credentials that all servers and clients use, if TLS is on.
    credentials: Option<TempDir>,
    pub(crate) security: Security,
}

impl Processes {
    /// Chooses addresses for `count` servers, without starting them.
    pub(crate) fn new(directory: &Path, count: u64, namespaces: bool, tls: bool) -> Result<Self> {
        let net = namespaces.then(|| Net::new(count)).transpose()?;
        let mut held = Vec::new();
        let mut addresses = BTreeMap::new();
        for id in 1..=count {
            let address = if let Some(net) = &net {
                format!("{}:7000", net.host(id))
            } else {
                let listener = TcpListener::bind("127.0.0.1:0")?;
                let address = listener.local_addr()?.to_string();
                held.push(listener); // until all are chosen, so that they differ
                address
            };
            addresses.insert(id, address);
        }
        let credentials = (tls || namespaces).then(tempfile::tempdir).transpose()?;
        let mut security = Security::Loopback;
        if let Some(credentials) = &credentials {
            tcp_mesh::issue_credentials(credentials.path())?;
            security = Security::Tls(Tls::from_directory(credentials.path())?);
        }
        Ok(Self {
            directory: directory.to_path_buf(),
            cluster: format!("demo-{}", process::id()),
            addresses,
            running: BTreeMap::new(),
            net,
            credentials,
            security,
        })
    }

    pub(crate) fn address(&self, id: u64) -> String {
        self.addresses[&id].clone()
    }

    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.join(format!("server-{id}"))
    }

    /// Whether partitions happen in the network, and so affect clients too.
    pub(crate) fn has_namespaces(&self) -> bool {
        self.net.is_some()
    }

    pub(crate) fn running_ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Starts a server. IDs up to `first` are initial members; others start with `--join`.
    pub(crate) fn start(&mut self, id: u64, first: u64) -> Result<()> {
        let known = if id <= first { first } else { id };
        let peers = (1..=known).map(|peer| format!("{peer}={}", self.addresses[&peer]));
        let peers: Vec<_> = peers.collect();
        let mut command = self.command(id)?;
        command.args(["server", "--faults", "--election-timeout", "300"]);
        command.args(["--snapshot-mib", "1"]);
        command.args(["--id", &id.to_string(), "--cluster", &self.cluster]);
        command.args(["--peers", &peers.join(",")]);
        command.arg("--data").arg(self.data_dir(id));
        if id > first {
            command.arg("--join");
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.directory.join(format!("server-{id}.log")))?;
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.running.insert(id, command.spawn()?);
        Ok(())
    }

    /// A command that runs this program in the server's network namespace.
    pub(crate) fn command(&self, id: u64) -> Result<Command> {
        let program = env::current_exe()?;
        let mut command = match &self.net {
            Some(net) => {
                let mut command = Command::new("ip");
                command
                    .args(["netns", "exec", &net.namespace(id)])
                    .arg(program);
                command
            }
            None => Command::new(program),
        };
        match &self.credentials {
            Some(credentials) => command.env(Security::VARIABLE, credentials.path()),
            None => command.env_remove(Security::VARIABLE),
        };
        Ok(command)
    }

    /// Kills a server with SIGKILL.
    pub(crate) fn kill(&mut self, id: u64) -> Result<()> {
        let mut child = self.running.remove(&id).context("it does not run")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// The servers that have exited unexpectedly.
    pub(crate) fn exited_ids(&mut self) -> Vec<u64> {
        let running = self.running.iter_mut();
        let stopped = running.filter_map(|(id, child)| match child.try_wait() {
            Ok(None) => None,
            _ => Some(*id),
        });
        stopped.collect()
    }

    /// Sets a server's link up or down. Returns `false` if namespaces are not in use.
    pub(crate) fn set_link(&self, id: u64, plugged: bool) -> Result<bool> {
        let Some(net) = &self.net else {
            return Ok(false);
        };
        let state = if plugged { "up" } else { "down" };
        ip(&["link", "set", &net.veth(id), state])?;
        Ok(true)
    }

    /// The standard error of all servers.
    pub(crate) fn logs(&self) -> String {
        let logs = self.addresses.keys().map(|id| {
            let path = self.directory.join(format!("server-{id}.log"));
            fs::read_to_string(path).unwrap_or_default()
        });
        logs.collect()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for id in self.running_ids() {
            // The server may have exited already.
            let _stopped = self.kill(id).is_err();
        }
    }
}

/// A bridge, and for each server a namespace that a veth pair connects to it.
struct Net {
    name: String,
    subnet: u32,
    servers: u64,
}

impl Net {
    fn new(servers: u64) -> Result<Self> {
        let pid = process::id();
        let net = Self {
            name: format!("rkv{}", pid % 100_000),
            subnet: pid % 256,
            servers,
        };
        ip(&["link", "add", &net.bridge(), "type", "bridge"])?;
        let host = format!("10.213.{}.254/24", net.subnet);
        ip(&["addr", "add", &host, "dev", &net.bridge()])?;
        ip(&["link", "set", &net.bridge(), "up"])?;
        for id in 1..=servers {
            let (namespace, veth) = (net.namespace(id), net.veth(id));
            ip(&["netns", "add", &namespace])?;
            ip(&[
                "link", "add", &veth, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
            ])?;
            ip(&["link", "set", &veth, "master", &net.bridge(), "up"])?;
            let inside = |args: &[&str]| ip(&[&["-n", namespace.as_str()], args].concat());
            let address = format!("{}/24", net.host(id));
            inside(&["addr", "add", &address, "dev", "eth0"])?;
            inside(&["link", "set", "eth0", "up"])?;
            inside(&["link", "set", "lo", "up"])?;
        }
        Ok(net)
    }

    fn bridge(&self) -> String {
        format!("{}b", self.name)
    }

    fn namespace(&self, id: u64) -> String {
        format!("{}-{id}", self.name)
    }

    fn veth(&self, id: u64) -> String {
        format!("{}c{id}", self.name)
    }

    fn host(&self, id: u64) -> String {
        format!("10.213.{}.{id}", self.subnet)
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for id in 1..=self.servers {
            // Setup may have failed halfway. Deleting a namespace also deletes its veth pair.
            let _none = ip(&["netns", "del", &self.namespace(id)]).is_err();
        }
        let _none = ip(&["link", "del", &self.bridge()]).is_err();
    }
}

/// Whether this process may create network namespaces. Creates one to find out.
pub(crate) fn may_make_namespaces() -> bool {
    Net::new(1).is_ok()
}

fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(args).output().context("ip")?;
    ensure!(
        output.status.success(),
        "ip {}: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    Ok(())
}
