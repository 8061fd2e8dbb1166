//! The machine as a file: `--save` and `--restore`.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use clap::Parser;
use linux_guests::new_file::NewFile;
use linux_guests::output::say;
use machine::{
    Board, Engine, GenerationId, MachineStateError, SaveError, SavedMachine, Section, StoredMachine,
};

use crate::args::{Args, StateArgs, StorageArgs};
use crate::payload;
use crate::signals;

mod shape;

/// When and where the machine is saved.
#[derive(Debug)]
pub(crate) struct Saving {
    path: PathBuf,
    asked: Arc<AtomicBool>,
    options: Vec<String>,
}

impl Saving {
    pub(crate) fn new(args: &Args) -> Result<Option<Self>> {
        let Some(path) = args.state.save.clone() else {
            return Ok(None);
        };
        let asked = signals::on_request().context("cannot wait for SIGUSR1")?;
        let options = args.shape();
        Ok(Some(Self {
            path,
            asked,
            options,
        }))
    }

    /// Whether somebody asks for it from outside.
    pub(crate) fn is_asked(&self) -> bool {
        signals::take(&self.asked)
    }

    /// Saves to a new file, and puts that in place of an old one when it is whole.
    pub(crate) fn save(&self, engine: &mut Engine, board: &mut Board) -> Result<()> {
        save_to(&self.path, &self.options, engine, board)
    }
}

/// Saves a machine to `path`.
pub(crate) fn save_to(
    path: &Path,
    options: &[String],
    engine: &mut Engine,
    board: &mut Board,
) -> Result<()> {
    let began = Instant::now();
    let written = write(engine, board, options, path);
    let bytes =
        written.with_context(|| format!("cannot save the machine to {}", path.display()))?;
    say(format_args!(
        "\r\nsaved:   {}, {} MiB in {:.2} s",
        path.display(),
        bytes >> 20,
        began.elapsed().as_secs_f32()
    ));
    Ok(())
}

/// Answers how long the file is.
fn write(engine: &mut Engine, board: &mut Board, options: &[String], path: &Path) -> Result<u64> {
    let new = NewFile::create(path)?;
    let file = BufWriter::with_capacity(1 << 20, new.file());
    let mut file = engine.save_to(board, file, &Section::new(VERSION, &options))?;
    file.flush()?;
    drop(file);
    Ok(new.keep()?.metadata()?.len())
}

/// Reads a saved machine. `given` is the command line; what it answers has the options that the
/// machine was built with as well.
pub(crate) fn read(path: &Path, given: Args) -> Result<(StoredMachine<File>, Args)> {
    let named = || format!("cannot restore {}", path.display());
    let file = File::open(path).with_context(named)?;
    let (saved, program) = SavedMachine::open(file).with_context(named)?;
    let options: Vec<String> = program.get(VERSION).with_context(named)?;
    shape::check(&options).with_context(named)?;
    let line = std::iter::once("boot".to_owned()).chain(options.clone());
    let built = Args::try_parse_from(line).map_err(|error| {
        let text = error.to_string();
        let text = text.lines().next().unwrap_or_default();
        anyhow!("{}: {}", named(), text.trim_start_matches("error: "))
    })?;
    if let Some(conflict) = shape::conflict(&given, &options) {
        bail!("{}: {conflict}", named());
    }
    Ok((saved, shape::merge(given, &built)))
}

/// Makes the machine the saved one.
pub(crate) fn restore(
    engine: &mut Engine,
    board: &mut Board,
    saved: &StoredMachine<File>,
    args: &Args,
) -> Result<()> {
    engine.restore(board, saved).map_err(|error| {
        let what = match &error {
            MachineStateError::Board(SaveError::OtherDevices { .. }) => {
                "the saved machine wants its disks and shared folders again, in the same order"
            }
            _ => "the saved machine does not fit what it is given",
        };
        anyhow::Error::from(error).context(what)
    })?;
    if let Some(engine) = saved.engine() {
        say(format_args!("goes on: what the {engine} engine saved"));
    }
    // What is had again is as it was.
    if args.state.replay.is_none() && !args.processor.icount {
        warn_of_images(saved, &args.storage);
        begin_anew(engine, board, saved, &args.state)?;
    }
    Ok(())
}

/// The machine may go on in many places, and long after it was saved: each has random numbers of
/// its own, and the host's time.
fn begin_anew(
    engine: &mut Engine,
    board: &mut Board,
    saved: &StoredMachine<File>,
    state: &StateArgs,
) -> Result<()> {
    let id = payload::random()?;
    board.with_device(|generation: &mut GenerationId| generation.renew(id));
    let since = saved
        .saved_at()
        .and_then(|then| SystemTime::now().duration_since(then).ok());
    // A run that is written down has its time from its log.
    if let (Some(since), None) = (since, &state.record) {
        engine.advance_clock(since);
        if state.gdb.is_none() {
            settle(engine, board);
        }
    }
    Ok(())
}

/// Lets the guest go on until its clock is right and it rests, but not for long: kernels take their
/// new random numbers in the background, and that should be done before anybody types. How it ends,
/// if it does, the next run says again.
pub(crate) fn settle(engine: &mut Engine, board: &mut Board) {
    let Engine::Dbt(engine) = engine else {
        return;
    };
    let mut rested = 0;
    for _ in 0..SETTLING {
        let before = engine.ticks();
        engine.run(board, SLICE);
        // The time that a sleeping guest is late passes while it sleeps.
        let rests = engine.ticks() - before < AT_REST && engine.late(board) < LATE;
        rested = if rests { rested + 1 } else { 0 };
        if rested > 2 {
            return;
        }
    }
}

/// Contents that differ are refused, but only samples of a long image are compared.
fn warn_of_images(saved: &StoredMachine<File>, storage: &StorageArgs) {
    let Some(saved_at) = saved.saved_at() else {
        return;
    };
    for disk in &storage.disk {
        let Ok(file) = disk.file.metadata() else {
            continue;
        };
        let is_newer = file.modified().is_ok_and(|modified| modified > saved_at);
        if is_newer && file.len() > COMPARED_WHOLE {
            say(format_args!(
                "warning: {} was copied or written after the machine was saved; the parts of it that were compared are the same",
                disk.file.display()
            ));
        }
    }
}

const VERSION: u16 = 1;
const SLICE: Duration = Duration::from_millis(4);
/// Slices that a restored guest may take to come to rest.
const SETTLING: u32 = 125;
/// Instructions in a slice of a guest that has nothing to do but its ticks.
const AT_REST: u64 = 80_000;
const LATE: Duration = Duration::from_millis(100);
/// Bytes of an image that `machine` compares from end to end.
const COMPARED_WHOLE: u64 = 16 << 20;
