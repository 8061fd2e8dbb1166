//! The command line of `softmetal`.

pub(crate) mod guest;
mod help;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs};

use anyhow::Context;
use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, ValueHint, arg, value_parser};
use clap_complete::Shell;

use crate::config::{Config, Mode};
use crate::{docker, invocation, network_process};

/// A parsed command line.
#[derive(Debug)]
pub(crate) enum Request {
    Guest(Box<Config>),
    Docker(docker::DockerArgs),
    Qemu(Vec<OsString>),
    /// A program and its arguments.
    Kvm(OsString, Vec<OsString>),
    Doctor,
    Kernels,
    /// The version of the kernel whose headers are wanted, unless it is the default.
    Headers(Option<String>),
    Network,
    Completions(Shell),
    Man(PathBuf),
}

/// Parses this process's arguments.
pub(crate) fn parse_process_args() -> Result<Request, clap::Error> {
    let line: Vec<_> = env::args_os().collect();
    if let Some(request) = request_from_program_name(&line) {
        return Ok(request);
    }
    if let Some(subcommand) = line.get(1) {
        invocation::set_name(&format!("softmetal {}", subcommand.display()));
    }
    parse(&line)
}

fn request_from_program_name(line: &[OsString]) -> Option<Request> {
    let (program, arguments) = line.split_first()?;
    let name = Path::new(program).file_name()?;
    if name == network_process::NAME {
        return Some(Request::Network);
    }
    name.as_encoded_bytes().starts_with(b"qemu").then(|| {
        invocation::set_name("qemu-system-x86_64 (softmetal)");
        Request::Qemu(arguments.to_vec())
    })
}

fn parse(line: &[OsString]) -> Result<Request, clap::Error> {
    // Handle the `qemu` subcommand without clap, which would parse an option like `-hda` as a group
    // of short options.
    if let [_, subcommand, first, ..] = line
        && subcommand == "qemu"
        && first != "-h"
        && first != "--help"
    {
        return Ok(Request::Qemu(line[2..].to_vec()));
    }
    let matches = command()
        .try_get_matches_from(line)
        .map_err(|error| with_docker_advice(with_nearest_subcommand(error, line), line))?;
    let guest =
        |mode| guest::parse(mode, &line[2..]).map(|config| Request::Guest(Box::new(config)));
    match matches.subcommand() {
        Some(("run", _)) => guest(Mode::Run),
        Some(("count", _)) => guest(Mode::Count),
        Some(("races", _)) => guest(Mode::Races),
        Some(("docker", matches)) => {
            docker::DockerArgs::from_arg_matches(matches).map(Request::Docker)
        }
        Some(("kvm", matches)) => {
            let arguments = matches.get_many("PROGRAM").into_iter().flatten().skip(1);
            Ok(Request::Kvm(
                required_argument(matches, "PROGRAM"),
                arguments.cloned().collect(),
            ))
        }
        Some(("kernels", matches)) if matches.contains_id("headers") => {
            Ok(Request::Headers(matches.get_one("headers").cloned()))
        }
        Some(("kernels", _)) => Ok(Request::Kernels),
        Some(("doctor", _)) => Ok(Request::Doctor),
        Some(("completions", matches)) => {
            Ok(Request::Completions(required_argument(matches, "SHELL")))
        }
        Some(("man", matches)) => Ok(Request::Man(required_argument(matches, "DIR"))),
        _ => Err(command().error(
            clap::error::ErrorKind::MissingSubcommand,
            "name a subcommand",
        )),
    }
}

/// Suggests a subcommand that is one slip away. clap's measure of similarity fails for short words.
fn with_nearest_subcommand(mut error: clap::Error, line: &[OsString]) -> clap::Error {
    if let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand)
        && line.get(1).is_some_and(|first| first == word.as_str())
    {
        let (command, typed) = (command(), with_one_omission(word));
        let mut names = command.get_subcommands().map(Command::get_name);
        if let Some(name) = names.find(|name| !with_one_omission(name).is_disjoint(&typed)) {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::String(name.into()),
            );
        }
    }
    error
}

/// Returns `word`, and each spelling of it that lacks one character.
fn with_one_omission(word: &str) -> BTreeSet<String> {
    let omit =
        |(at, letter): (usize, char)| [&word[..at], &word[at + letter.len_utf8()..]].concat();
    // No subcommand is longer, and the cost is quadratic.
    word.char_indices()
        .take(16)
        .map(omit)
        .chain([word.into()])
        .collect()
}

/// Adds the correct command line to the usage error for input such as `softmetal docker ps`.
fn with_docker_advice(mut error: clap::Error, line: &[OsString]) -> clap::Error {
    let word = error
        .get(ContextKind::InvalidSubcommand)
        .or_else(|| error.get(ContextKind::InvalidArg));
    let word = word
        .map(ToString::to_string)
        .filter(|word| !word.starts_with('-'));
    if let Some(word) = word
        && line.get(1).is_some_and(|subcommand| subcommand == "docker")
    {
        let client = if word == "docker" { "" } else { "docker " };
        let advice = format!("a program follows --, as in 'softmetal docker -- {client}{word}'");
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![advice.into()]),
        );
    }
    error
}

fn required_argument<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> T {
    matches
        .get_one(id)
        .cloned()
        .expect("clap requires the argument")
}

/// The definition from which help, completions and manual pages are generated.
fn command() -> Command {
    let qemu = Command::new("qemu")
        .about("Run a QEMU command line on softmetal's own VMM")
        .before_help(
            "Example: softmetal qemu -m 1G -nographic -kernel bzImage -append console=ttyS0",
        )
        .arg(arg!(<OPTION>... "QEMU's options; -help lists the supported ones"))
        .arg_required_else_help(true)
        .after_help(help::QEMU);
    let vmm = arg!(<PROGRAM>... "A dynamically linked VMM, and its arguments")
        .value_parser(value_parser!(OsString))
        .value_hint(ValueHint::CommandWithArguments)
        .trailing_var_arg(true);
    let kvm = Command::new("kvm")
        .about("Run QEMU, Firecracker or another VMM without /dev/kvm")
        .before_help("Example: softmetal kvm qemu-system-x86_64 -accel kvm -nographic disk.img")
        .arg(vmm)
        .arg_required_else_help(true)
        .after_help(help::KVM);
    let kernels = Command::new("kernels")
        .about("List the kernel versions that -k accepts, or get their headers")
        .before_help("Example: softmetal kernels")
        .arg(arg!(--headers [VERSION] "Download a kernel's headers, and print their path"))
        .after_help(help::KERNELS);
    let doctor = Command::new("doctor")
        .about("Report what this host supports, and how to fix each gap")
        .before_help("Example: softmetal doctor")
        .after_help("It uses no network. The exit code is 0 even if there are gaps.");
    let completions = Command::new("completions")
        .about("Print a shell's completion script")
        .before_help("Example: source <(softmetal completions bash)")
        .arg(arg!(<SHELL>).value_parser(value_parser!(Shell)));
    let man = Command::new("man")
        .about("Write the manual pages")
        .before_help("Example: softmetal man ~/.local/share/man/man1")
        .arg(arg!(<DIR> "The directory to write them to").value_parser(value_parser!(PathBuf)));
    Command::new("softmetal")
        .version(env!("CARGO_PKG_VERSION"))
        .about("Linux VMs without root or virtualization hardware")
        .before_help("Example: softmetal run -- uname -r")
        .after_help("RUST_LOG=debug prints diagnostics to standard error.")
        .arg_required_else_help(true)
        .subcommands([
            guest::command(Mode::Run),
            help::with_help_all(docker_command()),
            guest::command(Mode::Count),
            guest::command(Mode::Races),
        ])
        .subcommands([qemu, kvm, kernels, doctor, completions, man])
}

fn docker_command() -> Command {
    docker::DockerArgs::command()
        .name("docker")
        .about("Run a host command with a Docker daemon in a VM")
        .long_about(help::DOCKER)
        .before_help("Example: softmetal docker -- docker compose up")
        .override_usage("softmetal docker [OPTIONS] (-- <PROGRAM>... | <COMMAND>)")
}

/// Prints help or a usage error. Unlike clap's `exit`, fails if the help cannot be written.
pub(crate) fn print_usage(usage: &clap::Error) -> ExitCode {
    match usage.print().and_then(|()| io::stdout().flush()) {
        _ if usage.use_stderr() => ExitCode::from(crate::BAD_INPUT),
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            invocation::warn(format_args!("cannot write to standard output: {error}"));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

pub(crate) fn print_completions(shell: Shell) -> anyhow::Result<ExitCode> {
    // Generate the script into a buffer, because the generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "softmetal", &mut script);
    invocation::print(String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn write_man_pages(dir: &Path) -> anyhow::Result<ExitCode> {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(help::for_man_page(command()), dir))
        .with_context(|| format!("cannot write to {}", dir.display()))?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests;
