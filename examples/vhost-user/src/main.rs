//! Serves a virtio device over a vhost-user socket, drives one, or compares both with DPDK's.
#![forbid(unsafe_code)]

mod compare;

use std::fs::{self, Metadata};
use std::io::{ErrorKind, Write, stdout};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use comfy_table::Table;
use disk_image::{Access, DiskImage};
use example_support::program;
use example_vhost_user::device::{Device, Role};
use example_vhost_user::driver::{Driver, DriverOptions, Traffic};
use example_vhost_user::layout::{
    EVENT_IDX, IN_ORDER, MRG_RXBUF, RING_PACKED, RingKind, VERSION_1,
};
use example_vhost_user::server::{Server, Waiting};
use rustix::thread::{CpuSet, sched_setaffinity};
use vhost_user::linux::served::Served;
use vhost_user::linux::socket::Socket;
use virtio_blk::{BlkConfig, VirtioBlk};
use virtio_rng::{RngFeatures, VirtioRng};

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
    let (stream, _) = listen(&options.socket)?.accept()?;
    let device = VirtioRng::new(RngFeatures::ALL);
    let mut server = Served::new(Socket::new(stream), device, random);
    server.run()?;
    let (counts, passed) = (server.device.counts(), server.passed());
    let mut table = Table::new();
    table.set_header(["requests", "bytes", "failed", "kicks", "interrupts"]);
    let row = [
        counts.requests,
        counts.bytes,
        counts.malformed,
        passed.kicks,
        passed.calls,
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
    let listener = listen(&options.socket)?;
    let (stream, _) = listener.accept()?;
    let mut config = BlkConfig::new(disk.sectors());
    config.read_only = options.read_only;
    config.queues = options.queues;
    config.serial.clone_from(&options.serial);
    let mut server = Served::new(Socket::new(stream), VirtioBlk::new(config), disk);
    server.run()?;
    server.behind.flush().context("the disk's last flush")?;
    let (counts, passed) = (server.device.counts(), server.passed());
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
        passed.calls,
    ];
    table.add_row(row.map(|count| count.to_string()));
    writeln!(stdout(), "{table}")?;
    Ok(())
}

fn device(options: &DeviceOptions) -> Result<()> {
    stay_on(options.cpu)?;
    let listener = listen(&options.socket)?;
    let (stream, _) = listener.accept()?;
    let device = Device::new(options.role, options.packets);
    let mut server = Server::new(Socket::new(stream), device, OFFERED, options.waiting);
    server.run()?;
    let passed = server.passed();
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
        passed.kicks,
        passed.calls,
    ];
    let seconds = format!("{:.3}", server.seconds());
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
    let socket = Socket::new(connect(&options.socket)?);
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

/// Listens on `path`. Replaces the socket of a process that has ended, or an empty file such as
/// `mktemp` makes.
fn listen(path: &Path) -> Result<UnixListener> {
    let is_replaceable = |old: Metadata| {
        let is_empty_file = old.is_file() && old.len() == 0;
        old.file_type().is_socket() || is_empty_file
    };
    ensure!(
        path.metadata().ok().is_none_or(is_replaceable),
        "{} exists and is not a socket: choose another path",
        path.display()
    );
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("removing {}", path.display()));
        }
        _ => {}
    }
    UnixListener::bind(path).with_context(|| format!("listening at {}", path.display()))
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

const OFFERED: u64 = VERSION_1 | RING_PACKED | IN_ORDER | EVENT_IDX | MRG_RXBUF;
const WANTED: u64 = IN_ORDER | MRG_RXBUF;
const TIMEOUT: Duration = Duration::from_secs(10);
