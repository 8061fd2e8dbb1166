//! `--save` and `--restore`.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, bail};
use clap::Parser;
use linux_guests::new_file::NewFile;
use linux_guests::output::say;
use machine::Board;
use machine::devices::{GenerationId, SaveError, Section};
use machine::engines::Engine;
use machine::snapshot::{MachineStateError, SavedMachine, StoredMachine};

use crate::config::{Config, DiskConfig};
use crate::description::Description;
use crate::payload;
use crate::session::clock;
use crate::signals;

mod hardware;

/// When and where the VM is saved.
#[derive(Debug)]
pub(crate) struct SnapshotWriter {
    path: PathBuf,
    requested: Arc<AtomicBool>,
    options: Vec<String>,
}

impl SnapshotWriter {
    pub(crate) fn new(guest: &Description) -> Result<Option<Self>> {
        let Some(path) = guest.state.save.clone() else {
            return Ok(None);
        };
        let requested = signals::register_snapshot_signal().context("cannot wait for SIGUSR1")?;
        let options = guest.state.hardware_options.clone();
        Ok(Some(Self {
            path,
            requested,
            options,
        }))
    }

    /// Whether SIGUSR1 has arrived since the last call.
    pub(crate) fn is_requested(&self) -> bool {
        signals::take_flag(&self.requested)
    }

    /// Writes the snapshot, and replaces an older file atomically. `code` is the command's exit
    /// code, if it has ended: a restored guest does not report it again.
    pub(crate) fn save(
        &self,
        engine: &mut Engine,
        board: &mut Board,
        code: Option<u8>,
    ) -> Result<()> {
        let mut options = self.options.clone();
        options.extend(code.map(|code| format!("--reported-code={code}")));
        save_to(&self.path, &options, engine, board)
    }
}

/// Saves a VM to `path`.
pub(crate) fn save_to(
    path: &Path,
    options: &[String],
    engine: &mut Engine,
    board: &mut Board,
) -> Result<()> {
    let started = Instant::now();
    let written = replace_snapshot_file(engine, board, options, path);
    let bytes = written.with_context(|| format!("cannot write the snapshot {}", path.display()))?;
    say(format_args!(
        "\r\nsaved:   {}, {} MiB in {:.2} s",
        path.display(),
        bytes >> 20,
        started.elapsed().as_secs_f32()
    ));
    Ok(())
}

/// Writes the snapshot in place of the old file, and returns its size.
fn replace_snapshot_file(
    engine: &mut Engine,
    board: &mut Board,
    options: &[String],
    path: &Path,
) -> Result<u64> {
    let new = NewFile::create(path)?;
    write(engine, board, options, new.file())?;
    Ok(new.keep()?.metadata()?.len())
}

/// Saves a VM with its hardware `options` to an open file.
pub(crate) fn write(
    engine: &mut Engine,
    board: &mut Board,
    options: &[String],
    file: &File,
) -> Result<()> {
    let file = BufWriter::with_capacity(1 << 20, file);
    let mut file = engine.save_to(board, file, &Section::new(VERSION, &options))?;
    Ok(file.flush()?)
}

/// Like [`open`], for a path.
pub(crate) fn read(path: &Path, given: Config) -> Result<(StoredMachine<File>, Description)> {
    let named = || format!("cannot restore {}", path.display());
    open(File::open(path).with_context(named)?, given).with_context(named)
}

/// Opens a snapshot. Also describes the guest of `given` with the snapshot's hardware options.
pub(crate) fn open(file: File, given: Config) -> Result<(StoredMachine<File>, Description)> {
    let (saved, program) = SavedMachine::open(file)?;
    let options: Vec<String> = program.get(VERSION)?;
    hardware::reject_host_access_options(&options)?;
    let line = std::iter::once("run".to_owned()).chain(options.clone());
    let built = Config::try_parse_from(line).map_err(|error| {
        let text = error.to_string();
        let text = text.lines().next().unwrap_or_default();
        anyhow!("{}", text.trim_start_matches("error: "))
    })?;
    if let Some(conflict) = hardware::conflict(&given, &options) {
        bail!(conflict);
    }
    let guest = Description::of_snapshot(&hardware::merge(given, &built), &saved)?;
    Ok((saved, guest))
}

/// Loads the snapshot into the VM.
pub(crate) fn restore(
    engine: &mut Engine,
    board: &mut Board,
    saved: &StoredMachine<File>,
    guest: &Description,
) -> Result<()> {
    let is_warm = guest.state.is_warm();
    let restored = match &mut *engine {
        Engine::Dbt(engine) if is_warm && guest.devices.balloon.is_none() => {
            saved.put_on_demand(engine, board)
        }
        engine => engine.restore(board, saved),
    };
    restored.map_err(|error| {
        let what = match &error {
            MachineStateError::Board(SaveError::OtherDevices { .. }) => {
                "the snapshot needs its disks and shared directories again, in the same order"
            }
            _ => "the snapshot does not match this configuration",
        };
        anyhow::Error::from(error).context(what)
    })?;
    if let Some(engine) = saved.engine() {
        say(format_args!(
            "restored: a snapshot from the {engine} engine"
        ));
    }
    // Replays and deterministic runs must resume with the exact saved state.
    if guest.state.replay.is_some() || guest.processor.is_deterministic {
        return Ok(());
    }
    if is_warm {
        // Only set the RTC here. A warm guest receives its RNG seed and the time along with its
        // command.
        board.set_time_of_day(clock::rtc_time());
    } else {
        warn_if_large_images_changed(saved, &guest.devices.disks);
        reseed_and_advance_clock(engine, board, saved, guest)?;
    }
    Ok(())
}

/// Renews the generation ID and advances the clock, because a snapshot may be restored many times,
/// and long after it was taken.
fn reseed_and_advance_clock(
    engine: &mut Engine,
    board: &mut Board,
    saved: &StoredMachine<File>,
    guest: &Description,
) -> Result<()> {
    let id = payload::random()?;
    board.with_device(|generation: &mut GenerationId| generation.renew(id));
    let since = saved
        .saved_at()
        .and_then(|then| SystemTime::now().duration_since(then).ok());
    // Do not advance the clock when recording, because a recorded run takes its time from the log.
    if let (Some(since), None) = (since, &guest.state.record) {
        engine.advance_clock(since);
        if guest.state.debugger.is_none() {
            run_until_idle(engine, board);
        }
    }
    Ok(())
}

/// Runs the guest briefly, until it is idle and its clock has caught up. This lets the kernel
/// finish reseeding its RNG in the background before any input arrives. If the guest stops
/// meanwhile, the stop is reported when the engine is next run.
pub(crate) fn run_until_idle(engine: &mut Engine, board: &mut Board) {
    let Engine::Dbt(engine) = engine else {
        return;
    };
    let mut idle_slices = 0;
    for _ in 0..SETTLE_SLICES_MAX {
        let before = engine.ticks();
        engine.run(board, SLICE);
        // Count the guest as idle only if it ran few instructions and its clock has caught up with
        // the host's.
        let is_idle =
            engine.ticks() - before < IDLE_INSTRUCTIONS && engine.late(board) < CLOCK_LAG_MAX;
        idle_slices = if is_idle { idle_slices + 1 } else { 0 };
        if idle_slices > 2 {
            return;
        }
    }
}

/// Warns about each large disk image that has changed since the snapshot, because a restore
/// compares only samples. `cp -p` and `mv` keep the modification time, but not the ctime.
fn warn_if_large_images_changed(saved: &StoredMachine<File>, disks: &[DiskConfig]) {
    let Some(saved_at) = saved.saved_at() else {
        return;
    };
    for disk in disks {
        let Ok(file) = disk.file.metadata() else {
            continue;
        };
        let seconds = u64::try_from(file.ctime()).unwrap_or(0);
        let nanoseconds = u32::try_from(file.ctime_nsec()).unwrap_or(0);
        let changed_at = SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds);
        if changed_at > saved_at && file.len() > FULLY_COMPARED_MAX {
            say(format_args!(
                "warning: {} was copied, moved or written after the snapshot was taken, and only \
                 samples of it were compared: make sure that it has the same contents",
                disk.file.display()
            ));
        }
    }
}

const VERSION: u16 = 1;
const SLICE: Duration = Duration::from_millis(4);
/// The maximum number of time slices to wait for a restored guest to become idle.
const SETTLE_SLICES_MAX: u32 = 125;
/// An upper bound for the instructions per time slice of an idle guest.
const IDLE_INSTRUCTIONS: u64 = 80_000;
const CLOCK_LAG_MAX: Duration = Duration::from_millis(100);
/// The size of the largest disk image that the `machine` crate compares in full on a restore.
const FULLY_COMPARED_MAX: u64 = 16 << 20;
