//! Builds unikernels and runs them on a machine made of this workspace's crates.
#![forbid(unsafe_code)]

mod kvm;
mod on_demand_args;
mod program_args;

use std::fmt::Display;
use std::io::{Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::{Parser, Subcommand};
use comfy_table::Table;
use example_support::program;
use example_unikernels::guest::{Description, Guest};
use example_unikernels::image::Image;
use example_unikernels::load::Load;
use example_unikernels::process;
use example_unikernels::program::{Program, Share};
use example_unikernels::{
    allocators, boot_times, calls, graph, kv, linux_modules, lookup, modules, saved, systems, web,
};
use machine::Machine;

use on_demand_args::OnDemand;
use program_args::ProgramArgs;

/// Builds unikernels, and runs them without virtualization hardware.
#[derive(Debug, Parser)]
#[command(after_help = "The images are in examples/unikernels/images.")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run an image, and exit with its exit code.
    Run {
        /// The image: hello, faults, threads...
        image: String,
        /// The guest's command line.
        command_line: Vec<String>,
        /// MiB of memory.
        #[arg(long, default_value_t = 8)]
        memory: u64,
    },
    /// Run an unmodified Linux program as a unikernel, and exit with its exit code. The program
    /// comes from this host or from a Debian package.
    #[command(
        after_help = "Example: unikernels program --package redis-server --port 6379 redis-server --protected-mode no"
    )]
    Program {
        /// Guest memory in MiB, which must also hold the program's files.
        #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(8..=1000))]
        memory: u64,
        #[command(flatten)]
        program: ProgramArgs,
        /// Forward a port of 127.0.0.1 to one of the program's.
        #[arg(long, value_name = "PORT[:PORT]", value_parser = parse_port_pair)]
        port: Option<(u16, u16)>,
        /// Share a host directory, at /mnt or PLACE; with :ro it is read-only. May be repeated.
        #[arg(long, value_name = "FOLDER[:PLACE][:ro]", conflicts_with_all = ["save", "restore"])]
        share: Vec<Share>,
        /// Write the initramfs to a file instead of running it, and print the command line for the
        /// image `linux`.
        #[arg(long, value_name = "FILE", conflicts_with = "port")]
        write_initrd: Option<PathBuf>,
        /// Boot the program until it accepts connections, write a snapshot to a file, and exit.
        #[arg(
            long,
            value_name = "FILE",
            requires = "port",
            conflicts_with = "write_initrd"
        )]
        save: Option<PathBuf>,
        /// Resume a saved program, at its saved port unless --port is given. Any number of guests
        /// can resume from one file.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["save", "write_initrd", "memory", "package", "file", "env", "stdin"])]
        restore: Option<PathBuf>,
        /// Measure the time until a restored program answers this request, and exit: PING, "GET /
        /// HTTP/1.0".
        #[arg(long, value_name = "REQUEST", requires = "restore")]
        measure: Option<String>,
    },
    /// Write an image to a file, for `softmetal run --kernel`, QEMU's `-kernel` and others.
    Image {
        /// The image: hello, kv, web...
        image: String,
        /// The output file.
        file: PathBuf,
    },
    /// Run a key-value server with Redis's protocol on a loopback port.
    Kv {
        #[command(flatten)]
        server: Server,
    },
    /// Serve a shfs volume over HTTP on a loopback port. `shfs make` creates volumes.
    Web {
        /// The volume; --measure creates its own.
        #[arg(required_unless_present = "measure")]
        volume: Option<PathBuf>,
        #[command(flatten)]
        server: Server,
    },
    /// Start a server when a client connects to its port, and stop it when it has been idle for a
    /// while.
    #[command(
        after_help = "Example: unikernels on-demand --port 6379 program --package redis-server redis-server --protected-mode no"
    )]
    OnDemand(OnDemand),
    /// The cost of finding a file on shfs, and on ext4 in a Debian guest.
    Lookup,
    /// Page-ins for a graph larger than memory, with LRU and with the application's policy.
    Graph,
    /// The dependency graph of the unikernel's modules, as SVG.
    Modules {
        /// Print a table of the dependencies between the modules of Debian's kernel instead.
        #[arg(long)]
        linux: bool,
    },
    /// Sizes and boot times of a unikernel in several VMMs, and of Linux, beside published ones.
    #[command(
        after_help = "QEMU and Firecracker are taken from PATH. Without /dev/kvm, start this program with softmetal-kvm for Firecracker."
    )]
    Systems {
        /// Number of runs in each VMM; the median is shown.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
        runs: u16,
    },
    /// Throughput of Debian's Redis or nginx under KVM: on the host, as a unikernel and in a Linux
    /// guest. The KVM host is emulated, so no virtualization hardware is needed.
    Kvm {
        /// The server.
        server: kvm::Server,
        /// Number of requests.
        #[arg(long, default_value_t = 960, value_parser = at_least_one)]
        requests: usize,
        /// Number of connections.
        #[arg(long, default_value_t = 30, value_parser = at_least_one)]
        clients: usize,
        /// Requests in flight on each connection.
        #[arg(long, default_value_t = 1, value_parser = at_least_one)]
        pipeline: usize,
    },
    #[command(hide = true)]
    Inner(kvm::Inner),
    /// The cost of each allocator, and how much of memory it can fill.
    Allocators,
    /// The cost of a system call, and of a function call.
    Calls,
    /// Sizes of the images, and their time to the first output.
    Boot {
        /// Number of runs of each image; the median is shown.
        #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u16).range(1..))]
        runs: u16,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct Server {
    /// Guest memory in MiB. Memory beyond 8 MiB is used for keys and values, or for files.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(4..=1000))]
    memory: u64,
    /// The port to listen on at 127.0.0.1; by default, any free port.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Run a benchmark with this many requests, compare with Debian's server in a guest, in a
    /// container and on this host, and exit.
    #[arg(long, value_name = "REQUESTS", value_parser = at_least_one)]
    measure: Option<usize>,
    /// Number of connections for --measure.
    #[arg(long, default_value_t = 30, value_parser = at_least_one)]
    clients: usize,
    /// Requests in flight on each connection.
    #[arg(long, default_value_t = 16, value_parser = at_least_one)]
    pipeline: usize,
}

/// Parses `HOST_PORT[:GUEST_PORT]`; a single number is used for both. A lone 0 is for restored
/// programs: any free host port, and the saved guest port.
fn parse_port_pair(text: &str) -> Result<(u16, u16), String> {
    let (own, other) = text.split_once(':').unwrap_or((text, text));
    match (own.parse(), other.parse()) {
        (Ok(own), Ok(other)) if other > 0 || text == "0" => Ok((own, other)),
        _ => Err(PORTS.into()),
    }
}

const PORTS: &str = "a port, or two: this host's and the program's, as in 8080:80";

fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number @ 1..) => Ok(number),
        _ => Err("a number from 1 on".into()),
    }
}

impl Server {
    fn to_load(self, requests: usize) -> Load {
        Load {
            clients: self.clients,
            pipeline: self.pipeline,
            requests,
        }
    }
}

fn main() -> ExitCode {
    program::run_check("unikernels", |args: Args| match args.command {
        Command::Run {
            image,
            command_line,
            memory,
        } => run(&image, &command_line.join(" "), memory),
        Command::Program {
            memory,
            program,
            port,
            share,
            write_initrd,
            save,
            restore,
            measure,
        } => match restore {
            Some(file) if measure.is_some() => {
                let request = measure.unwrap_or_default();
                show(saved::measure::table(&file, &request)?)
            }
            Some(file) => saved::run(&file, port, program.name()).map_err(Into::into),
            None if port.is_some_and(|(_, inner)| inner == 0) => {
                Err(anyhow!("--port needs {PORTS}"))
            }
            None => program.build_program().and_then(|program| {
                let program = share.into_iter().fold(program, Program::share);
                match (write_initrd, save, port) {
                    (Some(file), ..) => write_initramfs(&program, &file),
                    (_, Some(file), Some(ports)) => {
                        saved::save(&program, memory << 20, ports, &file)?;
                        Ok(ExitCode::SUCCESS)
                    }
                    _ => process::run(&program, memory << 20, port),
                }
            }),
        },
        Command::Image { image, file } => write_image(&image, &file),
        Command::Kv { server } => match server.measure {
            Some(requests) => kv::table(server.memory << 20, server.to_load(requests), RUNS)
                .and_then(|table| show_beside_published(&table, kv::PUBLISHED)),
            None => serve_kv(server),
        },
        Command::Web { volume, server } => match (server.measure, volume) {
            (Some(requests), _) => web::table(server.memory << 20, server.to_load(requests), RUNS)
                .and_then(|table| show_beside_published(&table, web::PUBLISHED)),
            (None, volume) => serve_web(&volume.unwrap_or_default(), server),
        },
        Command::Kvm {
            server,
            requests,
            clients,
            pipeline,
        } => show_kvm_benchmark(
            server,
            Load {
                clients,
                pipeline,
                requests,
            },
        ),
        Command::Inner(inner) => inner.run().map(|()| ExitCode::SUCCESS),
        Command::OnDemand(front) => front.run(),
        Command::Lookup => show(lookup::table()?),
        Command::Graph => show(graph::table()?),
        Command::Modules { linux: true } => show(linux_modules::report()?.trim_end()),
        Command::Modules { linux: false } => show(modules::picture()?.trim_end()),
        Command::Allocators => show(allocators::table()?),
        Command::Calls => {
            writeln!(stdout(), "{}", calls::table()?)?;
            let reason = calls::mitigations(Path::new(calls::MITIGATIONS));
            reason.map_or(Ok(ExitCode::SUCCESS), show)
        }
        Command::Boot { runs } => {
            let table = boot_times::table(runs)?;
            write!(stdout(), "{table}\n{}", systems::left_out()?)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Systems { runs } => {
            let table = systems::table(runs)?;
            show(format_args!(
                "{table}\n{}\n\n{}",
                systems::REMARK,
                systems::published()
            ))
        }
    })
}

fn write_initramfs(program: &Program, file: &Path) -> Result<ExitCode> {
    std::fs::write(file, program.archive()?).with_context(|| file.display().to_string())?;
    writeln!(stdout(), "{}", program.command_line())?;
    Ok(ExitCode::SUCCESS)
}

fn write_image(image: &str, file: &Path) -> Result<ExitCode> {
    let kernel = Image::build(image)?.kernel()?;
    std::fs::write(file, &kernel.bytes).with_context(|| file.display().to_string())?;
    writeln!(stdout(), "{} bytes", kernel.bytes.len())?;
    Ok(ExitCode::SUCCESS)
}

fn show(result: impl Display) -> Result<ExitCode> {
    writeln!(stdout(), "{result}")?;
    Ok(ExitCode::SUCCESS)
}

fn show_beside_published(table: &Table, published: &str) -> Result<ExitCode> {
    writeln!(
        stdout(),
        "{table}\nPublished, with KVM: {published}.\nHere all rows but the last run on a software \
         processor, so compare those: the Debian guest is that processor's bare Linux."
    )?;
    Ok(ExitCode::SUCCESS)
}

fn show_kvm_benchmark(server: kvm::Server, load: Load) -> Result<ExitCode> {
    let published = match server {
        kvm::Server::Redis => kv::PUBLISHED,
        kvm::Server::Nginx => web::PUBLISHED,
    };
    writeln!(
        stdout(),
        "{}\nPublished: {published}.\nHere bare Linux wins, because client, monitor and guest share \
         one processor, and the monitor passes each packet to a socket.",
        kvm::table(server, load)?
    )?;
    Ok(ExitCode::SUCCESS)
}

fn serve_kv(server: Server) -> Result<ExitCode> {
    let image = Image::build("kv")?;
    let description = kv::description(&image, server.memory << 20)?;
    serve(description, server.port, "redis-cli -p ")
}

fn serve_web(volume: &Path, server: Server) -> Result<ExitCode> {
    let image = Image::build("web")?;
    let description = web::description(&image, volume, server.memory << 20)?;
    serve(description, server.port, "http://127.0.0.1:")
}

/// Prints `usage` with the port, and serves until the process is killed.
fn serve(description: Description, port: u16, usage: &str) -> Result<ExitCode> {
    // Each client needs a file descriptor; clients beyond the limit would have to wait.
    linux_guests::share::raise_file_limit();
    let shown = true;
    let description = Description {
        shown,
        ..description
    };
    let guest = Guest::start_at(port, description, Duration::from_secs(30))?;
    writeln!(stdout(), "{usage}{}", guest.address.port())?;
    guest.wait();
    // The server should run forever, so its exit is a failure.
    Ok(ExitCode::FAILURE)
}

fn run(image: &str, command_line: &str, memory: u64) -> Result<ExitCode> {
    let image = Image::build(image)?;
    let machine = Machine::builder(image.kernel()?).command_line(command_line);
    let mut machine = machine.memory(memory << 20).show_console().build()?;
    let stop = machine.run_to_end()?;
    if let Some(place) = image.place_in(&machine.console()) {
        eprintln!("that is {place}");
    }
    let Some(code) = machine.exit_code() else {
        eprintln!("unikernels: the guest ended without a code: {stop:?}");
        return Ok(ExitCode::FAILURE);
    };
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Each figure is the median of this many runs.
const RUNS: usize = 3;
