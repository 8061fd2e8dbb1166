//! `--warm`: runs commands from a cached snapshot of a booted VM.

mod reseed;

use std::fmt;
use std::fs::{self, File, Metadata};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::READY;
use linux_guests::output::{self, say};
use linux_guests::{cache, debian};
use machine::{Engine, Stop};
use sha2::{Digest, Sha256};

use crate::config::{Config, MachineArg, StreamsArg};
use crate::session::STEP;
use crate::{payload, signals, snapshot, subprocess};

/// `--timeout` has ended the boot that creates the snapshot.
#[derive(Debug)]
pub(crate) struct TimedOut {
    seconds: u64,
    pub(crate) code: u8,
}

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "timed out after {} s while creating the snapshot: raise --timeout for the first run",
            self.seconds
        )
    }
}

impl std::error::Error for TimedOut {}

/// Returns a configuration that restores a booted VM and sends it `preamble` and the command.
/// Creates the snapshot on first use; each kernel, executable and hardware has its own.
pub(crate) fn prepare(config: &Config, preamble: &str) -> Result<Config> {
    if config.program.run.is_none() {
        bail!("--warm needs commands: --run COMMANDS, or -- PROGRAM");
    }
    let mut waiting = config.clone();
    // This mode has all ports, so the snapshot suits any command.
    waiting.program.streams = Some(StreamsArg::Input);
    waiting.program.run = None;
    waiting.program.awaits_commands = true;
    waiting.state.save = Some(PathBuf::new());
    if let Some(dir) = &config.program.warm_into {
        subprocess::end_with_parent()?;
        // The parent process has named the packages.
        output::hold_back();
        let name = snapshot_name(&waiting, &payload::files(&waiting)?)?;
        waiting.state.save = Some(dir.join(name));
        create_snapshot(&waiting)?;
        std::process::exit(0);
    }
    let files = payload::files(&waiting)?;
    let mut start = payload::with_initramfs(config, &files, |disk| disk.start())?;
    if config.program.quiet && config.program.streams == Some(StreamsArg::Terminal) {
        // The console stays hidden until this line, which the guest printed before the snapshot.
        start.insert_str(0, &format!("echo '{READY}'\n"));
    }
    let has_vmgenid = config.processor.machine == MachineArg::M1 && files.has_module("vmgenid");
    if !has_vmgenid && !config.processor.icount {
        start.insert_str(0, &reseed::script()?);
    }
    let dir = cache::directory()?.join("warm");
    fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    let path = dir.join(snapshot_name(&waiting, &files)?);
    match File::options().append(true).open(&path) {
        // The cache evicts the least recently used snapshots.
        Ok(file) => file.set_modified(SystemTime::now()).unwrap_or_default(),
        Err(_) => {
            create_in_subprocess(config, &path)?;
            cache::keep_newest(&dir, SNAPSHOTS_MAX);
        }
    }
    machine::x86_dbt::vmm::warm_up(HEAP);
    log::debug!("restoring {}", path.display());
    let mut restored = config.clone();
    restored.state.restore = Some(path);
    restored.program.start = Some([preamble, &start].concat().into_bytes());
    Ok(restored)
}

/// The subprocess is confined to an empty directory, so that it cannot change other snapshots.
fn create_in_subprocess(config: &Config, path: &Path) -> Result<()> {
    say("warm:    creating a snapshot; later runs restore it");
    let dir = tempfile::TempDir::with_prefix_in("warm-", cache::directory()?);
    let dir = dir.context("cannot create a directory in the cache")?;
    let option = ("--warm-into", dir.path());
    let status = subprocess::run(option, &config.raw_options, &config.program.command)?;
    if let (Some(TIMED_OUT), Some(seconds)) = (status.code(), config.program.timeout) {
        let code = config.program.timeout_code;
        return Err(TimedOut { seconds, code }.into());
    }
    let new = dir.path().join(path.file_name().unwrap_or_default());
    if !status.success() || !new.symlink_metadata().is_ok_and(|file| file.is_file()) {
        bail!("the boot has created no snapshot ({status})");
    }
    fs::rename(new, path).with_context(|| path.display().to_string())
}

/// Boots a VM until it waits for commands, and saves it.
fn create_snapshot(config: &Config) -> Result<()> {
    let started = Instant::now();
    let limit = config.program.timeout.map(Duration::from_secs);
    let mut session = crate::assembly::prepare(config, None)?;
    while !session.status.wants_input() {
        let stop = match &mut session.engine {
            // The snapshot is then the same on each host.
            Engine::Dbt(engine) if config.processor.icount => {
                let stop = engine.run_for(&mut session.board, STEP);
                stop.unwrap_or(Stop::TimeLimit)
            }
            engine => engine.run(&mut session.board, SLICE)?,
        };
        session.console.write_pending();
        if stop != Stop::TimeLimit {
            let output = session.console.last_lines();
            bail!("the guest ended before it was ready for commands:\n{output}");
        }
        if signals::pending().is_some() {
            bail!("ended by a signal");
        }
        if limit.is_some_and(|limit| started.elapsed() > limit) {
            drop(session);
            std::process::exit(TIMED_OUT);
        }
    }
    if !config.processor.icount {
        snapshot::settle(&mut session.engine, &mut session.board);
    }
    let snapshot = session
        .snapshot
        .context("the warm VM has no snapshot path")?;
    snapshot.save(&mut session.engine, &mut session.board, None)
}

/// The snapshot's file name: a hash of everything that the VM depends on.
fn snapshot_name(config: &Config, files: &debian::Files) -> Result<String> {
    let program = std::env::current_exe()?;
    let initramfs = payload::with_initramfs(config, files, |disk| disk.identity())?;
    let initramfs = initramfs.context("cannot build the initramfs")?;
    let mut sum = Sha256::new();
    for file in [&program, &files.kernel] {
        let metadata = file.metadata();
        let metadata = metadata.with_context(|| file.display().to_string())?;
        sum.update(format!(
            "{} {}\n",
            file.display(),
            size_and_mtime(&metadata)
        ));
    }
    for option in config.hardware_options() {
        sum.update(option + "\n");
    }
    sum.update(payload::command_line(config, Some(files)) + "\n");
    sum.update(initramfs);
    // A counting guest sees other inode numbers.
    sum.update([u8::from(config.count.count)]);
    // A guest with 9p has cached parts of the host's root.
    sum.update([u8::from(config.program.isolate)]);
    // The 9p server saves its cache mode.
    sum.update([u8::from(crate::shares::use_uncached_9p(config))]);
    // Native execution changes the kernel's arguments.
    sum.update([u8::from(config.processor.direct.is_some())]);
    for package in payload::packages(&config.payload)? {
        sum.update(format!("{}\n", package.display()));
    }
    let sum = sum.finalize();
    let digits = sum.iter().take(12).map(|byte| format!("{byte:02x}"));
    Ok(digits.collect::<String>() + ".vm")
}

fn size_and_mtime(metadata: &Metadata) -> String {
    let changed = metadata.modified().unwrap_or(UNIX_EPOCH);
    let changed = changed.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{} {}", metadata.len(), changed.as_nanos())
}

/// The subprocess's exit code after a timeout. `--timeout-code` may equal that of another failure.
const TIMED_OUT: i32 = 124;
/// The approximate heap size for the decoded code of a short command.
const HEAP: usize = 16 << 20;
const SLICE: Duration = Duration::from_millis(10);
/// The most cached snapshots, of about 70 MiB each.
const SNAPSHOTS_MAX: usize = 6;
