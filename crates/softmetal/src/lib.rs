//! Boots an unmodified Linux, Debian's by default, to a shell on the terminal.
#![forbid(unsafe_code)]

mod args;
mod assembly;
mod console;
mod count;
mod devices;
mod direct;
mod disks;
mod docker;
mod embedded;
mod engines;
mod gdb;
mod kernels;
mod keyboard;
mod media;
mod os_text;
mod payload;
mod qemu;
mod races;
mod recording;
mod report;
mod saving;
mod screen;
mod session;
mod signals;
mod sound;
#[path = "../../stdout.rs"]
mod stdout;
mod streams;
mod volumes;
mod warm;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use linux_guests::output::{self, complain};
use linux_guests::{Net, limits, new_file};

use args::Args;
use assembly::prepare;

fn main() -> ExitCode {
    if docker::is_called() && !qemu::is_called() {
        return docker::main().unwrap_or_else(|error| refuse(&error));
    }
    let mut args = match qemu::is_called() {
        true => match qemu::arguments() {
            Ok(args) => args,
            Err(code) => return code,
        },
        false => args::with_check_race(std::env::args_os())
            .map_or_else(stdout::arguments::<Args>, clap::Parser::parse_from),
    };
    if args.payload.kernel.len() > 1 {
        return kernels::run_on_each(&args.payload.kernel);
    }
    if let Err(error) = args.choose_setup(std::env::args_os()) {
        return refuse(&error);
    }
    if args.count.count {
        let code = count::run(args);
        signals::end();
        return code;
    }
    if let Err(error) = direct::settle(&mut args) {
        return refuse(&error);
    }
    warn_of_memory(&args);
    if args.search.races.is_some() {
        let code = races::run(args);
        signals::end();
        return code;
    }
    if let Err(error) = args.take_command() {
        return refuse(&error);
    }
    if args.network.leads_outside() {
        args.network.net.get_or_insert(Net::Virtio);
    }
    if args.program.quiet && !args.program.counters || args.front.is_some() {
        output::hold_back();
    }
    if let Some(path) = &args.payload.write_initrd {
        return match write_initrd(&args, path) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => refuse(&error),
        };
    }
    let is_front = args.front.is_some();
    args.program.streams = args.program.run.as_ref().map(|_| streams::choose(&args));
    if args.program.warm
        && let Err(error) = warm::take(&mut args)
    {
        output::let_out();
        return refuse(&error);
    }
    let restored = match args.state.restore.as_ref().or(args.state.replay.as_ref()) {
        None => Ok((None, args)),
        Some(path) => saving::read(path, args.clone()).map(|(saved, args)| (Some(saved), args)),
    };
    let prepared = restored.and_then(|(saved, args)| Ok((prepare(&args, saved)?, args)));
    let code = match prepared {
        Ok((session, args)) if args.state.replay.is_some() => recording::play(session, &args.state),
        Ok((session, args)) => session.run(&args),
        Err(error) if is_front => qemu::refuse(&error),
        Err(error) => refuse(&error),
    };
    // QEMU ends well when it is told to end.
    if !is_front {
        signals::end();
    }
    code
}

/// The host kills a container's process without a word when it exceeds the limit.
fn warn_of_memory(args: &Args) {
    let (wanted, limit) = (args.processor.memory, limits::memory());
    if let Some(limit) = limit
        .map(|bytes| bytes >> 20)
        .filter(|limit| wanted >= *limit)
    {
        complain(format_args!(
            "boot: this container may use {limit} MiB (memory.max), and is killed if the guest uses its {wanted} MiB: lower --memory"
        ));
    }
}

fn refuse(error: &anyhow::Error) -> ExitCode {
    let mut text = format!("{error:#}");
    // This is how the host refuses a thread or a process.
    let cause = error.root_cause().downcast_ref::<std::io::Error>();
    if cause.and_then(std::io::Error::raw_os_error) == Some(libc::EAGAIN)
        && let Some(limit) = limits::processes()
    {
        text = format!("{text}: {limit}");
    }
    complain(format_args!("boot: {text}"));
    ExitCode::from(BAD_INPUT)
}

/// What cannot be started at all: the user's input, or the host's.
const BAD_INPUT: u8 = 2;

fn write_initrd(args: &Args, path: &Path) -> anyhow::Result<()> {
    if args.storage.root.is_some() && args.program.run.is_some() {
        bail!(
            "--write-initrd takes --root or --run: elsewhere nobody would hear of the commands' end"
        );
    }
    let initrd = payload::initrd(args, &payload::files(args)?)?;
    let written = new_file::write(path, &initrd);
    written.with_context(|| path.display().to_string())
}
