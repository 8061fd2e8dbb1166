//! The daemon's VM, on a thread of its own.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

use linux_images::internal::ErrorContext;
use machine::boot::StartState;
use machine::devices::{Chipset, PlugError, VirtioDirectory, VirtioSlot};
use machine::engines::{CpuModel, DbtEngine};
use machine::kernel::{self, Ram};
use machine::snapshot::{ForkPoint, SavedMachine};
use machine::{Board, Machine, Stop};

use super::system::{System, is_on_tmpfs};
use crate::outside::{Outside, Ports};
use crate::{Error, Result, limits};

type VmRequest = Box<dyn FnOnce(&mut Machine) + Send>;

/// A running VM, which stops when this value is dropped.
#[derive(Debug)]
pub(super) struct Guest {
    commands: Sender<VmRequest>,
    ports: Ports,
    thread: JoinHandle<Result<()>>,
}

impl Guest {
    pub(super) fn resume(
        system: System,
        saved: &Path,
        ended: impl FnOnce() + Send + 'static,
    ) -> Result<Self> {
        let network = Outside::new()?
            .allow_outbound()
            .with_host_name("host.docker.internal")
            .with_host_name("gateway.docker.internal");
        let ports = network.ports();
        let (commands, taken) = mpsc::channel();
        let saved = PathBuf::from(saved);
        let thread = limits::spawn(move || {
            let machine = restore_machine(system, &saved, network);
            let machine = machine.doing(|| format!("resume {}", saved.display()));
            let result = machine.and_then(|machine| run_vm(machine, &taken));
            ended();
            result
        })?;
        Ok(Self {
            commands,
            ports,
            thread,
        })
    }

    pub(super) fn ports(&self) -> &Ports {
        &self.ports
    }

    /// Adds a device, which the guest finds when it scans its PCI bus again.
    pub(super) fn plug_device(
        &self,
        plug: impl FnOnce(&mut Board, &Ram) -> Result<(), PlugError> + Send + 'static,
    ) -> Result<()> {
        let (reply, replies) = mpsc::channel();
        // If the VM has stopped, `recv` fails below.
        let _ = self.commands.send(Box::new(move |machine| {
            let ram = machine.ram().clone();
            let _ = reply.send(plug(machine.board_mut(), &ram));
        }));
        match replies.recv().doing(|| "reach the machine".into())? {
            Err(PlugError::Full { .. }) => Err(Error::missing(
                "the VM has no free PCI slot for another shared directory",
                "stop the daemon, and share a common parent directory instead",
            )),
            plugged => plugged.doing(|| "add a device".into()),
        }
    }

    /// Runs commands with the functions of `guest.sh`. If they fail, the error has their output.
    pub(super) fn run(&self, action: &str, script: &str) -> Result<()> {
        run_script(&self.ports, action, script).map(drop)
    }

    /// Stops the VM and waits until its disk is flushed.
    pub(super) fn wait(self) -> Result<()> {
        drop(self.commands);
        let panicked = |_| Error::Machine("the machine's thread has panicked".into());
        self.thread.join().map_err(panicked)?
    }
}

/// Like [`Guest::run`], but callable from any thread. Returns the output.
pub(super) fn run_script(ports: &Ports, action: &str, script: &str) -> Result<String> {
    let script = format!(
        ". /etc/docker.sh\n(\nset -e\n{script}\n) < /dev/null 2>&1\necho \"{STATUS}$?\"; exit\n"
    );
    let mut printed = Vec::new();
    let exchanged = ports.connect(SHELL).and_then(|mut shell| {
        shell.set_read_timeout(Some(TIMEOUT))?;
        shell.set_write_timeout(Some(TIMEOUT))?;
        shell.write_all(script.as_bytes())?;
        shell.take(OUTPUT_MAX).read_to_end(&mut printed)
    });
    exchanged.doing(|| action.to_owned())?;
    let printed = String::from_utf8_lossy(&printed);
    match printed.rsplit_once(STATUS).unwrap_or((&printed, "")) {
        (printed, "0\n") => Ok(printed.to_owned()),
        (printed, _) => Err(Error::Guest {
            reason: format!("cannot {action}"),
            printed: printed.trim_end().to_owned(),
        }),
    }
}

fn restore_machine(
    system: System,
    saved: &Path,
    network: Outside,
) -> Result<Machine, Box<dyn StdError + Send + Sync>> {
    let file = File::open(saved)?;
    let engine = move |ram: &Ram, start: &StartState| {
        let (count, model) = (system.processors, CpuModel::Default);
        let mut engine = DbtEngine::with_processors(count, ram, start, Chipset::Acpi, model)?;
        if system.has_v3 {
            engine = engine.with_x86_64_v3()?;
        }
        if count > 1 {
            engine = engine.with_threads()?;
        }
        if system.direct {
            engine = engine.with_direct(DIRECT_AFTER)?;
        }
        Ok(engine)
    };
    // Try to map the snapshot, and fall back to reading it. A snapshot created on tmpfs omits zero
    // pages, so it cannot be mapped even if it is copied elsewhere.
    let point = match system.direct || is_on_tmpfs(&file) {
        true => None,
        false => ForkPoint::open(File::open(saved)?).ok(),
    };
    let mut machine = if let Some((point, _)) = point {
        let machine = system.restore_builder(network);
        machine.engine_by(engine).fork(&point)?
    } else {
        let ram = match system.direct {
            // Native execution maps guest memory into other processes, so it cannot be backed by
            // the snapshot file.
            true => kernel::allocate_shared_ram(system.mebibytes << 20)?,
            false => kernel::allocate_ram(system.mebibytes << 20)?,
        };
        let machine = Machine::loaded(ram, StartState::reset());
        let mut machine = system
            .configure_machine(machine, network)
            .engine_by(engine)
            .build()?;
        machine.restore(&SavedMachine::open(file)?.0)?;
        machine
    };
    let mut generation = [0; 16];
    getrandom::fill(&mut generation)?;
    machine.renew_generation(generation);
    Ok(machine)
}

fn run_vm(mut machine: Machine, commands: &Receiver<VmRequest>) -> Result<()> {
    let mut failures = Vec::new();
    let mut warnings = BTreeSet::new();
    let crash = loop {
        match commands.try_recv() {
            Ok(request) => request(&mut machine),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => break None,
        }
        let ran = machine.run(SLICE);
        let shares = machine
            .board_mut()
            .devices_of::<VirtioSlot<VirtioDirectory>>();
        for warning in shares.flat_map(|slot| slot.device().behind().warnings()) {
            if warnings.insert(warning.clone()) {
                log::warn!("{warning}");
            }
        }
        failures.extend(machine.board_mut().take_failures());
        failures.truncate(1);
        match ran {
            Ok(Stop::TimeLimit) => {}
            Ok(_) => break Some("the daemon's VM stopped unexpectedly".to_owned()),
            Err(error) => break Some(format!("the daemon's VM cannot run: {error}")),
        }
    };
    failures.extend(machine.board_mut().finish());
    if let Some(failure) = failures.first() {
        if failure.device == VirtioDirectory::NAME {
            let reason = format!("data was lost: {}", failure.error);
            return Err(Error::invalid("a file in a shared directory", reason));
        }
        let advice = match failure.error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                "; the store is full: free space on the host, or run \"docker system prune\""
            }
            _ => "",
        };
        let reason = format!("data was lost: {}{advice}", failure.error);
        return Err(Error::invalid("the disk of images", reason));
    }
    let Some(reason) = crash else {
        return Ok(());
    };
    let console = machine.console();
    let lines: Vec<_> = console.lines().collect();
    let printed = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n");
    Err(Error::Guest { reason, printed })
}

/// The guest's port at which a shell reads commands.
const SHELL: u16 = 1;
const STATUS: &str = "softmetal: status ";
const OUTPUT_MAX: u64 = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(600);
const SLICE: Duration = Duration::from_millis(10);
/// Instructions after which a program switches to native execution: about 2 ms.
const DIRECT_AFTER: u64 = 1_000_000;
const LAST_LINES: usize = 20;
