//! The entry point of the `softmetal` command. To run VMs from Rust, use the crates `machine` and
//! `linux-guests`.
#![deny(unsafe_code)]

mod assembly;
mod cli;
mod config;
mod console;
mod count;
mod description;
mod descriptors;
mod devices;
mod discarded;
mod disks;
mod docker;
mod doctor;
mod embedded;
mod engines;
mod format_version;
mod gdb;
mod guest_calls;
mod invocation;
mod isolation;
mod job_control;
mod kernel_log;
mod kernels;
mod keyboard;
mod logging;
mod media;
mod module_files;
mod native;
mod network_process;
mod os_text;
mod payload;
mod peeked_input;
mod perf_map;
mod private_cache;
mod qemu;
mod races;
mod recording;
mod report;
mod run;
mod sandbox;
mod screen;
mod session;
mod shares;
mod signals;
mod snapshot;
mod sound;
mod streams;
mod subprocess;
mod terminal;
mod terminal_modes;
mod translations;
mod volumes;
mod warm;

use std::process::ExitCode;

use linux_guests::limits;

use cli::Request;
use config::Config;
use invocation::warn;

/// Runs the `softmetal` command. `kvm_library` is the embedded `libsoft_kvm.so`, if any.
pub fn main(kvm_library: Option<&[u8]>) -> ExitCode {
    let request = cli::parse_process_args();
    logging::init();
    let result = match request {
        Ok(Request::Guest(config)) => {
            let code = run_guest(*config).unwrap_or_else(|error| fail_to_start(&error));
            signals::reraise();
            Ok(code)
        }
        Ok(Request::Docker(line)) => docker::main(&line),
        Ok(Request::Qemu(arguments)) => Ok(qemu::main(&arguments)),
        Ok(Request::Kvm(program, arguments)) => Ok(kvm_launcher::exec(
            invocation::name(),
            &program,
            &arguments,
            kvm_library,
        )),
        Ok(Request::Kernels) => kernels::list(),
        Ok(Request::Headers(version)) => kernels::print_headers(version.as_deref()),
        Ok(Request::Network) => network_process::serve(),
        Ok(Request::Doctor) => doctor::run(kvm_library),
        Ok(Request::Completions(shell)) => cli::print_completions(shell),
        Ok(Request::Man(dir)) => cli::write_man_pages(&dir),
        Err(usage) => Ok(cli::print_usage(&usage)),
    };
    result.unwrap_or_else(|error| fail_to_start(&error))
}

fn run_guest(config: Config) -> anyhow::Result<ExitCode> {
    if config.payload.kernel.len() > 1 {
        anyhow::ensure!(
            config.program.kernel_log.is_none(),
            "--kernel-log holds the log of one kernel: give one -k for each run"
        );
        return Ok(kernels::run_on_each(&config));
    }
    let config = config.resolve()?;
    match config.mode() {
        config::Mode::Run => run::run(&config),
        config::Mode::Count => Ok(count::run(&config)),
        config::Mode::Races => Ok(races::run(&config)),
    }
}

fn fail_to_start(error: &anyhow::Error) -> ExitCode {
    let mut text = format!("{error:#}");
    // `EAGAIN` means that the host has refused a new thread or process.
    let cause = error.root_cause().downcast_ref::<std::io::Error>();
    if cause.and_then(std::io::Error::raw_os_error) == Some(libc::EAGAIN)
        && let Some(limit) = limits::processes()
    {
        text = format!("{text}: {limit}");
    }
    warn(text);
    if error.is::<description::NoKernel>() {
        return ExitCode::from(session::verdict::FALLBACK);
    }
    let timeout = error.downcast_ref::<warm::TimedOut>();
    ExitCode::from(timeout.map_or(BAD_INPUT, |timeout| timeout.code))
}

/// The exit code if the run cannot start, because of the input or the host.
const BAD_INPUT: u8 = 2;
