//! `boot` under QEMU's name: a link called `qemu-system-x86_64` takes QEMU's options, so that tools
//! that start QEMU have this engine in its place.

mod balloon;
mod cable;
mod debug_exit;
mod ends;
mod firmware;
mod keys;
mod monitor;
mod options;
mod pairs;
mod pictures;
mod pid_file;
mod places;
mod root;
mod sandbox;
mod screen;
mod stream;

use std::env;
use std::ffi::OsString;
use std::net::SocketAddrV4;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Parser;
use linux_guests::output::complain;
use linux_guests::outside::Outside;
use machine::kernel::Ram;
use machine::virtio_console::{Port, Terminal};
use machine::{Board, Outcome, Stop, UserAddresses, VirtioPorts, VirtioSlot};

use crate::args::Args;
use crate::console::Console;
use cable::Cable;
pub(crate) use debug_exit::DebugExit;
pub(crate) use ends::{End, Input};
use monitor::Language;
pub(crate) use monitor::Monitors;
use options::Answer;
use pid_file::PidFile;
pub(crate) use screen::Screen;
use stream::{Stream, To};

/// What a machine has beside its options when QEMU's name stands over it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Front {
    /// Folders of the host by their tags; the guest mounts them itself.
    pub(crate) folders: Vec<Folder>,
    serial: Stream,
    /// Further serial ports.
    pub(crate) serials: Vec<Stream>,
    pub(crate) ports: Vec<PortsDevice>,
    monitors: Vec<(Language, Stream)>,
    /// A reset ends the run.
    ends_with_reset: bool,
    /// The adapter's address, if one was named.
    pub(crate) mac: Option<[u8; 6]>,
    /// Who is where on the guest's network.
    addresses: UserAddresses,
    /// Commands of the host that answer at addresses there.
    services: Vec<(SocketAddrV4, String)>,
    /// The socket that the adapter's frames go to, instead of that network.
    pub(crate) cable: Option<Cable>,
    /// Ports at which the guest ends the machine with a code.
    pub(crate) exits: Vec<DebugExit>,
    /// What firmware reads of the order of disks.
    pub(crate) boot_order: Option<String>,
    /// The guest begins when a debugger says so.
    pub(crate) waits: bool,
    pid_file: Option<PathBuf>,
}

/// What leads to the host's side of a running machine, beside its devices.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    /// What comes by the serial line, where that is neither the terminal's nor a file.
    pub(crate) serial: Input,
    pub(crate) monitors: Monitors,
    _pid_file: Option<PidFile>,
}

/// A device with ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortsDevice {
    id: String,
    lines: Vec<PortLine>,
}

/// A port, and where it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PortLine {
    number: u16,
    name: String,
    is_console: bool,
    stream: Stream,
}

/// A folder of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Folder {
    pub(crate) tag: String,
    pub(crate) path: PathBuf,
    pub(crate) read_only: bool,
}

/// Whether this program was started by QEMU's name.
pub(crate) fn is_called() -> bool {
    let name = env::args_os().next().unwrap_or_default();
    let name = Path::new(&name).file_name().unwrap_or_default();
    name.to_string_lossy().starts_with("qemu")
}

/// The command line as this program has it; or an exit code, when there is nothing to run.
pub(crate) fn arguments() -> Result<Args, ExitCode> {
    let line: Vec<OsString> = env::args_os().skip(1).collect();
    let machine = match options::parse(&line) {
        Ok(Answer::Run(machine)) => *machine,
        Ok(Answer::Say(text)) => {
            crate::stdout::write(format_args!("{text}"));
            return Err(ExitCode::SUCCESS);
        }
        Ok(Answer::Talk) => {
            monitor::talk_alone();
            return Err(ExitCode::SUCCESS);
        }
        Ok(Answer::Idle) => loop {
            std::thread::park();
        },
        Err(error) => return Err(refuse(&error)),
    };
    if let Some(sandbox) = machine.sandbox {
        sandbox.enter().map_err(|error| refuse(&error))?;
    }
    for note in &machine.notes {
        complain(format_args!("qemu-system-x86_64 (softmetal): {note}"));
    }
    let firmware = machine.needs_firmware.then(firmware::find).transpose();
    let firmware = firmware.map_err(|error| refuse(&error))?;
    let firmware = firmware.map(|path| ["--firmware".into(), path.into_os_string()]);
    let words = std::iter::once("boot".into()).chain(machine.arguments);
    let words = words.chain(firmware.into_iter().flatten());
    let mut args = Args::try_parse_from(words).map_err(|error| {
        complain(error);
        ExitCode::FAILURE
    })?;
    args.storage.disk = machine.disks;
    args.front = Some(machine.front);
    Ok(args)
}

/// What cannot be started has QEMU's code.
pub(crate) fn refuse(error: &anyhow::Error) -> ExitCode {
    complain(format_args!("qemu-system-x86_64 (softmetal): {error:#}"));
    ExitCode::FAILURE
}

impl PortsDevice {
    /// Opens the lines, and puts the device on the board.
    pub(crate) fn put_on(&self, board: &mut Board, ram: &Ram) -> Result<()> {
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
        board.plug(|socket| VirtioSlot::new(device, ram, socket))?;
        Ok(())
    }
}

impl Front {
    /// Gives the guest's network its addresses and services.
    pub(crate) fn arrange(&self, network: Outside) -> Outside {
        let network = network.with_addresses(self.addresses);
        let services = self.services.iter();
        services.fold(network, |network, (at, command)| {
            network.with_service(*at, command)
        })
    }

    /// Opens the serial line and the monitors.
    pub(crate) fn open(&self, console: &Console) -> Result<Lines> {
        let mut lines = Lines {
            monitors: Monitors::open(&self.monitors)?,
            _pid_file: self.pid_file.as_deref().map(PidFile::write).transpose()?,
            ..Lines::default()
        };
        let mut stream = self.serial.clone();
        let is_alone = stream.to != To::Standard;
        if !is_alone {
            // The console writes there itself.
            stream.to = To::Nowhere;
        }
        let (end, input) = End::open(&stream)?.split();
        lines.serial = input;
        console.lead_to(end, is_alone);
        Ok(lines)
    }

    /// Whether standard input is the serial line's, and Ctrl-A begins a command to this program
    /// also where nobody types.
    pub(crate) fn keyboard(&self) -> Option<bool> {
        (self.serial.to == To::Standard).then_some(self.serial.has_commands)
    }

    /// The exit code for an end that the machine came to by itself, as QEMU has it. A reset starts
    /// the machine again, unless it is to end it.
    pub(crate) fn end(&self, stop: Stop) -> ExitCode {
        match stop {
            Stop::Outcome(Outcome::DebugExit(code)) => {
                ExitCode::from((code << 1 | 1).to_le_bytes()[0])
            }
            Stop::Outcome(Outcome::Reset) | Stop::Shutdown if !self.ends_with_reset => {
                let mut line = env::args_os();
                let name = line.next().unwrap_or_default();
                let program = env::current_exe().unwrap_or_else(|_| name.clone().into());
                let error = Command::new(program).arg0(name).args(line).exec();
                complain(format_args!(
                    "qemu-system-x86_64 (softmetal): cannot start again: {error}"
                ));
                ExitCode::FAILURE
            }
            // QEMU would wait for somebody to end it.
            Stop::Halted => {
                complain("qemu-system-x86_64 (softmetal): the guest halted for good");
                ExitCode::FAILURE
            }
            _ => ExitCode::SUCCESS,
        }
    }
}
