//! The settings that this crate implements itself, and the host resources that they open.

use std::net::SocketAddrV4;
use std::path::PathBuf;

use anyhow::Context;
use linux_guests::outside::Outside;
use machine::kernel::Ram;
use machine::virtio_console::{Port, Terminal};
use machine::{Board, UserAddresses, VirtioPorts, VirtioSlot};

use crate::chardev_config::Backend;
use crate::monitor::MonitorMode;
use crate::pid_file::PidFile;
use crate::{Chardev, ChardevConfig, ChardevInput, DebugExit, Error, Monitors, SocketNetdev};

/// What a machine has beside its options when QEMU's name stands over it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QemuSettings {
    /// Folders of the host by their tags; the guest mounts them itself.
    pub dirs: Vec<SharedDir>,
    pub(crate) serial: ChardevConfig,
    /// Further serial ports.
    pub serials: Vec<ChardevConfig>,
    /// The virtio-serial devices.
    pub ports: Vec<VirtioSerial>,
    pub(crate) monitors: Vec<(MonitorMode, ChardevConfig)>,
    /// A reset ends the run.
    pub no_reboot: bool,
    /// The adapter's address, if one was named.
    pub mac: Option<[u8; 6]>,
    /// Who is where on the guest's network.
    pub(crate) addresses: UserAddresses,
    /// Commands of the host that answer at addresses there.
    pub(crate) services: Vec<(SocketAddrV4, String)>,
    /// The socket that the adapter's frames go to, instead of that network.
    pub netdev: Option<SocketNetdev>,
    /// Ports at which the guest ends the machine with a code.
    pub exits: Vec<DebugExit>,
    /// What firmware reads of the order of disks.
    pub boot_order: Option<String>,
    /// The guest begins when a debugger says so.
    pub waits: bool,
    pub(crate) pid_file: Option<PathBuf>,
}

/// What leads to the host's side of a running machine, beside its devices.
#[derive(Debug, Default)]
pub struct HostResources {
    /// What comes by the serial line, where that is neither the terminal's nor a file.
    pub serial: ChardevInput,
    /// The open monitors.
    pub monitors: Monitors,
    _pid_file: Option<PidFile>,
}

/// A device with ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtioSerial {
    pub(crate) id: String,
    pub(crate) lines: Vec<VirtioPort>,
}

/// A port, and where it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VirtioPort {
    pub(crate) number: u16,
    pub(crate) name: String,
    pub(crate) is_console: bool,
    pub(crate) stream: ChardevConfig,
}

/// A folder of the host.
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
    /// Opens the lines, and puts the device on the board.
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
            format!("ports of a device have numbers of their own, up to {most}")
        })?;
        board
            .plug(|socket| VirtioSlot::new(device, ram, socket))
            .map_err(anyhow::Error::from)?;
        Ok(())
    }
}

impl QemuSettings {
    /// Gives the guest's network its addresses and services.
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
            _pid_file: self.pid_file.as_deref().map(PidFile::write).transpose()?,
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

    /// Whether standard input is the serial line's, and Ctrl-A begins a command to this program
    /// also where nobody types.
    pub fn keyboard(&self) -> Option<bool> {
        (self.serial.to == Backend::Stdio).then_some(self.serial.is_multiplexed)
    }
}
