//! The `on-demand` subcommand.

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use example_unikernels::guest::Description;
use example_unikernels::image::Image;
use example_unikernels::on_demand::{Front, Policy, measure, ports};
use example_unikernels::{kv, process, web};

use crate::program_args::ProgramArgs;

#[derive(Debug, Args)]
pub(crate) struct OnDemand {
    /// The ports to listen on at 127.0.0.1, each served by its own guest, and the server's port in
    /// the guest. Examples: 8080:80, 7000-7099:6379.
    #[arg(long, required = true, value_name = "PORT[-PORT][:PORT]", value_parser = ports::parse)]
    port: Vec<(Vec<u16>, Option<u16>)>,
    /// Maximum number of guests; further clients are refused.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    guests: u32,
    /// Stop a guest this many seconds after its last client has left.
    #[arg(long, default_value_t = 10)]
    idle: u32,
    /// Give each client a guest of its own.
    #[arg(long)]
    per_client: bool,
    /// Measure the time to answer this request, first for one client at a time and then for
    /// --guests clients at once, and exit. Examples: PING, "GET / HTTP/1.0".
    #[arg(long, value_name = "REQUEST")]
    measure: Option<String>,
    #[command(subcommand)]
    server: ServerKind,
}

#[derive(Debug, Subcommand)]
enum ServerKind {
    /// A key-value server with Redis's protocol.
    Kv {
        /// MiB of memory.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(4..=1000))]
        memory: u64,
    },
    /// A web server for a shfs volume.
    Web {
        /// The volume.
        volume: PathBuf,
        /// MiB of memory.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(4..=1000))]
        memory: u64,
    },
    /// A Linux program that listens on the port given by --port.
    Program {
        /// Guest memory in MiB, which must also hold the program's files.
        #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(8..=1000))]
        memory: u64,
        #[command(flatten)]
        program: ProgramArgs,
    },
}

impl OnDemand {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let mut inner = self
            .port
            .iter()
            .map(|(own, inner)| inner.or(own.first().copied()));
        let port = inner.next().flatten().unwrap_or(0);
        let server = self.server.describe(port)?;
        let is_named =
            |(_, inner): &(_, Option<u16>)| inner.is_none_or(|inner| inner == server.port);
        ensure!(
            self.port.iter().all(is_named),
            "the server has port {}, and no other",
            server.port
        );
        let ports: Vec<_> = self.port.iter().flat_map(|(own, _)| own).copied().collect();
        let mut policy = Policy {
            guests: self.guests as usize,
            idle: Duration::from_secs(self.idle.into()),
            is_per_client: self.per_client,
        };
        if let Some(request) = &self.measure {
            (policy.idle, policy.is_per_client) = (Duration::ZERO, true);
            let front = Front::start(server, &ports, policy)?;
            writeln!(
                stdout(),
                "{}",
                measure::table(&front, request, policy.guests)?
            )?;
            return Ok(ExitCode::SUCCESS);
        }
        let front = Front::start(server, &ports, policy)?;
        let last = front.addresses.last().filter(|_| ports.len() > 1);
        let last = last.map_or(String::new(), |last| format!(" to {}", last.port()));
        writeln!(stdout(), "{}{last} waits for clients", front.addresses[0])?;
        front.wait()?;
        Ok(ExitCode::FAILURE)
    }
}

impl ServerKind {
    fn describe(&self, port: u16) -> Result<Description> {
        Ok(match self {
            Self::Kv { memory } => kv::description(&Image::build("kv")?, memory << 20)?,
            Self::Web { volume, memory } => {
                web::description(&Image::build("web")?, volume, memory << 20)?
            }
            Self::Program { memory, program } => {
                ensure!(port > 0, "name the program's port: --port 0:6379");
                let program = program.build_program()?;
                process::server(&program, memory << 20, port, "")?
            }
        })
    }
}
