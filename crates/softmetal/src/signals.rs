//! Termination signals. The main loop gets time to end the command and close its files; then the
//! terminal is restored, and the signal's default action ends the process.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossterm::terminal;
use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;
use signal_hook::low_level;

/// Held while the terminal mode is changed, so that a signal cannot end the program and leave the
/// terminal in raw mode.
static TERMINAL_LOCK: Mutex<()> = Mutex::new(());
/// The received signal, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);
/// Whether a second termination signal has arrived.
static IS_REPEATED: AtomicBool = AtomicBool::new(false);
/// Extra seconds to wait for cleanup, in addition to [`CLEANUP_TIMEOUT`].
static EXTENSION: AtomicU64 = AtomicU64::new(0);
/// Whether a loop polls for signals, and will shut down cleanly.
static IS_POLLED: AtomicBool = AtomicBool::new(false);
/// Whether SIGUSR1 requests a snapshot.
static IS_USR1_RESERVED: AtomicBool = AtomicBool::new(false);

/// Makes SIGUSR1 request a snapshot instead of ending the run. Returns the flag that the signal
/// sets.
pub(crate) fn register_snapshot_signal() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGUSR1, Arc::clone(&flag))?;
    IS_USR1_RESERVED.store(true, Ordering::Relaxed);
    Ok(flag)
}

/// Clears `flag`, and returns its previous value.
pub(crate) fn take_flag(flag: &AtomicBool) -> bool {
    flag.swap(false, Ordering::Relaxed)
}

/// Returns a received termination signal. The caller then has [`CLEANUP_TIMEOUT`] from its arrival
/// to clean up and call [`reraise`].
pub(crate) fn pending() -> Option<i32> {
    IS_POLLED.store(true, Ordering::Relaxed);
    start_signal_thread();
    let signal = RECEIVED.load(Ordering::Relaxed);
    (signal != 0).then_some(signal)
}

/// Like [`pending`], without starting to watch for signals.
pub(crate) fn has_arrived() -> bool {
    RECEIVED.load(Ordering::Relaxed) != 0
}

/// Whether a second request to stop has arrived.
pub(crate) fn has_second_signal() -> bool {
    IS_REPEATED.load(Ordering::Relaxed)
}

/// Extends the time allowed between a signal and [`reraise`]. With an extension, a second signal no
/// longer ends the process immediately.
pub(crate) fn extend_deadline(time: Duration) {
    EXTENSION.store(time.as_secs(), Ordering::Relaxed);
}

/// Makes termination signals end the process immediately, until the next call of [`pending`].
pub(crate) fn stop_polling() {
    IS_POLLED.store(false, Ordering::Relaxed);
}

/// Terminates by the received signal, if any, so that the parent process sees it.
pub(crate) fn reraise() {
    match RECEIVED.load(Ordering::Relaxed) {
        0 => {}
        signal => terminate_by(signal),
    }
}

/// Tries to put the terminal into raw mode. A fatal signal restores it.
pub(crate) fn enter_raw_mode() -> bool {
    start_signal_thread();
    let _changing = TERMINAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    terminal::enable_raw_mode().is_ok()
}

/// Starts the thread that handles signals. Only the first call has an effect.
fn start_signal_thread() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let ignored = ignored_signal_mask();
        let watched = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM];
        // Signals that were ignored at start, as under `nohup`, stay ignored.
        let watched = watched
            .iter()
            .filter(|&&signal| ignored & 1 << (signal - 1) == 0);
        let Ok(mut signals) = Signals::new(watched) else {
            return;
        };
        thread::spawn(move || {
            let mut previous: Option<Instant> = None;
            for signal in signals.forever() {
                if signal == SIGUSR1 && IS_USR1_RESERVED.load(Ordering::Relaxed) {
                    continue;
                }
                if previous.is_none_or(|previous| previous.elapsed() > DUPLICATE_INTERVAL) {
                    previous = Some(Instant::now());
                    handle_signal(signal);
                }
            }
        });
    });
}

fn handle_signal(signal: i32) {
    let is_first = RECEIVED.swap(signal, Ordering::Relaxed) == 0;
    let extension = Duration::from_secs(EXTENSION.load(Ordering::Relaxed));
    let is_fatal = match extension.is_zero() {
        true => !is_first || !matches!(signal, SIGHUP | SIGINT | SIGTERM),
        false => !is_first && IS_REPEATED.swap(true, Ordering::Relaxed),
    };
    if is_fatal || !IS_POLLED.load(Ordering::Relaxed) {
        terminate_by(signal);
    }
    thread::spawn(move || {
        thread::sleep(CLEANUP_TIMEOUT.saturating_add(extension));
        terminate_by(signal);
    });
}

fn terminate_by(signal: i32) {
    let _changing = TERMINAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let _ = terminal::disable_raw_mode();
    let _ = low_level::emulate_default_handler(signal);
}

/// The mask of ignored signals, with signal 1 in bit 0 (proc(5), `SigIgn`).
fn ignored_signal_mask() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or(0)
}

/// Signals within this interval count as one, because `timeout(1)` signals its child and then the
/// whole process group.
const DUPLICATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the program may take to close its files after a signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(8);
