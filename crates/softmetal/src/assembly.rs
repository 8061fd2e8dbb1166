//! Builds the VM that a configuration describes.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use linux_guests::Net;
use linux_guests::output::say;
use machine::boot::{PciRoot, StartState};
use machine::devices::{Chipset, GenerationId};
use machine::engines::{Engine, Lockstep, MachineEngine};
use machine::kernel::{self, Ram};
use machine::network::{AdapterKind, NetworkConfig, Tap, UserNetwork, Wire};
use machine::snapshot::StoredMachine;
use machine::{Board, Machine};
use virtio_net::NetFeatures;

use crate::config::{Check, Config, Forward, IommuArg, MachineArg};
use crate::console::Console;
use crate::media::Media;
use crate::network_process::NetworkProcess;
use crate::payload::{self, Payload};
use crate::recording::{self, InputMode};
use crate::session::stream_names::StreamNames;
use crate::session::{Session, clock};
use crate::shares::Shares;
use crate::snapshot::{self, SnapshotWriter};
use crate::{devices, disks, engines, gdb, native, perf_map, sandbox, streams};

/// The default MAC address, which is locally administered.
const MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x12, 0x34, 0x56];

fn adapter_kind(net: Net, has_several_queues: bool) -> anyhow::Result<AdapterKind> {
    Ok(match net.adapter() {
        AdapterKind::Virtio(features) if has_several_queues => {
            AdapterKind::Virtio(NetFeatures(features.0 | NetFeatures::MQ.0))
        }
        AdapterKind::E1000 if has_several_queues => {
            bail!("--net-queues needs --net virtio: e1000 has one queue each way")
        }
        adapter => adapter,
    })
}

/// Rejects options that `--machine m0` cannot support.
fn check_chipset(config: &Config) -> anyhow::Result<Chipset> {
    if config.processor.machine == MachineArg::M1 {
        return Ok(Chipset::Acpi);
    }
    if config.network.net.is_some() {
        bail!("--net needs --machine m1: m0 has no PCI");
    }
    if config.devices.iommu.is_some() {
        bail!("--iommu needs --machine m1: m0 has no APICs whose interrupts could be remapped");
    }
    if devices::needs_virtio(config) {
        bail!("virtio disks, --share, --gpu and --console virtio need --machine m1: m0 has no PCI");
    }
    if config.processor.cpus > 1 {
        bail!("--cpus needs --machine m1: m0 has no APICs to start more vCPUs");
    }
    Ok(Chipset::Legacy)
}

/// User networking through host sockets.
fn user_network(config: &Config) -> anyhow::Result<Box<dyn Wire>> {
    // Forward no ports while booting to create a warm snapshot. Connections to those ports are
    // meant for the run that restores the snapshot.
    let forwards = match config.program.awaits_commands {
        true => &[],
        false => &config.network.forward[..],
    };
    let (network, ports): (Box<dyn Wire>, Vec<_>) = if config.network.net_outside
        && config.program.isolate
    {
        let (network, ports) = NetworkProcess::start(forwards)?;
        (Box::new(network), ports)
    } else {
        let mut network = linux_guests::outside::Outside::new().context("cannot watch sockets")?;
        if let Some(qemu) = &config.qemu {
            network = qemu.configure_network(network);
        }
        if config.network.net_outside {
            network = network.allow_outbound();
        }
        let ports = forwards.iter().map(|forward| forward.listen(&mut network));
        let ports = ports.collect::<Result<_, _>>()?;
        (Box::new(network), ports)
    };
    for (Forward { to, .. }, port) in forwards.iter().zip(ports) {
        say(format_args!(
            "forward: 127.0.0.1:{port} leads to port {to} of the guest"
        ));
    }
    Ok(network)
}

/// The NIC and its backend.
fn network(
    config: &Config,
    ram: &Ram,
    input_mode: &InputMode,
) -> anyhow::Result<Option<NetworkConfig>> {
    let wire = input_mode.network_backend(&config.network, || {
        if let Some(netdev) = config.qemu.as_ref().and_then(|qemu| qemu.netdev.as_ref()) {
            return Ok(netdev.open()?);
        }
        Ok(match &config.network.net_tap {
            Some(name) => Box::new(Tap::open(name)?) as Box<dyn Wire>,
            None if config.network.uses_host_sockets() || config.qemu.is_some() => {
                user_network(config)?
            }
            None => Box::new(UserNetwork::new()),
        })
    })?;
    let adapter = config
        .network
        .net
        .map(|net| adapter_kind(net, config.network.net_queues));
    Ok(adapter.transpose()?.map(|adapter| NetworkConfig {
        adapter,
        mac: config
            .qemu
            .as_ref()
            .and_then(|qemu| qemu.mac)
            .unwrap_or(MAC),
        ram: ram.clone(),
        wire,
        service_ns: config.network.net_delay,
        messages: !config.network.net_intx,
        planted_dma: config.network.plant_dma,
    }))
}

/// A VM without its optional devices.
struct BaseVm<'a> {
    config: &'a Config,
    chipset: Chipset,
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
        let Self {
            config, chipset, ..
        } = *self;
        let machine = Machine::loaded(self.ram.clone(), self.start)
            .engine_by(|_, _| Ok(engine))
            .processors(config.processor.cpus)
            .cpu(engines::model(&config.processor));
        let machine = match config.devices.iommu {
            Some(iommu) => machine.iommu(iommu.capabilities()),
            None => machine,
        };
        let test_device = config.devices.test_device.then(|| self.ram.clone());
        let firmware_files = self.firmware_files.clone();
        let (ram, ns_per_instruction) = (
            config.processor.memory << 20,
            config.processor.ns_per_instruction,
        );
        let now = i64::try_from(self.now.as_secs()).unwrap_or(YEAR_2000);
        let unix_seconds = if config.processor.icount {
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

/// Whether the VM needs a VM generation ID device. A snapshot can be restored more than once, and
/// the device tells the guest to reseed its RNG each time.
fn needs_generation_id(config: &Config, saved: Option<&StoredMachine<File>>) -> bool {
    match saved {
        Some(saved) => saved.devices().any(|name| name == GenerationId::NAME),
        None => {
            let has_tables =
                config.processor.machine == MachineArg::M1 && config.payload.firmware.is_none();
            config.state.save.is_some() && !config.processor.icount && has_tables
        }
    }
}

/// Builds the VM, and restores the snapshot if there is one.
pub(crate) fn prepare(
    config: &Config,
    saved: Option<StoredMachine<File>>,
) -> anyhow::Result<Session> {
    log::debug!("building a VM: {}", config.hardware_options().join(" "));
    streams::check_stdin_reaches_command(config)?;
    let chipset = check_chipset(config)?;
    let needs_generation_id = needs_generation_id(config, saved.as_ref());
    let payload = match saved {
        Some(saved) if config.program.start.is_some() => {
            Payload::Saved(Box::new(saved.for_zeroed_memory()))
        }
        Some(saved) => Payload::Saved(Box::new(saved)),
        None => Payload::from_config(config)?,
    };
    let pci = if devices::needs_pci(config) {
        PciRoot::Shown
    } else {
        PciRoot::Hidden
    };
    let load = |iommu, needs_generation_id| {
        let memory = native::memory_size_and_allocator(&config.processor);
        payload.load(
            memory,
            config.processor.cpus,
            chipset,
            pci,
            iommu,
            needs_generation_id,
        )
    };
    let (ram, start) = load(config.devices.iommu, needs_generation_id)?;
    let base = BaseVm {
        config,
        chipset,
        ram: ram.clone(),
        start,
        firmware_files: firmware_files(config)?,
        now: clock::rtc_time(),
    };
    let console = Console::new();
    let mut resources = match &config.qemu {
        Some(qemu) => {
            let (resources, output) = qemu.open()?;
            console.copy_to(output, qemu.keyboard().is_none());
            resources
        }
        None => qemu_compat::HostResources::default(),
    };
    if let Some(path) = &config.devices.qmp {
        resources.monitors.listen(path)?;
    }
    let status = streams::guest_status(config, &console);
    let shares = Shares::open(config, payload.uses_virtio_fs(), &status.end_flag())?;
    let mut extra = devices::Devices::open(config, &ram, &console, shares)?;
    let input_mode = InputMode::new(config)?;
    let network = network(config, &ram, &input_mode)?;
    let debugger = gdb::Server::start_if_configured(config)?;
    if let Some(symbols) = &config.processor.perf_map {
        perf_map::start(symbols)?;
    }
    crate::translations::open(config);
    sandbox::enter(config)?;
    // The second board of a lockstep run has no console.
    let mut attach = |board: &mut Board, console: Option<&Console>| -> anyhow::Result<()> {
        extra.attach(board)?;
        if config.program.streams.is_some() {
            streams::attach(board, config, &ram, console, &status)?;
        }
        Ok(())
    };
    let engine = match config.processor.check {
        Some(Check::Lockstep) => {
            let (reference_ram, _) = load(None, false)?;
            let reference = (
                engines::create_basic_emulator(&config.processor, &reference_ram, &start, chipset)?,
                reference_ram,
            );
            let subject = engines::create_emulator(&config.processor, &ram, &start, chipset)?;
            say("engine:  dbt, translating and interpreting in lockstep");
            let (subject, mut board) = base.build(subject, Box::new(std::io::sink()), None)?;
            attach(&mut board, None)?;
            if !config.processor.icount {
                board.set_time_of_day(base.now);
            }
            let subject = (subject, ram.clone());
            Engine::Lockstep(Box::new(Lockstep::new(subject, reference, board)))
        }
        None => engines::choose(config, &ram, &start, chipset)?,
    };
    let (mut engine, mut board) = base.build(engine, Box::new(console.clone()), network)?;
    if config.qemu.is_some() {
        board.set_e1000_compat(e1000::Compat::Qemu);
    }
    attach(&mut board, Some(&console))?;
    if !config.processor.icount {
        let compared = config.processor.check.map(|_| base.now);
        board.set_time_of_day(compared.unwrap_or_else(clock::rtc_time));
    }
    if needs_generation_id {
        let id = payload::random()?;
        board.plug(|socket| GenerationId::new(id, &ram, socket))?;
    }
    if let Payload::Saved(saved) = &payload {
        snapshot::restore(&mut engine, &mut board, saved, config)?;
    }
    let media = Media::new(config, &ram, &mut board, &status)?;
    let mut session = Session {
        engine,
        board,
        console,
        snapshot: SnapshotWriter::new(config)?,
        save_failed: false,
        was_save_requested: false,
        input_mode,
        status,
        start: config.program.start.clone(),
        resources,
        is_fallback: payload.is_fallback(),
        failures: disks::Failures::default(),
        debugger,
        media,
        counter: None,
        stream_names: StreamNames::new(config),
    };
    recording::save_start(config, &mut session)?;
    Ok(session)
}

/// The `fw_cfg` files for SeaBIOS: serial console, option ROM, boot order and ACPI tables.
fn firmware_files(config: &Config) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let console = (
        "etc/sercon-port".to_owned(),
        machine::boot::layout::COM1.to_le_bytes().to_vec(),
    );
    let rom = config
        .payload
        .option_rom
        .as_deref()
        .map(option_rom)
        .transpose()?;
    let order = config
        .qemu
        .as_ref()
        .and_then(|qemu| qemu.boot_order.clone());
    let order = order.map(|order| ("bootorder".to_owned(), order.into_bytes()));
    let tables = config.has_firmware_tables().then(|| {
        let iommu = config.devices.iommu.map(IommuArg::capabilities);
        machine::boot::describe(config.processor.cpus, PciRoot::Shown, iommu.as_ref())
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
