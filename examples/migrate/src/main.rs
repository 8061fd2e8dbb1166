//! Migrates a running Debian guest from one process to another, while a client in it keeps
//! communicating over TCP.
#![forbid(unsafe_code)]

mod back;
mod curves;
mod demo;
mod destination;
mod engine;
mod guest;
mod hosts;
mod killed;
mod line;
mod network;
mod outside;
mod payload;
mod process;
mod shape;
mod sides;
mod storage;
mod timeline;
mod walker;
mod work;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use example_support::program;
use live_migration::Config;

use curves::Curves;
use demo::Demo;
use engine::EngineArg;
use line::Faults;
use network::{Address, Network};
use payload::Task;
use shape::GuestConfig;
use sides::Running;

/// Migrates a running Debian guest from one process to another.
#[derive(Debug, Parser)]
#[command(name = "migrate", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Migrate a guest between two processes of this host with each strategy, and print the cost.
    Demo(Demo),
    /// Print the cost of each strategy (traffic, downtime, waits for pages) for guests that write
    /// more and more of their memory.
    Curves(Curves),
    /// Boot a guest, and migrate it as soon as it is ready.
    Send {
        /// Address on which `receive` listens.
        #[arg(long, value_name = "HOST:PORT")]
        to: String,
        /// When to copy the memory.
        #[arg(long, value_enum, default_value_t = Strategy::Automatic)]
        strategy: Strategy,
        /// Additional shell commands for the guest.
        #[arg(long, value_name = "COMMANDS")]
        run: Option<String>,
        /// Migrate the guest when it prints a line that starts with this text, instead of when its
        /// client is connected.
        #[arg(long, value_name = "TEXT")]
        after: Option<String>,
        /// The engine that runs the guest here.
        #[arg(long, value_enum, default_value_t)]
        engine: EngineArg,
        #[command(flatten)]
        network: Network,
        /// The guest's address on the network of --tap, and its gateway if it needs one. The
        /// default is to ask a DHCP server.
        #[arg(long, value_name = "ADDRESS/BITS[,GATEWAY]", requires = "tap")]
        address: Option<Address>,
        #[command(flatten)]
        shape: GuestConfig,
        #[command(flatten)]
        faults: Faults,
    },
    /// Receive a guest, and run it here.
    Receive {
        /// Address to listen on. Beyond loopback, both ends need the credentials that
        /// `cluster-credentials` issues.
        #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
        listen: String,
        /// Migrate the guest onward to another `receive` at this address, as soon as all of it has
        /// arrived.
        #[arg(long, value_name = "HOST:PORT")]
        on_to: Option<String>,
        /// When to copy the memory in this second migration.
        #[arg(long, value_enum, default_value_t = Strategy::Automatic, requires = "on_to")]
        strategy: Strategy,
        /// The engine that runs the guest here.
        #[arg(long, value_enum, default_value_t)]
        engine: EngineArg,
        #[command(flatten)]
        network: Network,
        #[command(flatten)]
        shape: GuestConfig,
        #[command(flatten)]
        faults: Faults,
    },
}

/// When the memory is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Strategy {
    /// Copy all memory while the guest is paused.
    StopAndCopy,
    /// Copy the memory before the guest migrates, then repeatedly the pages written meanwhile.
    PreCopy,
    /// Copy the memory after the guest has moved, starting with the pages that it accesses.
    PostCopy,
    /// Copy all memory once before the guest migrates, and the pages written meanwhile afterwards.
    Hybrid,
    /// Copy before the guest migrates as long as this makes progress, and the rest afterwards.
    Automatic,
}

impl Strategy {
    fn config(self) -> Config {
        match self {
            Self::StopAndCopy => Config::STOP_AND_COPY,
            Self::PreCopy => Config::PRE_COPY,
            Self::PostCopy => Config::POST_COPY,
            Self::Hybrid => Config::HYBRID,
            Self::Automatic => Config::AUTOMATIC,
        }
    }

    fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

fn main() -> ExitCode {
    program::run("migrate", |args: Args| match args.command {
        Command::Demo(demo) => demo::run(&demo),
        Command::Curves(curves) => curves::run(&curves),
        Command::Send {
            to,
            strategy,
            run,
            after,
            engine,
            network,
            address,
            shape,
            faults,
        } => {
            let task = Task {
                commands: run.as_deref(),
                after: after.as_deref(),
                serves: network.tap.is_some(),
                address,
            };
            Running::boot(&to, engine, &shape, &network, task)
                .and_then(|guest| guest.send(&to, strategy.config(), faults))
        }
        Command::Receive {
            listen,
            on_to,
            strategy,
            engine,
            network,
            shape,
            faults,
        } => {
            let on_to = on_to.as_deref().map(|to| (to, strategy.config()));
            destination::receive(&listen, engine, (&shape, &network), faults, on_to)
        }
    })
}
