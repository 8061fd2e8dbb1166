//! The machine that the command line describes, put together and ready to run.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use linux_guests::Net;
use linux_guests::output::say;
use machine::kernel::{self, Ram};
use machine::{
    AdapterKind, Board, Chipset, Engine, GenerationId, Lockstep, Machine, MachineEngine,
    NetworkConfig, PciRoot, StartState, StoredMachine, Tap, UserNetwork, Wire,
};
use virtio_net::NetFeatures;

use crate::args::{Args, Check, Forward, IommuArg, MachineArg};
use crate::console::Console;
use crate::media::Media;
use crate::payload::{self, Payload};
use crate::recording::{self, Outside};
use crate::saving::{self, Saving};
use crate::session::Session;
use crate::{devices, direct, disks, engines, gdb, streams};

/// The guest's adapter; a locally administered address.
const MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x12, 0x34, 0x56];

fn adapter(net: Net, has_several_queues: bool) -> anyhow::Result<AdapterKind> {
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

/// Refuses options that the smaller machine has nothing for.
fn check_chipset(args: &Args) -> anyhow::Result<Chipset> {
    if args.processor.machine == MachineArg::M1 {
        return Ok(Chipset::Acpi);
    }
    if args.network.net.is_some() {
        bail!("--net needs --machine m1: m0 has no PCI");
    }
    if args.devices.iommu.is_some() {
        bail!("--iommu needs --machine m1: m0 has no APICs whose interrupts could be remapped");
    }
    if devices::need_virtio(args) {
        bail!("virtio disks, --share, --gpu and --console virtio need --machine m1: m0 has no PCI");
    }
    if args.processor.cpus > 1 {
        bail!("--cpus needs --machine m1: m0 has no APICs to start processors with");
    }
    Ok(Chipset::Legacy)
}

/// A network that leads on by sockets of this process.
fn sockets(args: &Args) -> anyhow::Result<linux_guests::outside::Outside> {
    let mut network = linux_guests::outside::Outside::new().context("cannot watch sockets")?;
    if let Some(front) = &args.front {
        network = front.arrange(network);
    }
    if args.network.net_outside {
        network = network.leading_out();
    }
    for &Forward { from, to } in &args.network.forward {
        let port = network.forward(from, to);
        let port = port.with_context(|| format!("cannot listen at 127.0.0.1:{from}"))?;
        say(format_args!(
            "forward: 127.0.0.1:{port} leads to port {to} of the guest"
        ));
    }
    Ok(network)
}

/// The adapter, and the network that it is on.
fn network(args: &Args, ram: &Ram, outside: &Outside) -> anyhow::Result<Option<NetworkConfig>> {
    let wire = outside.wire(&args.network, || {
        if let Some(cable) = args.front.as_ref().and_then(|front| front.cable.as_ref()) {
            return Ok(cable.open()?);
        }
        Ok(match &args.network.net_tap {
            Some(name) => Box::new(Tap::open(name)?) as Box<dyn Wire>,
            None if args.network.leads_outside() || args.front.is_some() => {
                Box::new(sockets(args)?)
            }
            None => Box::new(UserNetwork::new()),
        })
    })?;
    let adapter = args
        .network
        .net
        .map(|net| adapter(net, args.network.net_queues));
    Ok(adapter.transpose()?.map(|adapter| NetworkConfig {
        adapter,
        mac: args
            .front
            .as_ref()
            .and_then(|front| front.mac)
            .unwrap_or(MAC),
        ram: ram.clone(),
        wire,
        service_ns: args.network.net_delay,
        messages: !args.network.net_intx,
        planted_dma: args.network.plant_dma,
    }))
}

/// All but the devices that the command line names.
struct Shape<'a> {
    args: &'a Args,
    chipset: Chipset,
    ram: Ram,
    start: StartState,
    firmware_files: Vec<(String, Vec<u8>)>,
    /// The time of day, the same for machines that are compared.
    now: Duration,
}

impl Shape<'_> {
    fn build<E: MachineEngine + 'static>(
        &self,
        engine: E,
        console: machine::Console,
        network: Option<NetworkConfig>,
    ) -> anyhow::Result<(E, Board)> {
        let Self { args, chipset, .. } = *self;
        let machine = Machine::loaded(self.ram.clone(), self.start)
            .engine_by(|_, _| Ok(engine))
            .processors(args.processor.cpus)
            .cpu(engines::model(&args.processor));
        let machine = match args.devices.iommu {
            Some(iommu) => machine.iommu(iommu.capabilities()),
            None => machine,
        };
        let test_device = args.devices.test_device.then(|| self.ram.clone());
        let firmware_files = self.firmware_files.clone();
        let (ram, ns_per_instruction) = (
            args.processor.memory << 20,
            args.processor.ns_per_instruction,
        );
        let now = i64::try_from(self.now.as_secs()).unwrap_or(YEAR_2000);
        let unix_seconds = if args.processor.icount {
            YEAR_2000
        } else {
            now
        };
        let machine = machine.board(move |config| {
            config.chipset = chipset;
            config.ram = ram;
            config.unix_seconds = unix_seconds;
            config.ns_per_instruction = ns_per_instruction;
            config.test_device = test_device;
            config.firmware_files = firmware_files;
            config.network = network;
            // What is printed is kept here, and not by the machine.
            config.console = console;
        });
        Ok(machine.build()?.into_parts())
    }
}

/// Whoever saves a machine may have it go on twice.
fn may_fork(args: &Args, saved: Option<&StoredMachine<File>>) -> bool {
    match saved {
        Some(saved) => saved.devices().any(|name| name == GenerationId::NAME),
        None => {
            let has_tables =
                args.processor.machine == MachineArg::M1 && args.payload.firmware.is_none();
            args.state.save.is_some() && !args.processor.icount && has_tables
        }
    }
}

/// Puts the machine together, and has it as it was `saved`.
pub(crate) fn prepare(args: &Args, saved: Option<StoredMachine<File>>) -> anyhow::Result<Session> {
    log::debug!("building a VM: {}", args.shape().join(" "));
    streams::check(args)?;
    let chipset = check_chipset(args)?;
    let may_fork = may_fork(args, saved.as_ref());
    let payload = match saved {
        Some(saved) => Payload::Saved(Box::new(saved)),
        None => Payload::of(args)?,
    };
    let pci = if devices::need_pci(args) {
        PciRoot::Shown
    } else {
        PciRoot::Hidden
    };
    let load = |iommu, may_fork| {
        let memory = direct::memory(&args.processor);
        payload.load(memory, args.processor.cpus, chipset, pci, iommu, may_fork)
    };
    let (ram, start) = load(args.devices.iommu, may_fork)?;
    let shape = Shape {
        args,
        chipset,
        ram: ram.clone(),
        start,
        firmware_files: firmware_files(args)?,
        now: now_for_linux(),
    };
    let console = Console::new();
    let mut lines = match &args.front {
        Some(front) => {
            let (lines, output) = front.open()?;
            console.lead_to(output, front.keyboard().is_none());
            lines
        }
        None => qemu_compat::Lines::default(),
    };
    if let Some(path) = &args.devices.qmp {
        lines.monitors.listen(path)?;
    }
    let reports = streams::reports(args, &console);
    let mut extra = devices::Extra::open(args, &ram, &console)?;
    let outside = Outside::new(args)?;
    let network = network(args, &ram, &outside)?;
    // Without a console it is that of a machine that is only compared with.
    let mut put_on = |board: &mut Board, console: Option<&Console>| -> anyhow::Result<()> {
        extra.put_on(board)?;
        if args.program.streams.is_some() {
            streams::put_on(board, args, &ram, console, &reports)?;
        }
        Ok(())
    };
    let engine = match args.processor.check {
        Some(Check::Lockstep) => {
            let (twin, _) = load(None, false)?;
            let reference = (
                engines::processors(&args.processor, &twin, &start, chipset)?,
                twin,
            );
            let subject = engines::translating(&args.processor, &ram, &start, chipset)?;
            say("engine:  dbt, translating and interpreting in lockstep");
            let (subject, mut board) = shape.build(subject, Box::new(std::io::sink()), None)?;
            put_on(&mut board, None)?;
            if !args.processor.icount {
                board.set_time_of_day(shape.now);
            }
            let subject = (subject, ram.clone());
            Engine::Lockstep(Box::new(Lockstep::new(subject, reference, board)))
        }
        None => engines::choose(args, &ram, &start, chipset)?,
    };
    let (mut engine, mut board) = shape.build(engine, Box::new(console.clone()), network)?;
    put_on(&mut board, Some(&console))?;
    if !args.processor.icount {
        let compared = args.processor.check.map(|_| shape.now);
        board.set_time_of_day(compared.unwrap_or_else(now_for_linux));
    }
    if may_fork {
        let id = payload::random()?;
        board.plug(|socket| GenerationId::new(id, &ram, socket))?;
    }
    if let Payload::Saved(saved) = &payload {
        saving::restore(&mut engine, &mut board, saved, args)?;
    }
    let media = Media::new(args, &ram, &mut board, &reports)?;
    let mut session = Session {
        engine,
        board,
        console,
        saving: Saving::new(args)?,
        unsaved: false,
        outside,
        reports,
        start: args.program.start.clone(),
        lines,
        is_fallback: payload.is_fallback(),
        failures: disks::Failures::default(),
        debugger: gdb::Server::of(args)?,
        media,
        counter: None,
    };
    recording::save_start(args, &mut session)?;
    Ok(session)
}

/// What SeaBIOS is told: text goes to COM1, and which ROM to run.
fn firmware_files(args: &Args) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let console = (
        "etc/sercon-port".to_owned(),
        machine::layout::COM1.to_le_bytes().to_vec(),
    );
    let rom = args
        .payload
        .option_rom
        .as_deref()
        .map(option_rom)
        .transpose()?;
    let order = args
        .front
        .as_ref()
        .and_then(|front| front.boot_order.clone());
    let order = order.map(|order| ("bootorder".to_owned(), order.into_bytes()));
    let tables = args.has_firmware_tables().then(|| {
        let iommu = args.devices.iommu.map(IommuArg::capabilities);
        machine::describe(args.processor.cpus, PciRoot::Shown, iommu.as_ref()).firmware_files()
    });
    let tables = tables.into_iter().flatten();
    let files = std::iter::once(console).chain(rom).chain(order);
    Ok(files.chain(tables).collect())
}

/// The file as firmware looks for it (SeaBIOS, `docs/Runtime_config.md`: "genroms/").
fn option_rom(path: &Path) -> anyhow::Result<(String, Vec<u8>)> {
    let bytes = kernel::read_file(path)?;
    if !bytes.starts_with(&[0x55, 0xaa]) {
        bail!(
            "{} is no option ROM: it does not begin with 55 aa",
            path.display()
        );
    }
    Ok(("genroms/option.rom".to_owned(), bytes))
}

/// Linux reads whole seconds and takes them for half past. A guest whose clock is behind the host's
/// finds files on a shared folder that come from its future, so that it is ahead, by a second at
/// most.
fn now_for_linux() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default() + Duration::from_millis(600)
}

/// Seconds since 1970.
const YEAR_2000: i64 = 946_684_800;
