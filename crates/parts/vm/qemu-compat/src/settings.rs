//! The settings that this crate implements itself, and the host resources that they open.

use std::net::SocketAddrV4;
use std::path::PathBuf;

use anyhow::Context;
use linux_guests::outside::Outside;
use machine::Board;
use machine::devices::virtio_console::{Port, Terminal};
use machine::devices::{VirtioPorts, VirtioSlot};
use machine::kernel::Ram;
use machine::network::UserAddresses;

use crate::chardev_config::Backend;
use crate::monitor::MonitorMode;
use crate::pid_file::PidFile;
use crate::{Chardev, ChardevConfig, ChardevInput, DebugExit, Error, Monitors, SocketNetdev};

/// The QEMU-specific settings of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QemuSettings {
    /// 9p exports, which the guest mounts by tag.
    pub dirs: Vec<SharedDir>,
    pub(crate) serial: ChardevConfig,
    /// The serial ports after the first.
    pub serials: Vec<ChardevConfig>,
    /// The virtio-serial devices.
    pub ports: Vec<VirtioSerial>,
    pub(crate) monitors: Vec<(MonitorMode, ChardevConfig)>,
    /// `-no-reboot`: exit on a reset.
    pub no_reboot: bool,
    /// The NIC's MAC address, if specified.
    pub mac: Option<[u8; 6]>,
    /// The addresses of user networking.
    pub(crate) addresses: UserAddresses,
    /// `guestfwd`: host commands that serve addresses on the guest's network.
    pub(crate) services: Vec<(SocketAddrV4, String)>,
    /// A socket backend that replaces user networking.
    pub netdev: Option<SocketNetdev>,
    /// The `isa-debug-exit` devices.
    pub exits: Vec<DebugExit>,
    /// The contents of the firmware's `bootorder` file.
    pub boot_order: Option<String>,
    /// `-S`: the guest starts paused, until gdb resumes it.
    pub waits: bool,
    pub(crate) pid_file: Option<PathBuf>,
}

/// The host resources that stay open while the VM runs.
#[derive(Debug, Default)]
pub struct HostResources {
    /// Input for the first serial port, if its backend is a socket or a pipe.
    pub serial: ChardevInput,
    /// The open monitors.
    pub monitors: Monitors,
    _pid_file: Option<PidFile>,
}

/// A virtio-serial device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtioSerial {
    pub(crate) id: String,
    pub(crate) lines: Vec<VirtioPort>,
}

/// A virtio-serial port and its backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VirtioPort {
    pub(crate) number: u16,
    pub(crate) name: String,
    pub(crate) is_console: bool,
    pub(crate) stream: ChardevConfig,
}

/// A host directory that is exported over 9p.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedDir {
    /// The mount tag.
    pub tag: String,
    /// The path on the host.
    pub path: PathBuf,
    /// Whether the guest is denied writes.
    pub read_only: bool,
}

impl VirtioSerial {
    /// Opens the backends, and attaches the device.
    pub fn attach(&self, board: &mut Board, ram: &Ram) -> Result<(), Error> {
        let mut ports = Vec::new();
        for line in &self.lines {
            let port = match line.is_console {
                true => Port::console(line.number),
                false => Port::named(line.number, &line.name),
            };
            let end: Box<dyn Terminal + Send> = Box::new(Chardev::open(&line.stream)?);
            ports.push((port, end));
        }
        let device = VirtioPorts::new(ports);
        let device = device.with_context(|| {
            let most = Port::MAX;
            format!("virtio-serial ports need distinct numbers, up to {most}")
        })?;
        board
            .plug(|socket| VirtioSlot::new(device, ram, socket))
            .map_err(anyhow::Error::from)?;
        Ok(())
    }
}

impl QemuSettings {
    /// Applies the addresses and `guestfwd` services to user networking.
    pub fn configure_network(&self, network: Outside) -> Outside {
        let network = network.with_addresses(self.addresses);
        let services = self.services.iter();
        services.fold(network, |network, (at, command)| {
            network.with_service(*at, command)
        })
    }

    /// Opens the monitors and the first serial port, and writes the PID file. Also returns that
    /// port's output. If the port is on standard I/O, the caller reads and writes those streams.
    pub fn open(&self) -> Result<(HostResources, Chardev), Error> {
        let mut lines = HostResources {
            monitors: Monitors::open(&self.monitors)?,
            _pid_file: self.pid_file.as_deref().map(PidFile::create).transpose()?,
            ..HostResources::default()
        };
        let mut stream = self.serial.clone();
        if stream.to == Backend::Stdio {
            stream.to = Backend::Null;
        }
        let (end, input) = Chardev::open(&stream)?.split();
        lines.serial = input;
        Ok((lines, end))
    }

    /// Returns `None` unless the first serial port is on standard I/O. Otherwise returns whether
    /// the port is multiplexed, in which case Ctrl-A is an escape key even without a terminal.
    pub fn keyboard(&self) -> Option<bool> {
        (self.serial.to == Backend::Stdio).then_some(self.serial.is_multiplexed)
    }
}
