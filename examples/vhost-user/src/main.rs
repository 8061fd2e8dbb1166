//! Serves a virtio device over a vhost-user socket, drives one, or compares both with DPDK's.
#![forbid(unsafe_code)]

mod compare;

use std::io::{Write, stdout};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use comfy_table::Table;
use disk_image::{Access, DiskImage};
use example_support::program;
use example_vhost_user::device::{Adapter, Role};
use example_vhost_user::driver::{Driver, DriverOptions, Traffic};
use example_vhost_user::layout::{MRG_RXBUF, RingKind, Waiting};
use rustix::thread::{CpuSet, sched_setaffinity};
use vhost_user::{Daemon, Listener};
use virtio_blk::{BlkConfig, VirtioBlk};
use virtio_rng::{RngFeatures, VirtioRng};
use virtqueue::features::IN_ORDER;

fn main() -> ExitCode {
    program::run("vhost-user", |options: Options| match options.command {
        Command::Device(options) => device(&options),
        Command::Driver(options) => driver(&options),
        Command::Blk(options) => blk(&options),
        Command::Rng(options) => rng(&options),
        Command::Compare(options) => compare::run(&options),
    })
}

/// Both sides of vhost-user, with our virtqueues.
#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a network device: listen, serve one front end, and print its counters.
    Device(DeviceOptions),
    /// Run a driver: connect to a device, transfer packets, and print its counters.
    Driver(Drive),
    /// Run a block device: listen, serve the sectors of a disk image to one front end, and print
    /// its counters.
    Blk(Blk),
    /// Run an entropy device: listen, serve the host's random numbers to one front end, and print
    /// its counters.
    Rng(Rng),
    /// Measure each of our sides with DPDK's, and DPDK's two sides with each other.
    Compare(compare::Compare),
}

#[derive(Debug, Args)]
struct DeviceOptions {
    /// Path of the socket to listen on.
    #[arg(long)]
    socket: PathBuf,
    /// How to handle packets.
    #[arg(long, value_enum, default_value = "sink")]
    role: Role,
    /// Number of packets to generate.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    packets: Option<u64>,
    /// How to wait for packets.
    #[arg(long, value_enum, default_value = "poll")]
    waiting: Waiting,
    /// CPU to run on.
    #[arg(long)]
    cpu: Option<usize>,
}

#[derive(Debug, Args)]
struct Drive {
    /// Path of the device's socket.
    #[arg(long)]
    socket: PathBuf,
    /// The direction of the traffic.
    #[arg(long, value_enum, default_value = "both")]
    traffic: Traffic,
    /// Number of packets in each direction.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    packets: u64,
    /// Ring format.
    #[arg(long, value_enum, default_value = "split")]
    ring: RingKind,
    /// How to wait for packets.
    #[arg(long, value_enum, default_value = "poll")]
    waiting: Waiting,
    /// CPU to run on.
    #[arg(long)]
    cpu: Option<usize>,
}

#[derive(Debug, Args)]
struct Blk {
    /// Path of the socket to listen on.
    #[arg(long)]
    socket: PathBuf,
    /// The disk: a raw or qcow2 image, or a block device. The guest's writes change it.
    #[arg(long)]
    disk: PathBuf,
    /// Make the disk read-only.
    #[arg(long)]
    read_only: bool,
    /// Keep the guest's writes in memory, and discard them at the end.
    #[arg(long, conflicts_with = "read_only")]
    snapshot: bool,
    /// Number of queues: QEMU needs one for each vCPU of its machine.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    queues: u16,
    /// Serial number of the disk that the driver reads.
    #[arg(long, default_value = "vhost-user")]
    serial: String,
}

#[derive(Debug, Args)]
struct Rng {
    /// Path of the socket to listen on.
    #[arg(long)]
    socket: PathBuf,
}

fn rng(options: &Rng) -> Result<()> {
    let random = |bytes: &mut [u8]| getrandom::fill(bytes).expect("the host has random numbers");
    let socket = Listener::bind(&options.socket)?.accept()?;
    let mut daemon = Daemon::new(socket, VirtioRng::new(RngFeatures::ALL), random)?;
    daemon.run()?;
    let counts = daemon.with(|device, _| *device.counts());
    let passed = daemon.counters();
    let mut table = Table::new();
    table.set_header(["requests", "bytes", "failed", "kicks", "interrupts"]);
    let row = [
        counts.requests,
        counts.bytes,
        counts.malformed,
        passed.kicks,
        passed.interrupts,
    ];
    table.add_row(row.map(|count| count.to_string()));
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn blk(options: &Blk) -> Result<()> {
    let access = match (options.read_only, options.snapshot) {
        (true, _) => Access::Read,
        (_, true) => Access::Snapshot,
        _ => Access::Write,
    };
    let disk = DiskImage::open(&options.disk, access)?;
    let socket = Listener::bind(&options.socket)?.accept()?;
    let mut config = BlkConfig::new(disk.sectors());
    config.read_only = options.read_only;
    config.queues = options.queues;
    config.serial.clone_from(&options.serial);
    let mut daemon = Daemon::new(socket, VirtioBlk::new(config), disk)?;
    daemon.run()?;
    (daemon.with(|_, disk| disk.flush())).context("the disk's last flush")?;
    let counts = daemon.with(|device, _| *device.counts());
    let passed = daemon.counters();
    let failed = counts.refused + counts.unsupported + counts.disk_errors + counts.malformed;
    let mut table = Table::new();
    table.set_header([
        "reads",
        "bytes",
        "writes",
        "bytes",
        "flushes",
        "failed",
        "kicks",
        "interrupts",
    ]);
    let row = [
        counts.reads,
        counts.read_bytes,
        counts.writes,
        counts.written_bytes,
        counts.flushes,
        failed,
        passed.kicks,
        passed.interrupts,
    ];
    table.add_row(row.map(|count| count.to_string()));
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn device(options: &DeviceOptions) -> Result<()> {
    stay_on(options.cpu)?;
    let socket = Listener::bind(&options.socket)?.accept()?;
    let summary = Adapter::new(options.role, options.packets).serve(socket, options.waiting)?;
    let passed = summary.passed;
    let mut table = Table::new();
    table.set_header([
        "taken",
        "given",
        "dropped",
        "kicks",
        "interrupts",
        "seconds",
    ]);
    let counts = [
        passed.taken,
        passed.given,
        passed.dropped,
        summary.counters.kicks,
        summary.counters.interrupts,
    ];
    let seconds = format!("{:.3}", summary.seconds);
    table.add_row(
        counts
            .map(|count| count.to_string())
            .into_iter()
            .chain([seconds]),
    );
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn driver(options: &Drive) -> Result<()> {
    stay_on(options.cpu)?;
    let socket = connect(&options.socket)?;
    let begin = DriverOptions {
        kind: options.ring,
        wanted: WANTED,
        size: 256,
        waiting: options.waiting,
    };
    let mut driver = Driver::connect(socket, begin)?;
    let begin = Instant::now();
    let moved = driver.run(options.traffic, options.packets)?;
    let seconds = begin.elapsed().as_secs_f64();
    driver.stop()?;
    let mut table = Table::new();
    table.set_header([
        "sent",
        "received",
        "out of order",
        "kicks",
        "slept",
        "seconds",
    ]);
    let counts = [
        moved.sent,
        moved.received,
        moved.out_of_order,
        moved.kicks,
        moved.sleeps,
    ];
    let seconds = format!("{seconds:.3}");
    table.add_row(
        counts
            .map(|count| count.to_string())
            .into_iter()
            .chain([seconds]),
    );
    writeln!(stdout(), "{table}")?;
    ensure!(moved.out_of_order == 0, "packets came out of order");
    Ok(())
}

/// Connects, and retries for a while until there is a listener.
fn connect(path: &Path) -> Result<UnixStream> {
    let begin = Instant::now();
    loop {
        match UnixStream::connect(path) {
            Err(_) if begin.elapsed() < TIMEOUT => thread::sleep(Duration::from_millis(10)),
            connected => {
                return connected.with_context(|| format!("connecting to {}", path.display()));
            }
        }
    }
}

fn stay_on(cpu: Option<usize>) -> Result<()> {
    let Some(cpu) = cpu else {
        return Ok(());
    };
    ensure!(cpu < CpuSet::MAX_CPU, "there is no processor {cpu}");
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set).with_context(|| format!("staying on processor {cpu}"))
}

const WANTED: u64 = IN_ORDER | MRG_RXBUF;
const TIMEOUT: Duration = Duration::from_secs(10);
