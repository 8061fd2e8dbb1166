//! `softmetal run`: boots, restores or replays one VM.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use linux_guests::{new_file, output};

use crate::args::Args;
use crate::assembly::prepare;
use crate::{payload, recording, saving, warm};

/// Returns an error only if the VM cannot start.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.program.quiet && !args.program.counters || args.front.is_some() {
        output::hold_back();
    }
    if let Some(path) = &args.payload.write_initrd {
        write_initrd(args, path).map(|()| ExitCode::SUCCESS)
    } else if args.program.warm {
        run_vm(&warm::take(args, "").inspect_err(|_| output::let_out())?)
    } else {
        run_vm(args)
    }
}

fn run_vm(args: &Args) -> Result<ExitCode> {
    let Some(path) = args.state.restore.as_ref().or(args.state.replay.as_ref()) else {
        return Ok(prepare(args, None)?.run(args));
    };
    let (snapshot, args) = saving::read(path, args.clone())?;
    let session = prepare(&args, Some(snapshot))?;
    Ok(match args.state.replay {
        Some(_) => recording::play(session, &args.state),
        None => session.run(&args),
    })
}

fn write_initrd(args: &Args, path: &Path) -> Result<()> {
    if args.storage.root.is_some() && args.program.run.is_some() {
        bail!(
            "--write-initrd takes --root or --run: elsewhere nobody would hear of the commands' end"
        );
    }
    let initrd = payload::initrd(args, &payload::files(args)?)?;
    let written = new_file::write(path, &initrd);
    written.with_context(|| path.display().to_string())
}
