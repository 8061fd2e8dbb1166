//! `softmetal docker`: runs host commands with a Docker daemon in a guest.
//!
//! One background process runs the VM of a store. Each invocation holds a connection to it, and the
//! VM stops when the last one is closed.

mod command;
mod lease;
mod server;
mod store;

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand};
use linux_guests::docker::{SharedFolder, System};
use linux_guests::initramfs::quoted;
use linux_guests::output::say;
use linux_guests::size;
use machine::Board;
use serde::{Deserialize, Serialize};

use crate::invocation::inform;
use crate::os_text;
use lease::{Lease, Purpose};
use store::Store;

#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
pub(crate) struct DockerArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Keep the VM and its images here.
    ///
    /// The default is in the cache. Each store has its own daemon.
    #[arg(long, global = true, value_name = "DIR")]
    store: Option<PathBuf>,
    /// Let containers mount this directory; repeatable.
    ///
    /// With :ro they cannot write to it.
    #[arg(long, global = true, value_name = "DIR[:ro]")]
    share: Vec<OsString>,
    #[command(flatten)]
    options: Options,
    /// The program to run with DOCKER_HOST set, and its arguments.
    ///
    /// Its exit code becomes this command's.
    #[arg(last = true, value_name = "PROGRAM")]
    #[expect(clippy::doc_markdown, reason = "this is the text of --help")]
    program: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Start a persistent daemon; print its variables for eval.
    Env,
    /// Stop the daemon that was started with env.
    Stop,
    /// Delete the VM with its images, containers and volumes.
    Remove {
        /// Delete only the VM, so that the next run takes the newest packages.
        #[arg(long)]
        keep_images: bool,
    },
    /// Run the VM; the first invocation starts this in the background.
    #[command(hide = true)]
    Serve { plan: String },
}

/// Settings that hold from the daemon's start to its stop.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
struct Options {
    /// Guest memory, such as 4G.
    ///
    /// The default is 2G, or less if the container's limit requires it.
    #[arg(long, global = true, value_name = "SIZE", value_parser = parse_memory_size)]
    memory: Option<u64>,
    /// Number of vCPUs, each on a thread; by default 1.
    #[arg(long, global = true, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=i64::from(Board::MAX_PROCESSORS)))]
    cpus: Option<u8>,
    /// Run compute-bound programs natively, in a sandbox.
    #[arg(long, global = true)]
    direct: bool,
    /// Enable AVX2 and the rest of x86-64-v3.
    #[arg(long = "x86-64-v3", global = true, hide_short_help = true)]
    v3: bool,
    /// Pass an argument to dockerd; repeatable.
    ///
    /// For example, --dockerd=--registry-mirror=URL.
    #[arg(
        long,
        global = true,
        value_name = "ARGUMENT",
        allow_hyphen_values = true,
        hide_short_help = true
    )]
    dockerd: Vec<String>,
}

impl Options {
    /// Returns the VM's vCPU and memory settings. The memory must fit within the container's limit,
    /// because the guest's page cache eventually fills all of it.
    fn system_settings(&self, limit: Option<u64>) -> Result<System> {
        let limit = limit.map_or(u64::MAX, |bytes| bytes >> 20);
        let available = limit.saturating_sub(OVERHEAD_MIB);
        let default = MEMORY.min(available).max(System::MEMORY_MIN);
        let memory = self.memory.unwrap_or(default);
        if memory > available {
            let remedy = match available >= System::MEMORY_MIN {
                true => format!("use --memory {available} or less"),
                false => "raise the limit".to_owned(),
            };
            bail!(
                "this container may use {limit} MiB (memory.max), and a VM of {memory} MiB needs {}: {remedy}",
                memory + OVERHEAD_MIB
            );
        }
        let system = System::new(memory, self.cpus.unwrap_or(1));
        Ok(system.with_x86_64_v3(self.v3).with_direct(self.direct))
    }
}

fn parse_memory_size(text: &str) -> Result<u64, String> {
    let least = System::MEMORY_MIN;
    let mib = size::mebibytes(text).filter(|mib| (least..=64 << 10).contains(mib));
    mib.ok_or_else(|| format!("whole MiB from {least}M to 64G, such as 4G"))
}

pub(crate) fn main(line: &DockerArgs) -> Result<ExitCode> {
    if line.action.is_some() != line.program.is_empty() {
        bail!("give either a program after --, or one of env, stop and remove");
    }
    let store = Store::new(line.store.as_deref())?;
    let join =
        |purpose| Lease::acquire(&store, purpose, dirs_to_share(&line.share)?, &line.options);
    match line.action {
        None => {
            let lease = join(Purpose::Command)?;
            let code = command::run(&line.program, &client_variables(&store)?);
            let left = lease.end();
            let code = code?;
            if let Err(error) = left {
                inform(format_args!("{error:#}"));
                return Ok(ExitCode::from(code.max(1)));
            }
            return Ok(ExitCode::from(code));
        }
        Some(Action::Env) => {
            let variables = client_variables(&store)?;
            let script = export_script(&variables)?;
            join(Purpose::Keep)?.end()?;
            crate::invocation::print(script)?;
            say(format_args!(
                "docker:  the daemon runs until \"softmetal docker stop\""
            ));
        }
        Some(Action::Stop) => lease::stop(&store)?,
        Some(Action::Remove { keep_images }) => {
            lease::stop(&store)?;
            store.remove(keep_images)?;
        }
        Some(Action::Serve { ref plan }) => server::run(&store, &serde_json::from_str(plan)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the directories to share: the current directory and those given with `--share`. Parents
/// come before their subdirectories.
fn dirs_to_share(shares: &[OsString]) -> Result<Vec<SharedFolder>> {
    let here = env::current_dir().context("cannot find the current directory")?;
    // Share the current directory under both of its paths. Shells use the logical path in `PWD`,
    // which keeps symbolic links, and other programs use the physical path.
    let typed = env::var_os("PWD").map(PathBuf::from);
    let typed =
        typed.filter(|typed| *typed != here && typed.canonicalize().is_ok_and(|to| to == here));
    let mut dirs = Vec::new();
    for text in shares {
        let read_only = os_text::strip_suffix(text, ":ro").filter(|_| !Path::new(text).is_dir());
        let path = here.join(read_only.unwrap_or(text));
        let dir = SharedFolder::new(&path, read_only.is_some()).context("--share")?;
        dirs.push(dir);
    }
    // If the user has passed the current directory to `--share` with `:ro`, keep it read-only.
    let named = dirs.iter().find(|dir| dir.path() == here);
    let read_only = named.is_some_and(SharedFolder::is_read_only);
    for path in typed.iter().chain([&here]) {
        match SharedFolder::new(path, read_only) {
            Ok(dir) => dirs.push(dir),
            Err(error) => say(format_args!("docker:  containers cannot mount {error:#}")),
        }
    }
    dirs.sort();
    Ok(dirs)
}

/// An environment variable's name and value. `None` means that the variable must be unset.
type Variable = (&'static str, Option<OsString>);

/// Returns the environment variables that point clients to the daemon.
fn client_variables(store: &Store) -> Result<Vec<Variable>> {
    let mut host = OsString::from("unix://");
    host.push(store.socket());
    let mut variables = vec![("DOCKER_HOST", Some(host))];
    variables.extend(TESTCONTAINERS.map(|(name, value)| (name, Some(value.into()))));
    variables.extend(
        ["DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"].map(|name| (name, None)),
    );
    let path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    if !env::split_paths(&path).any(|dir| dir.join("docker").is_file()) {
        let dirs = env::split_paths(&path).chain([store.ensure_client_dir()?]);
        let path = env::join_paths(dirs).context("cannot add Docker's client to PATH")?;
        variables.push(("PATH", Some(path)));
    }
    Ok(variables)
}

fn export_script(variables: &[Variable]) -> Result<String> {
    let lines = variables.iter().map(|(name, value)| match value {
        None => Ok(format!("unset {name}\n")),
        Some(value) => {
            let value = value
                .to_str()
                .with_context(|| format!("{name} is not UTF-8"))?;
            Ok(format!("export {name}={}\n", quoted(value)))
        }
    });
    lines.collect()
}

/// Overrides for Testcontainers. By default it mounts the daemon's socket using the host path, and,
/// when running in a container, looks for published ports at the gateway address.
const TESTCONTAINERS: [(&str, &str); 3] = [
    (
        "TESTCONTAINERS_DOCKER_SOCKET_OVERRIDE",
        "/var/run/docker.sock",
    ),
    ("TESTCONTAINERS_HOST_OVERRIDE", "localhost"),
    ("TESTCONTAINERS_CONNECTION_MODE", "docker_host"),
];
/// The default guest memory in MiB.
const MEMORY: u64 = 2048;
/// The memory in MiB that is reserved for translated code and for the user's command.
const OVERHEAD_MIB: u64 = 768;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_fits_container_memory_limit() {
        <DockerArgs as clap::CommandFactory>::command().debug_assert();
        let system = |memory, limit| {
            let options = Options {
                memory,
                ..Options::default()
            };
            options
                .system_settings(limit)
                .map_err(|error| error.to_string())
        };
        assert_eq!(system(None, None), Ok(System::new(2048, 1)));
        assert_eq!(system(None, Some(2 << 30)), Ok(System::new(1280, 1)));
        let error = system(Some(2048), Some(2 << 30)).unwrap_err();
        assert!(error.contains("2048 MiB (memory.max)") && error.contains("--memory 1280"));
        assert!(
            system(None, Some(1 << 30))
                .unwrap_err()
                .ends_with("raise the limit")
        );
    }
}
