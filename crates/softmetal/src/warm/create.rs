//! Boots a VM until it waits for its command, and saves a snapshot. This runs in a subprocess,
//! because a process cannot leave its sandbox. The subprocess can write only the one cache file
//! that it has opened.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use anyhow::{Result, bail, ensure};
use linux_guests::initramfs::Addressing;
use linux_guests::output::{self, say};
use machine::Stop;
use machine::engines::Engine;
use rustix::process::{Resource, getrlimit};
use tempfile::NamedTempFile;

use super::key;
use crate::config::Config;
use crate::description::{Boot, Description};
use crate::private_cache::{PrivateCache, UNPUBLISHED};
use crate::session::STEP;
use crate::{assembly, shares, signals, snapshot, subprocess};

/// Exit codes of the subprocess. A timeout has its own fixed code, because the value of
/// `--timeout-code` may equal the code of another failure.
const TIMED_OUT: i32 = 124;
const CANNOT_WRITE: i32 = 74;
/// What the guest prints when it has a lease.
const HAS_ADDRESS: &str = "softmetal: eth0 has ";
const SLICE: Duration = Duration::from_millis(10);
/// The disk space that must be free before a snapshot is created, so that room remains for the
/// command's own files.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// How long to wait for another run's boot. That run may be stopped, or hang.
const WAIT_SECONDS_MAX: u64 = 15;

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

#[derive(Debug)]
pub(super) struct BootFailed(ExitStatus);

impl fmt::Display for BootFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the boot has created no snapshot ({})", self.0)
    }
}

impl std::error::Error for BootFailed {}

/// Fails early if there is no space for the snapshot, so that no boot is wasted.
pub(super) fn check_space(dir: &Path) -> io::Result<()> {
    let space = rustix::fs::statvfs(dir)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
        return Err(io::ErrorKind::StorageFull.into());
    }
    match getrlimit(Resource::Fsize).current {
        Some(..FREE_BYTES_MIN) => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(()),
    }
}

/// A lock that lets parallel runs share one boot. It is only an optimization, because snapshots are
/// published atomically.
pub(super) struct BootLock {
    path: PathBuf,
    _file: File,
}

impl Drop for BootLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

pub(super) fn acquire_boot_lock(
    cache: &PrivateCache,
    name: &str,
    config: &Config,
) -> io::Result<BootLock> {
    let path = cache.dir().join(format!("{UNPUBLISHED}{name}.lock"));
    let (file, started) = (File::create(&path)?, Instant::now());
    let limit = WAIT_SECONDS_MAX.min(config.program.timeout.unwrap_or(u64::MAX));
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock))
        && !cache.dir().join(name).exists()
        && started.elapsed().as_secs() < limit
    {
        thread::sleep(SLICE);
    }
    Ok(BootLock { path, _file: file })
}

/// Writes the snapshot with the key `name` to `file`.
pub(super) fn create_in_subprocess(
    config: &Config,
    file: &NamedTempFile,
    name: &str,
    shows_errors: bool,
) -> Result<()> {
    say("warm:    creating a snapshot; later runs restore it");
    // The subprocess would do this too, but its warnings may be hidden.
    shares::finish_write_backs(config);
    fs::write(file, name)?;
    let option = ("--warm-into", file.path());
    let mut command = subprocess::command(option, &config.raw_options, &config.program.command);
    if !shows_errors {
        command.stderr(Stdio::null());
    }
    let status = subprocess::wait(command)?;
    match (status.code(), config.program.timeout) {
        (Some(0), _) => Ok(()),
        (Some(CANNOT_WRITE), _) => bail!("cannot write {}", file.path().display()),
        (Some(TIMED_OUT), Some(seconds)) => {
            let code = config.program.timeout_code;
            Err(TimedOut { seconds, code }.into())
        }
        _ => Err(BootFailed(status).into()),
    }
}

fn uses_dhcp(guest: &Description) -> bool {
    let Some(Boot::Linux(linux)) = &guest.boot else {
        return false;
    };
    linux.initramfs.addressing == Addressing::Dhcp && !linux.initramfs.network_modules.is_empty()
}

/// Creates the snapshot in the subprocess that [`create_in_subprocess`] started.
pub(super) fn serve(config: &Config, path: &Path) -> Result<()> {
    subprocess::end_with_parent()?;
    // Suppress status messages, because the parent process has already printed the package names.
    output::hold_back();
    let guest = &Description::of_boot(config)?;
    ensure!(
        fs::read(path)? == key::snapshot_cache_key(guest)?.as_bytes(),
        "the kernel or this program has just changed: try again"
    );
    // Open the file without truncating it, because ext4 flushes a truncated file on close.
    let file = File::options().write(true).open(path)?;
    let started = Instant::now();
    let limit = guest.control.timeout.map(Duration::from_secs);
    let mut session = assembly::prepare(guest, None)?;
    if guest.control.is_quiet {
        session.console.mark_command_exited();
    }
    session.console.watch_for(HAS_ADDRESS);
    while !session.status.wants_input() {
        let stop = match &mut session.engine {
            // Run a fixed number of instructions, so that the snapshot is identical on every host.
            Engine::Dbt(engine) if guest.processor.is_deterministic => {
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
    // Each later run would lack the network too.
    if uses_dhcp(guest) && !session.console.has_printed(HAS_ADDRESS) {
        bail!("the guest got no address from DHCP: try again");
    }
    // Without a supervisor, a restored run cannot learn of an oops during the boot.
    if !guest.control.is_supervised
        && let Some(failure) = session.kernel_log.finish().pop()
    {
        bail!("the guest has booted, but {failure}");
    }
    if !guest.processor.is_deterministic {
        // Let the kernel finish its deferred boot work before the snapshot, so that restored runs
        // do not repeat it.
        session.engine.advance_clock(Duration::from_secs(2));
        snapshot::run_until_idle(&mut session.engine, &mut session.board);
    }
    let options = &guest.state.hardware_options;
    let written = snapshot::write(&mut session.engine, &mut session.board, options, &file);
    session.close();
    match written {
        Err(error) if error.chain().any(|cause| cause.is::<io::Error>()) => {
            std::process::exit(CANNOT_WRITE)
        }
        written => written,
    }
}
