//! Assigns a device to a guest: one in another process through vfio-user, or one of the host's
//! through VFIO.

mod sriov;

use std::io::{self, BufRead, BufReader, Write, stdout};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};
use comfy_table::Table;
use example_assign::{DmaWay, Guest, Report, VfioPciDevice, VfioUserDevice, serve};
use example_support::program;
use linux_guests::Net;
use linux_guests::scripted::{self, Scripted};
use machine::EngineChoice;
use machine::iommu::{AssignedDevice, NoMemory};
use machine::network::{Tap, UserNetwork, Wire};

/// Assigns a device to a guest: one in another process through vfio-user, or one of the host's
/// through VFIO.
#[derive(Debug, Parser)]
#[command(name = "assign", version)]
struct Cli {
    #[command(subcommand)]
    command: Subcommands,
}

#[derive(Debug, Subcommand)]
enum Subcommands {
    /// Serve an 82540EM network adapter on a socket, to one guest after the other.
    Serve {
        /// Path of the socket.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
        /// Connect the adapter to the host's network through this tap device, instead of a private
        /// network.
        #[arg(long, value_name = "NAME")]
        tap: Option<String>,
        /// Exit after the first guest.
        #[arg(long)]
        once: bool,
    },
    /// Show information about the device behind a socket.
    Probe {
        /// Path of the socket.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
    },
    /// Boot Debian with an assigned device.
    Guest(GuestArgs),
    /// Serve a network adapter, assign it to a guest in every possible way, and compare the costs.
    Demo,
    /// Boot a Debian that assigns virtual functions of its adapter to nested guests, and compare
    /// this with emulated adapters.
    Sriov,
}

#[derive(Debug, Args)]
struct GuestArgs {
    /// The vfio-user socket of the device.
    #[arg(long, value_name = "PATH", required_unless_present = "vfio")]
    socket: Option<PathBuf>,
    /// The address of a PCI function of the host, such as 0000:01:00.0; it must be bound to
    /// vfio-pci.
    #[arg(long, value_name = "PLACE", conflicts_with = "socket")]
    vfio: Option<String>,
    /// How a device behind a socket accesses memory. With VFIO, memory is always mapped.
    #[arg(long, value_enum, default_value_t = DmaWay::Messages)]
    dma: DmaWay,
    /// Use a VT-d IOMMU between the device and memory.
    #[arg(long)]
    iommu: bool,
    /// The device is not an 82540EM: do not load its driver, and do not configure an IP address.
    #[arg(long)]
    no_network: bool,
    /// Shell commands to run in the guest.
    #[arg(
        long,
        value_name = "COMMANDS",
        default_value = "cat /proc/bus/pci/devices"
    )]
    run: String,
    /// Boot this Linux kernel instead of Debian's; requires `--initrd`.
    #[arg(long, value_name = "FILE", requires = "initrd", conflicts_with_all = ["run", "no_network"])]
    kernel: Option<PathBuf>,
    /// The initramfs for this kernel; it must power off at the end.
    #[arg(long, value_name = "FILE", requires = "kernel")]
    initrd: Option<PathBuf>,
    /// Additional kernel parameters.
    #[arg(long, value_name = "TEXT", default_value = "", requires = "kernel")]
    cmdline: String,
    /// The engine that runs the guest.
    #[arg(long, value_enum, default_value_t = EngineArg::Dbt)]
    engine: EngineArg,
    /// Exit with 1 unless the guest prints this text.
    #[arg(long, value_name = "TEXT")]
    expect: Option<String>,
    /// Time limit in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
}

/// The engine that runs a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EngineArg {
    /// The emulator, which needs no virtualization hardware.
    Dbt,
    /// The host's KVM.
    Kvm,
}

fn main() -> ExitCode {
    program::run_check("assign", |cli: Cli| {
        match cli.command {
            Subcommands::Serve { socket, tap, once } => {
                serve(&socket, once, || wire(tap.as_deref()))?;
            }
            Subcommands::Probe { socket } => probe(&socket)?,
            Subcommands::Guest(args) => return guest(&args).map(program::verdict),
            Subcommands::Demo => return demo().map(program::verdict),
            Subcommands::Sriov => writeln!(stdout(), "{}", sriov::run()?)?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn wire(tap: Option<&str>) -> Result<Box<dyn Wire>> {
    Ok(match tap {
        Some(name) => Box::new(Tap::open(name)?),
        None => Box::new(UserNetwork::new()),
    })
}

fn probe(socket: &Path) -> Result<()> {
    let mut device = VfioUserDevice::connect(socket, Guest::ram()?, DmaWay::Mapped)?;
    let mut id = [0; 4];
    device.read(machine::iommu::CONFIGURATION, 0, &mut id, &NoMemory)?;
    let [a, b, c, d] = id;
    writeln!(
        stdout(),
        "{:04x}:{:04x}",
        u16::from_le_bytes([a, b]),
        u16::from_le_bytes([c, d])
    )?;
    let mut table = Table::new();
    table.set_header(["", "number", "size"]);
    for region in device.regions().iter().filter(|region| region.size > 0) {
        let name = REGIONS.get(region.index as usize).unwrap_or(&"region");
        table.add_row([
            (*name).into(),
            region.index.to_string(),
            format!("{:#x}", region.size),
        ]);
    }
    for irq in device.irqs().iter().filter(|irq| irq.count > 0) {
        let name = IRQS.get(irq.index as usize).unwrap_or(&"interrupts");
        table.add_row([(*name).into(), irq.index.to_string(), irq.count.to_string()]);
    }
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn guest(args: &GuestArgs) -> Result<bool> {
    let ram = Guest::ram()?;
    let (device, pinned): (Box<dyn AssignedDevice>, _) = match (&args.vfio, &args.socket) {
        (Some(place), _) => {
            let device = VfioPciDevice::open(place, ram.clone())?;
            let pinned = device.pinned();
            (Box::new(device), pinned)
        }
        (None, Some(socket)) => {
            let device = VfioUserDevice::connect(socket, ram.clone(), args.dma)?;
            let pinned = device.pinned();
            (Box::new(device), pinned)
        }
        (None, None) => bail!("--socket or --vfio"),
    };
    let (engine, description) = match args.engine {
        EngineArg::Dbt => (
            EngineChoice::Dbt,
            "dbt (our own: no virtualization hardware used)",
        ),
        EngineArg::Kvm => (EngineChoice::Kvm, "kvm"),
    };
    eprintln!("engine:  {description}");
    let guest = Guest {
        script: args.run.clone(),
        iommu: args.iommu,
        limit: Duration::from_secs(args.timeout),
    };
    let start = match (&args.kernel, &args.initrd) {
        (Some(kernel), Some(initrd)) => {
            let kernel = linux_guests::kernel::read(kernel)?;
            let initrd = std::fs::read(initrd).with_context(|| initrd.display().to_string())?;
            let capabilities = guest.capabilities();
            let unit = capabilities.as_ref();
            scripted::load_own(&ram, &kernel, &initrd, &args.cmdline, unit)?
        }
        _ => {
            let debian = Scripted::new((!args.no_network).then_some(Net::E1000))?;
            guest.load(&debian, &ram)?
        }
    };
    let report = guest.run_loaded(engine, start, &ram, device)?;
    let rows = [("this guest", report, pinned.most())];
    eprintln!("{}", table(&rows));
    let [(_, report, _)] = rows;
    match &args.expect {
        Some(text) if !report.printed.contains(text) => {
            eprintln!("assign: the guest did not print {text:?}");
            Ok(false)
        }
        _ => Ok(true),
    }
}

/// Runs one adapter in a separate process, and four guests one after the other.
fn demo() -> Result<bool> {
    let socket = std::env::temp_dir().join(format!("assign-{}.sock", std::process::id()));
    let debian = Scripted::new(Some(Net::E1000))?;
    let mut server = Server::start(&socket)?;
    let mut reports = Vec::new();
    for (name, way, iommu) in [
        ("asks for each piece", DmaWay::Messages, false),
        ("asks, behind VT-d", DmaWay::Messages, true),
        ("has all memory mapped", DmaWay::Mapped, false),
        ("has mapped what VT-d permits", DmaWay::Mapped, true),
    ] {
        writeln!(stdout(), "== the device {name}")?;
        server.check()?;
        let ram = Guest::ram()?;
        let device = VfioUserDevice::connect(&socket, ram.clone(), way)?;
        let guest = Guest {
            script: format!("{DEMO_SCRIPT}\n{}", if iommu { FAULTS } else { "" }),
            iommu,
            limit: Duration::from_secs(120),
        };
        let pinned = device.pinned();
        let report = guest.run(&debian, &ram, Box::new(device))?;
        ensure!(
            report.printed.contains("the same 262144 bytes"),
            "the returned bytes differ"
        );
        ensure!(
            !iommu || report.printed.contains("faults: 0"),
            "the guest saw faults"
        );
        reports.push((name, report, pinned.most()));
    }
    writeln!(stdout(), "{}", table(&reports))?;
    Ok(true)
}

/// Lists each configuration by its name, with its results and the maximum amount of memory that the
/// device had mapped.
fn table(rows: &[(&str, Report, u64)]) -> String {
    let mut table = Table::new();
    table.set_header([
        "the device",
        "seconds",
        "accesses to it",
        "interrupts",
        "mapped",
        "unmapped",
        "pages pinned at most",
    ]);
    for (name, report, pinned) in rows {
        table.add_row([
            (*name).to_owned(),
            format!("{:.1}", report.elapsed.as_secs_f64()),
            report.exits.to_string(),
            report.device.interrupts.to_string(),
            report.device.maps.to_string(),
            report.device.unmaps.to_string(),
            (pinned / 4096).to_string(),
        ]);
    }
    table.to_string()
}

/// The adapter's process. It is killed when this value is dropped, and its socket is removed.
struct Server {
    process: Child,
    socket: PathBuf,
}

impl Server {
    /// Returns once the process listens.
    fn start(socket: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let child = command
            .arg("serve")
            .arg("--socket")
            .arg(socket)
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("the adapter's process")?;
        let mut server = Self {
            process: child,
            socket: socket.to_owned(),
        };
        // The socket's file exists before it takes connections, so wait for the first message,
        // which announces the adapter or says why there is none.
        let messages = server.process.stderr.take();
        let mut messages = BufReader::new(messages.context("the adapter's messages")?);
        let mut first = String::new();
        messages.read_line(&mut first)?;
        eprint!("{first}");
        std::thread::spawn(move || io::copy(&mut messages, &mut io::stderr()));
        Ok(server)
    }

    fn check(&mut self) -> Result<()> {
        match self.process.try_wait()? {
            Some(status) => bail!("the adapter's process has ended: {status}"),
            None => Ok(()),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_file(&self.socket);
    }
}

const REGIONS: [&str; 9] = [
    "BAR 0",
    "BAR 1",
    "BAR 2",
    "BAR 3",
    "BAR 4",
    "BAR 5",
    "ROM",
    "configuration space",
    "VGA",
];
const IRQS: [&str; 5] = ["INTx", "MSI", "MSI-X", "errors", "requests"];
const DEMO_SCRIPT: &str = "\
head -c 262144 /dev/urandom > /tmp/out
nc 10.0.2.2 7 < /tmp/out | head -c 262144 > /tmp/back
cmp /tmp/out /tmp/back && echo \"the same $(wc -c < /tmp/back) bytes\"
";
const FAULTS: &str = "echo \"faults: $(dmesg | grep -c 'fault addr')\"";
