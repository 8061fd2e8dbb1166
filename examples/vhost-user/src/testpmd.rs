//! Controls DPDK's packet generator, which runs as a separate process.

use std::env;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::layout::RingKind;

/// The DPDK driver to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// `net_virtio_user`: the driver side, a front end.
    VirtioUser {
        /// Ring format.
        kind: RingKind,
        /// Whether buffers must be used in order.
        in_order: bool,
    },
    /// `net_vhost`: the device side, a back end.
    Vhost,
}

/// The generator's forwarding mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forward {
    /// Sends packets as fast as possible.
    Transmit,
    /// Receives packets.
    Receive,
    /// Sends back the packets that it receives.
    Io,
}

/// Packet counters of the port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortCounts {
    /// Packets received.
    pub received: u64,
    /// Packets sent.
    pub sent: u64,
}

/// A running generator. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Testpmd {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Testpmd {
    /// Returns whether `dpdk-testpmd` is installed on this machine.
    #[must_use]
    pub fn is_installed() -> bool {
        let paths = env::var_os("PATH").unwrap_or_default();
        let mut folders = env::split_paths(&paths);
        folders.any(|folder| folder.join(PROGRAM).is_file())
    }

    /// Starts a generator on CPU `cpu`, with the socket `path`. It stores its own files in
    /// `folder`.
    ///
    /// # Errors
    ///
    /// If the generator cannot be started.
    pub fn start(peer: Peer, forward: Forward, path: &Path, cpu: usize) -> Result<Self> {
        let (prefix, device) = match peer {
            Peer::VirtioUser { kind, in_order } => {
                let mut device = format!(
                    "net_virtio_user0,path={},queues=1,queue_size=256",
                    path.display()
                );
                if kind == RingKind::Packed {
                    device += ",packed_vq=1";
                }
                let _ = write!(device, ",in_order={}", u8::from(in_order));
                ("user", device)
            }
            Peer::Vhost => (
                "host",
                format!("net_vhost0,iface={},queues=1", path.display()),
            ),
        };
        // Tests run in parallel, so files need unique names.
        let prefix = format!("{prefix}-{}", path_digits(path));
        let mode = match forward {
            Forward::Transmit => "txonly",
            Forward::Receive => "rxonly",
            Forward::Io => "io",
        };
        let mut command = Command::new("stdbuf");
        command
            .args(["-oL", PROGRAM])
            .arg("--lcores")
            .arg(format!("0@{cpu},1@{cpu}"))
            .args(["--no-huge", "-m", "192", "--no-pci", "--no-telemetry"])
            .args(["--file-prefix", &prefix, "--vdev", &device, "--"])
            .args(["-i", "--nb-cores=1", "--no-flush-rx", "--txpkts=64"])
            .args(["--total-num-mbufs=4096", &format!("--forward-mode={mode}")]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("starting dpdk-testpmd")?;
        let input = child.stdin.take().context("its input")?;
        let output = child.stdout.take().context("its output")?;
        Ok(Self {
            child,
            input,
            output: BufReader::new(output),
        })
    }

    /// Starts forwarding.
    ///
    /// # Errors
    ///
    /// If the process has ended.
    pub fn forward(&mut self) -> Result<()> {
        self.command("start")
    }

    /// Stops what [`forward`](Self::forward) started, and waits for this.
    ///
    /// # Errors
    ///
    /// If the process has ended.
    pub fn stop(&mut self) -> Result<()> {
        self.command("stop")?;
        self.lines_until("Done.").map(drop)
    }

    /// The packet counters. Waits until the generator answers, which is when its port is ready.
    ///
    /// # Errors
    ///
    /// If the process has ended.
    pub fn counts(&mut self) -> Result<PortCounts> {
        self.command("show port stats 0")?;
        let lines = self.lines_until("Tx-pps:")?;
        let number = |label: &str| {
            let rest = lines.rsplit_once(label).map_or("", |(_, rest)| rest);
            let word = rest.split_whitespace().next().unwrap_or("");
            word.parse().with_context(|| format!("{label} in {lines}"))
        };
        Ok(PortCounts {
            received: number("RX-packets:")?,
            sent: number("TX-packets:")?,
        })
    }

    fn command(&mut self, command: &str) -> Result<()> {
        writeln!(self.input, "{command}").context("dpdk-testpmd has ended")?;
        Ok(())
    }

    fn lines_until(&mut self, mark: &str) -> Result<String> {
        let mut lines = String::new();
        loop {
            let before = lines.len();
            if self.output.read_line(&mut lines)? == 0 {
                bail!("dpdk-testpmd has ended: {lines}");
            }
            if lines[before..].contains(mark) {
                return Ok(lines);
            }
        }
    }
}

impl Drop for Testpmd {
    fn drop(&mut self) {
        let _ = self.command("quit");
        // The generator's last output must not block because the pipe is full.
        let _ = std::io::copy(&mut self.output, &mut std::io::sink());
        let _ = self.child.wait();
    }
}

/// Creates a directory for a socket, and the name of the socket.
///
/// # Errors
///
/// If the directory cannot be created.
pub fn socket_path() -> Result<(tempfile::TempDir, PathBuf)> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("vhost.sock");
    Ok((folder, path))
}

fn path_digits(path: &Path) -> String {
    let name = path.parent().unwrap_or(path).to_string_lossy();
    name.chars().filter(char::is_ascii_alphanumeric).collect()
}

const PROGRAM: &str = "dpdk-testpmd";
