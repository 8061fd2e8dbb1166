//! The command `rdd-ballista`.

use std::ffi::OsString;
use std::io::{Write, stdout};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use rdd::internal::cluster_protocol::ADDRESS_VARIABLE;
use tcp_mesh::Security;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::host::{listen, private_directory, slots_per_executor};
use crate::scheduler::Scheduler;
use crate::{executor, gateway, tls};

/// Run programs of rdd on Apache DataFusion Ballista.
///
/// All ports use mutual TLS. Beyond loopback, run `cluster-credentials DIRECTORY`, copy that
/// directory to each host, and name it in SOFTMETAL_CREDENTIALS.
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    role: Role,
    /// Where to keep programs and blocks [default: the temporary directory].
    #[arg(long, global = true)]
    directory: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Role {
    /// Start a scheduler and executors on this host, and print the cluster's address.
    Cluster(ClusterArgs),
    /// Add an executor to a cluster. It ends with the scheduler.
    Executor(executor::Args),
}

#[derive(clap::Args)]
struct ClusterArgs {
    /// Address for programs and executors. The next port is used too; port 0 selects free ones.
    #[arg(long, default_value = "127.0.0.1:50050")]
    listen: SocketAddr,
    /// Number of executors on this host.
    #[arg(long, default_value_t = 2)]
    executors: u16,
    /// Concurrent tasks per executor [default: its share of the processors].
    #[arg(long)]
    slots: Option<NonZeroU16>,
    /// Run this command with RDD_ADDRESS set, then stop with its exit code.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The `main` of the command. It is not for other programs.
pub fn run_command() -> ExitCode {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    run(Args::parse()).unwrap_or_else(|error| {
        eprintln!("rdd-ballista: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(args: Args) -> Result<ExitCode> {
    let parent = args.directory.unwrap_or_else(std::env::temp_dir);
    let directory = private_directory(&parent)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let serve = async {
            match &args.role {
                Role::Cluster(args) => cluster(args, directory.path()).await,
                Role::Executor(args) => executor::serve(args, directory.path())
                    .await
                    .map(|()| ExitCode::SUCCESS),
            }
        };
        tokio::select! {
            result = serve => result,
            _ = tokio::signal::ctrl_c() => Ok(ExitCode::from(130)),
            _ = terminate.recv() => Ok(ExitCode::from(143)),
        }
    });
    // Leak the runtime, because the threads that wait for workers and connections use it until the
    // process exits.
    std::mem::forget(runtime);
    result
}

async fn cluster(args: &ClusterArgs, directory: &Path) -> Result<ExitCode> {
    if args.listen.ip().is_unspecified() {
        bail!(
            "other hosts cannot connect to {}: pass this host's address to --listen",
            args.listen.ip()
        );
    }
    let credentials = tls::scheduler_credentials(args.listen, directory)?;
    let variable = [(Security::VARIABLE, &credentials.directory)];
    let listener = listen(args.listen)?;
    let address = format!("ballista://{}", listener.local_addr()?);
    let scheduler_address = SocketAddr::new(args.listen.ip(), next_port(args.listen.port())?);
    let scheduler = Scheduler::start(listen(scheduler_address)?, &credentials.tls).await?;
    tokio::spawn(gateway::serve(
        listener,
        scheduler.clone(),
        directory.to_owned(),
        credentials.tls.clone(),
    ));
    let mut executors = Vec::new();
    for _ in 0..args.executors {
        let slots = slots_per_executor(args.slots, args.executors).to_string();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["executor", &address, "--slots", &slots]);
        command.arg("--directory").arg(directory).envs(variable);
        command.stdin(Stdio::null()).kill_on_drop(true);
        executors.push(command.spawn().context("cannot start an executor")?);
    }
    while scheduler.status().await.executors.len() < executors.len() {
        for executor in &mut executors {
            if let Some(status) = executor.try_wait()? {
                bail!("an executor ended with {status}");
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let Some((program, arguments)) = args.command.split_first() else {
        writeln!(stdout(), "{address}")?;
        return std::future::pending().await;
    };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env(ADDRESS_VARIABLE, address)
        .envs(variable);
    let status = command.kill_on_drop(true).status().await;
    let status = status.with_context(|| format!("cannot run {}", program.display()))?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Returns a server's second port, which is `port + 1`. Returns 0, meaning any free port, if `port`
/// is 0.
fn next_port(port: u16) -> Result<u16> {
    let next = port.checked_add(u16::from(port > 0));
    next.context("the next port is needed too: choose one below 65535")
}
