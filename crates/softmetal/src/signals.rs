//! Termination signals. The main loop gets time to close its files; then the terminal is restored,
//! and the signal's default action ends the process.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use crossterm::terminal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use signal_hook::low_level;

/// Held while the terminal changes its mode, so that no signal ends the program while it is raw.
static TERMINAL_LOCK: Mutex<()> = Mutex::new(());
/// The received signal, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);
/// Whether a loop polls for signals, and will shut down cleanly.
static IS_POLLED: AtomicBool = AtomicBool::new(false);

/// Returns a flag that SIGUSR1 sets.
pub(crate) fn on_request() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGUSR1, Arc::clone(&flag))?;
    Ok(flag)
}

/// Reads and clears the flag.
pub(crate) fn take(flag: &AtomicBool) -> bool {
    flag.swap(false, Ordering::Relaxed)
}

/// Returns a received termination signal. The caller then has [`GRACE_PERIOD`] from its arrival to
/// clean up and call [`reraise`].
pub(crate) fn pending() -> Option<i32> {
    IS_POLLED.store(true, Ordering::Relaxed);
    watch();
    let signal = RECEIVED.load(Ordering::Relaxed);
    (signal != 0).then_some(signal)
}

/// Makes signals fatal immediately, until the next call of [`pending`].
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
    watch();
    let _changing = TERMINAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    terminal::enable_raw_mode().is_ok()
}

/// Starts the signal thread, once.
fn watch() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let ignored = ignored();
        let watched = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
        // Signals that were ignored at start, as under `nohup`, stay ignored.
        let watched = watched
            .iter()
            .filter(|&&signal| ignored & 1 << (signal - 1) == 0);
        let Ok(mut signals) = Signals::new(watched) else {
            return;
        };
        thread::spawn(move || signals.forever().for_each(handle));
    });
}

/// A second signal, or SIGQUIT, is fatal immediately.
fn handle(signal: i32) {
    let is_first = RECEIVED.swap(signal, Ordering::Relaxed) == 0;
    if !is_first || signal == SIGQUIT || !IS_POLLED.load(Ordering::Relaxed) {
        terminate_by(signal);
    }
    thread::spawn(move || {
        thread::sleep(GRACE_PERIOD);
        terminate_by(signal);
    });
}

fn terminate_by(signal: i32) {
    let _changing = TERMINAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let _ = terminal::disable_raw_mode();
    let _ = low_level::emulate_default_handler(signal);
}

/// The mask of ignored signals, with signal 1 in bit 0 (proc(5), `SigIgn`).
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or(0)
}

/// The time for a clean shutdown. It is shorter than supervisors usually wait before SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(8);
