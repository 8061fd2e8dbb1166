//! The settings that this crate implements itself, and the host resources that they open.

use std::net::SocketAddrV4;
use std::path::PathBuf;

use anyhow::Context;
use linux_guests::outside::Outside;
use machine::kernel::Ram;
use machine::virtio_console::{Port, Terminal};
use machine::{Board, UserAddresses, VirtioPorts, VirtioSlot};

use crate::monitor::Language;
use crate::pid_file::PidFile;
use crate::stream::To;
use crate::{Cable, DebugExit, End, Error, Input, Monitors, Stream};

/// What a machine has beside its options when QEMU's name stands over it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Front {
    /// Folders of the host by their tags; the guest mounts them itself.
    pub folders: Vec<Folder>,
    pub(crate) serial: Stream,
    /// Further serial ports.
    pub serials: Vec<Stream>,
    /// The virtio-serial devices.
    pub ports: Vec<PortsDevice>,
    pub(crate) monitors: Vec<(Language, Stream)>,
    /// A reset ends the run.
    pub ends_with_reset: bool,
    /// The adapter's address, if one was named.
    pub mac: Option<[u8; 6]>,
    /// Who is where on the guest's network.
    pub(crate) addresses: UserAddresses,
    /// Commands of the host that answer at addresses there.
    pub(crate) services: Vec<(SocketAddrV4, String)>,
    /// The socket that the adapter's frames go to, instead of that network.
    pub cable: Option<Cable>,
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
pub struct Lines {
    /// What comes by the serial line, where that is neither the terminal's nor a file.
    pub serial: Input,
    /// The open monitors.
    pub monitors: Monitors,
    _pid_file: Option<PidFile>,
}

/// A device with ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortsDevice {
    pub(crate) id: String,
    pub(crate) lines: Vec<PortLine>,
}

/// A port, and where it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortLine {
    pub(crate) number: u16,
    pub(crate) name: String,
    pub(crate) is_console: bool,
    pub(crate) stream: Stream,
}

/// A folder of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The mount tag.
    pub tag: String,
    /// The path on the host.
    pub path: PathBuf,
    /// Whether the guest is denied writes.
    pub read_only: bool,
}

impl PortsDevice {
    /// Opens the lines, and puts the device on the board.
    pub fn put_on(&self, board: &mut Board, ram: &Ram) -> Result<(), Error> {
        let mut ports = Vec::new();
        for line in &self.lines {
            let port = match line.is_console {
                true => Port::console(line.number),
                false => Port::named(line.number, &line.name),
            };
            let end: Box<dyn Terminal + Send> = Box::new(End::open(&line.stream)?);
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

impl Front {
    /// Gives the guest's network its addresses and services.
    pub fn arrange(&self, network: Outside) -> Outside {
        let network = network.with_addresses(self.addresses);
        let services = self.services.iter();
        services.fold(network, |network, (at, command)| {
            network.with_service(*at, command)
        })
    }

    /// Opens the monitors and the first serial port, and writes the PID file. Also returns that
    /// port's output. If the port is on standard I/O, the caller reads and writes those streams.
    pub fn open(&self) -> Result<(Lines, End), Error> {
        let mut lines = Lines {
            monitors: Monitors::open(&self.monitors)?,
            _pid_file: self.pid_file.as_deref().map(PidFile::write).transpose()?,
            ..Lines::default()
        };
        let mut stream = self.serial.clone();
        if stream.to == To::Standard {
            stream.to = To::Nowhere;
        }
        let (end, input) = End::open(&stream)?.split();
        lines.serial = input;
        Ok((lines, end))
    }

    /// Whether standard input is the serial line's, and Ctrl-A begins a command to this program
    /// also where nobody types.
    pub fn keyboard(&self) -> Option<bool> {
        (self.serial.to == To::Standard).then_some(self.serial.has_commands)
    }
}
