//! `softmetal run`: boots, restores or replays one VM.

use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use linux_guests::{new_file, output};
use machine::snapshot::StoredMachine;

use crate::assembly::prepare;
use crate::config::{Config, EngineArg};
use crate::description::{ChosenKernel, Description, Initramfs};
use crate::invocation::warn;
use crate::{isolation, payload, recording, signals, snapshot, warm};

/// Runs the guest, and returns the exit code. Returns an error only if the VM cannot start.
pub(crate) fn run(config: &Config) -> Result<ExitCode> {
    if config.program.isolate {
        isolation::prepare(config)?;
    }
    if config.program.quiet && !config.program.counters || config.qemu.is_some() {
        output::hold_back();
    }
    if let Some(path) = &config.payload.write_initrd {
        write_initrd(config, path).map(|()| ExitCode::SUCCESS)
    } else if warm::should_try_warm_start(config) {
        run_with_warm_start(config)
    } else {
        run_vm(config)
    }
}

fn run_with_warm_start(config: &Config) -> Result<ExitCode> {
    match warm::prepare(config, "") {
        Ok(Some((saved, guest))) => start(&guest, Some(saved)),
        Ok(None) => {
            // Default to the emulator, as a warm start would, so that the engine does not depend on
            // whether a snapshot is cached.
            let mut config = config.clone();
            if config.processor.engine == EngineArg::Auto {
                config.processor.engine = EngineArg::Dbt;
            }
            run_vm(&config)
        }
        // A signal has interrupted the boot. Print no error, because the caller re-raises the
        // signal.
        Err(_) if signals::has_arrived() => Ok(ExitCode::FAILURE),
        Err(error) => {
            // Print the buffered status lines if the warm boot has failed, because they name the
            // packages that it used.
            let program = &config.program;
            if program.warm && program.warm_into.is_none() && !error.is::<warm::TimedOut>() {
                output::let_out();
            }
            Err(error)
        }
    }
}

fn run_vm(config: &Config) -> Result<ExitCode> {
    let Some(path) = config
        .state
        .restore
        .as_ref()
        .or(config.state.replay.as_ref())
    else {
        return start(&Description::of_boot(config)?, None);
    };
    let (saved, guest) = snapshot::read(path, config.clone())?;
    start(&guest, Some(saved))
}

fn start(guest: &Description, saved: Option<StoredMachine<File>>) -> Result<ExitCode> {
    if let Some(notice) = guest.kernel.as_ref().and_then(ChosenKernel::notice) {
        warn(notice);
    }
    let session = prepare(guest, saved)?;
    Ok(match guest.state.replay {
        Some(_) => recording::play(session, &guest.state),
        None => session.run(guest),
    })
}

fn write_initrd(config: &Config, path: &Path) -> Result<()> {
    if config.storage.root.is_some() && config.program.run.is_some() {
        bail!(
            "--write-initrd takes --root or --run: with both, another VMM could not detect the command's exit"
        );
    }
    let kernel = ChosenKernel::obtain(config)?;
    if let Some(notice) = kernel.notice() {
        warn(notice);
    }
    let initrd = payload::initrd(&Initramfs::new(config, &kernel.files)?)?;
    let written = new_file::write(path, &initrd);
    written.with_context(|| path.display().to_string())
}
