//! Signals that end the program: it closes what it has open and gives back the terminal first, and
//! ends as it would have.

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
/// The signal that has come; 0 is none.
static RECEIVED: AtomicI32 = AtomicI32::new(0);
/// Somebody looks for it, and ends the program properly.
static IS_POLLED: AtomicBool = AtomicBool::new(false);

/// Raised by SIGUSR1.
pub(crate) fn on_request() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGUSR1, Arc::clone(&flag))?;
    Ok(flag)
}

/// Whether it was raised since the last call.
pub(crate) fn take(flag: &AtomicBool) -> bool {
    flag.swap(false, Ordering::Relaxed)
}

/// The signal that asks the program to end, if one has come. Whoever calls this has a few seconds
/// for it, from the signal on, and then calls [`reraise`].
pub(crate) fn pending() -> Option<i32> {
    IS_POLLED.store(true, Ordering::Relaxed);
    watch();
    let signal = RECEIVED.load(Ordering::Relaxed);
    (signal != 0).then_some(signal)
}

/// Nobody looks for signals from here on, until the next call of [`pending`]: they end the program
/// at once.
pub(crate) fn stop_polling() {
    IS_POLLED.store(false, Ordering::Relaxed);
}

/// Ends the program by the signal that has come, if one has: whoever started it sees that.
pub(crate) fn reraise() {
    match RECEIVED.load(Ordering::Relaxed) {
        0 => {}
        signal => terminate_by(signal),
    }
}

/// Puts the terminal into raw mode, if it can be, until the program ends, by a signal too.
pub(crate) fn enter_raw_mode() -> bool {
    watch();
    let _changing = TERMINAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    terminal::enable_raw_mode().is_ok()
}

/// Waits in the background for what would end the program.
fn watch() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let ignored = ignored();
        let watched = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
        // Whoever started us under `nohup` wants it to stay ignored.
        let watched = watched
            .iter()
            .filter(|&&signal| ignored & 1 << (signal - 1) == 0);
        let Ok(mut signals) = Signals::new(watched) else {
            return;
        };
        thread::spawn(move || signals.forever().for_each(handle));
    });
}

/// The second signal, and one that asks for a core, is not kept waiting.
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

/// The signals that the program was started to ignore, a bit for each from signal 1 on (proc(5),
/// `SigIgn`).
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or(0)
}

/// How long the program may take to end: less than those wait who kill it then.
const GRACE_PERIOD: Duration = Duration::from_secs(8);
