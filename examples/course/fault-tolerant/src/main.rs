//! A Debian guest that survives its host: a second host replays its log, and takes over.
#![forbid(unsafe_code)]

mod demo;
mod disk;
mod guest;
mod host;
mod report;
mod work;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use example_support::program;

use demo::DemoArgs;
use host::HostArgs;

/// Runs a Debian guest that serves a counter over TCP on two hosts, kills the leading host, and
/// checks the answers that the clients received.
///
/// Exits with 0 if the clients saw one machine that counts, with 1 if an answer was wrong or lost,
/// and with 2 if something else failed.
#[derive(Debug, Parser)]
#[command(
    name = "fault-tolerant",
    version,
    args_conflicts_with_subcommands = true
)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    demo: DemoArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one of the hosts.
    Host(HostArgs),
}

fn main() -> ExitCode {
    program::run_check("fault-tolerant", |args: Args| match &args.command {
        None => demo::run(&args.demo).map(program::verdict),
        Some(Command::Host(host)) => host::run(host).map(|()| ExitCode::SUCCESS),
    })
}
