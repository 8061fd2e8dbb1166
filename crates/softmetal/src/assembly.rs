//! Builds the VM of a description.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use linux_guests::output::{complain, say};
use linux_guests::outside::Outside;
use machine::boot::{PciRoot, StartState};
use machine::devices::GenerationId;
use machine::engines::{Engine, Lockstep, MachineEngine};
use machine::kernel::{self, Ram};
use machine::network::{NetworkConfig, Tap, UserNetwork, Wire};
use machine::snapshot::StoredMachine;
use machine::{Board, Machine};
use qemu_compat::QemuSettings;

use crate::config::{Forward, IommuArg};
use crate::console::Console;
use crate::description::{Backend, Boot, Description, EngineKind, Network};
use crate::kernel_log::KernelLog;
use crate::media::Media;
use crate::network_process::NetworkProcess;
use crate::payload::{self, Payload};
use crate::recording::{self, InputMode};
use crate::session::stream_names::StreamNames;
use crate::session::write_back::WriteBack;
use crate::session::{Session, clock};
use crate::shares::Shares;
use crate::snapshot::{self, SnapshotWriter};
use crate::{devices, disks, engines, gdb, perf_map, sandbox, streams, translations};

fn open_backend(network: &Network, qemu: Option<&QemuSettings>) -> anyhow::Result<Box<dyn Wire>> {
    if let Some(netdev) = qemu.and_then(|qemu| qemu.netdev.as_ref()) {
        return Ok(netdev.open()?);
    }
    let forwards = &network.forwards;
    let (wire, ports): (Box<dyn Wire>, Vec<_>) = match &network.backend {
        Backend::Private => return Ok(Box::new(UserNetwork::new())),
        Backend::Tap(name) => return Ok(Box::new(Tap::open(name)?)),
        Backend::SocketProcess => {
            let (process, ports) = NetworkProcess::start(forwards)?;
            (Box::new(process), ports)
        }
        Backend::Sockets { is_outbound } => {
            let mut sockets = Outside::new().context("cannot watch sockets")?;
            if let Some(qemu) = qemu {
                sockets = qemu.configure_network(sockets);
            }
            if *is_outbound {
                sockets = sockets.allow_outbound();
            }
            let ports = forwards.iter().map(|forward| forward.listen(&mut sockets));
            let ports = ports.collect::<Result<_, _>>()?;
            (Box::new(sockets), ports)
        }
    };
    for (Forward { to, .. }, port) in forwards.iter().zip(ports) {
        say(format_args!(
            "forward: 127.0.0.1:{port} leads to port {to} of the guest"
        ));
    }
    Ok(wire)
}

/// The NIC and its backend.
fn network(
    guest: &Description,
    ram: &Ram,
    input_mode: &InputMode,
) -> anyhow::Result<Option<NetworkConfig>> {
    let Some(network) = &guest.network else {
        return Ok(None);
    };
    let backend = || open_backend(network, guest.qemu.as_ref());
    Ok(Some(NetworkConfig {
        adapter: network.adapter,
        mac: network.mac,
        ram: ram.clone(),
        wire: input_mode.network_backend(network, backend)?,
        service_ns: network.service_ns,
        messages: network.has_msi,
        planted_dma: network.planted_dma,
    }))
}

/// A VM without its optional devices.
struct BaseVm<'a> {
    guest: &'a Description,
    ram: Ram,
    start: StartState,
    firmware_files: Vec<(String, Vec<u8>)>,
    /// The initial wall-clock time. Both VMs of a lockstep run must use the same value.
    now: Duration,
}

impl BaseVm<'_> {
    fn build<E: MachineEngine + 'static>(
        &self,
        engine: E,
        console: machine::devices::Console,
        network: Option<NetworkConfig>,
    ) -> anyhow::Result<(E, Board)> {
        let (guest, chipset) = (self.guest, self.guest.devices.chipset);
        let machine = Machine::loaded(self.ram.clone(), self.start)
            .engine_by(|_, _| Ok(engine))
            .processors(guest.processor.vcpus)
            .cpu(guest.processor.model);
        let machine = match guest.devices.iommu {
            Some(iommu) => machine.iommu(iommu.capabilities()),
            None => machine,
        };
        let test_device = guest.devices.has_test_device.then(|| self.ram.clone());
        let firmware_files = self.firmware_files.clone();
        let (ram, ns_per_instruction) = (
            guest.processor.memory_mib << 20,
            guest.processor.ns_per_instruction,
        );
        let now = i64::try_from(self.now.as_secs()).unwrap_or(YEAR_2000);
        let unix_seconds = if guest.processor.is_deterministic {
            YEAR_2000
        } else {
            now
        };
        let machine = machine.board(move |board_config| {
            board_config.chipset = chipset;
            board_config.ram = ram;
            board_config.unix_seconds = unix_seconds;
            board_config.ns_per_instruction = ns_per_instruction;
            board_config.test_device = test_device;
            board_config.firmware_files = firmware_files;
            board_config.network = network;
            // Use our own console instead of the console buffer of `Machine`.
            board_config.console = console;
        });
        Ok(machine.build()?.into_parts())
    }
}

/// Builds the VM, and restores the snapshot if there is one.
pub(crate) fn prepare(
    guest: &Description,
    saved: Option<StoredMachine<File>>,
) -> anyhow::Result<Session> {
    if guest.control.is_verbose {
        complain(guest);
    }
    log::debug!("building a VM: {}", guest.state.hardware_options.join(" "));
    let payload = Payload::new(guest, saved)?;
    let (ram, start) = payload.load(guest)?;
    let base = BaseVm {
        guest,
        ram: ram.clone(),
        start,
        firmware_files: firmware_files(guest)?,
        now: clock::rtc_time(),
    };
    let console = Console::new();
    let mut resources = match &guest.qemu {
        Some(qemu) => {
            let (resources, output) = qemu.open()?;
            console.copy_to(output, qemu.keyboard().is_none());
            resources
        }
        None => qemu_compat::HostResources::default(),
    };
    if let Some(path) = &guest.devices.qmp {
        resources.monitors.listen(path)?;
    }
    let kernel_log = KernelLog::open(&guest.reports)?;
    let status = streams::guest_status(guest, &console, &kernel_log);
    let shares = Shares::open(guest, &status.end_flag())?;
    let mut extra = devices::Devices::open(guest, &ram, &console, shares)?;
    let input_mode = InputMode::new(guest)?;
    let network = network(guest, &ram, &input_mode)?;
    let debugger = gdb::Server::start_if_configured(guest)?;
    if let Some(symbols) = &guest.processor.perf_map {
        perf_map::start(symbols)?;
    }
    if let Some(access) = guest.processor.translation_store {
        translations::open(access);
    }
    sandbox::enter(guest)?;
    // The second board of a lockstep run has no console.
    let mut attach = |board: &mut Board, console: Option<&Console>| -> anyhow::Result<()> {
        extra.attach(board)?;
        if guest.streams.mode.is_some() {
            streams::attach(board, guest, &ram, console, &status)?;
        }
        Ok(())
    };
    let engine = match guest.processor.engine {
        EngineKind::Lockstep => {
            let (reference_ram, _) = payload.load(guest)?;
            let reference = (
                engines::create_basic_emulator(guest, &reference_ram, &start)?,
                reference_ram,
            );
            let subject = engines::create_emulator(guest, &ram, &start)?;
            say("engine:  dbt, translating and interpreting in lockstep");
            let (subject, mut board) = base.build(subject, Box::new(std::io::sink()), None)?;
            attach(&mut board, None)?;
            if !guest.processor.is_deterministic {
                board.set_time_of_day(base.now);
            }
            let subject = (subject, ram.clone());
            Engine::Lockstep(Box::new(Lockstep::new(subject, reference, board)))
        }
        EngineKind::Emulator | EngineKind::Kvm(_) => engines::create(guest, &ram, &start)?,
    };
    let (mut engine, mut board) = base.build(engine, Box::new(console.clone()), network)?;
    if guest.qemu.is_some() {
        board.set_e1000_compat(e1000::Compat::Qemu);
    }
    attach(&mut board, Some(&console))?;
    if !guest.processor.is_deterministic {
        let compared = (guest.processor.engine == EngineKind::Lockstep).then_some(base.now);
        board.set_time_of_day(compared.unwrap_or_else(clock::rtc_time));
    }
    if guest.devices.has_generation_id {
        let id = payload::random()?;
        board.plug(|socket| GenerationId::new(id, &ram, socket))?;
    }
    if let Payload::Saved(saved) = &payload {
        snapshot::restore(&mut engine, &mut board, saved, guest)?;
    }
    let media = Media::new(&guest.devices, &ram, &mut board, &status)?;
    let mut session = Session {
        engine,
        board,
        console,
        snapshot: SnapshotWriter::new(guest)?,
        save_failed: false,
        was_save_requested: false,
        input_mode,
        status,
        kernel_log,
        start: guest.control.start.clone(),
        resources,
        is_fallback: matches!(
            guest.boot,
            Some(Boot::Embedded {
                is_fallback: true,
                ..
            })
        ),
        failures: disks::Failures::default(),
        debugger,
        media,
        scratch_file: extra.scratch_file,
        printed_share_warnings: BTreeSet::new(),
        write_back: WriteBack::default(),
        counter: None,
        stream_names: StreamNames::new(&guest.streams),
    };
    recording::save_start(guest, &mut session)?;
    Ok(session)
}

/// The `fw_cfg` files for SeaBIOS: serial console, option ROM, boot order and ACPI tables.
fn firmware_files(guest: &Description) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let console = (
        "etc/sercon-port".to_owned(),
        machine::boot::layout::COM1.to_le_bytes().to_vec(),
    );
    let rom = guest
        .devices
        .option_rom
        .as_deref()
        .map(option_rom)
        .transpose()?;
    let order = guest.qemu.as_ref().and_then(|qemu| qemu.boot_order.clone());
    let order = order.map(|order| ("bootorder".to_owned(), order.into_bytes()));
    let tables = guest.devices.has_firmware_tables.then(|| {
        let iommu = guest.devices.iommu.map(IommuArg::capabilities);
        machine::boot::describe(guest.processor.vcpus, PciRoot::Shown, iommu.as_ref())
            .firmware_files()
    });
    let tables = tables.into_iter().flatten();
    let files = std::iter::once(console).chain(rom).chain(order);
    Ok(files.chain(tables).collect())
}

/// Returns the `fw_cfg` name under which SeaBIOS runs the option ROM (`docs/Runtime_config.md`,
/// "genroms/").
fn option_rom(path: &Path) -> anyhow::Result<(String, Vec<u8>)> {
    let bytes = kernel::read_file(path)?;
    if !bytes.starts_with(&[0x55, 0xaa]) {
        bail!(
            "{} is not an option ROM: it does not begin with 55 aa",
            path.display()
        );
    }
    Ok(("genroms/option.rom".to_owned(), bytes))
}

/// The start of the year 2000, in seconds since the Unix epoch.
const YEAR_2000: i64 = 946_684_800;
