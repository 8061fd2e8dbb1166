//! Termination signals. The main loop gets time to end the command and close its files; then the
//! terminal is restored, and the signal's default action ends the process.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::iterator::{Signals, SignalsInfo};
use signal_hook::low_level;

use crate::job_control;
use crate::terminal_modes::{self, RawMode};

/// The received signal, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);
/// Whether a second termination signal has arrived.
static IS_REPEATED: AtomicBool = AtomicBool::new(false);
/// Extra seconds to wait for cleanup, in addition to [`CLEANUP_TIMEOUT`].
static EXTENSION: AtomicU64 = AtomicU64::new(0);
/// The time before which [`CLEANUP_TIMEOUT`] does not begin.
static POSTPONED: Mutex<Option<Instant>> = Mutex::new(None);
/// Whether a loop polls for signals, and will shut down cleanly.
static IS_POLLED: AtomicBool = AtomicBool::new(false);
/// Whether SIGUSR1 requests a snapshot.
static IS_USR1_RESERVED: AtomicBool = AtomicBool::new(false);

/// The signals that the terminal has sent for Ctrl-C and Ctrl-\.
struct Typed {
    /// They go to the command's terminal, instead of ending the run.
    are_diverted: bool,
    last: Option<(i32, Instant)>,
    is_pending: bool,
}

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

/// Keeps the time for cleanup after a signal from beginning before `until`.
pub(crate) fn postpone_deadline(until: Instant) {
    *postponed() = Some(until);
}

fn postponed() -> MutexGuard<'static, Option<Instant>> {
    POSTPONED.lock()
}

/// Makes termination signals end the process immediately, until the next call of [`pending`].
pub(crate) fn stop_polling() {
    IS_POLLED.store(false, Ordering::Relaxed);
}

/// Terminates by the received signal, if any, so that the parent process sees it.
pub(crate) fn reraise() {
    match RECEIVED.load(Ordering::Relaxed) {
        0 => {}
        signal => take_default_action(signal),
    }
}

/// Tries to put the terminal into raw mode. A fatal signal restores it.
pub(crate) fn enter_raw_mode(terminal: impl AsFd, mode: RawMode) -> bool {
    start_signal_thread();
    terminal_modes::enter(terminal, mode)
}

/// Makes Ctrl-Z restore the terminal's modes before it stops this process.
pub(crate) fn restore_terminal_on_suspend() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        if let Ok(mut signals) = Signals::new(unless_ignored([SIGTSTP])) {
            thread::spawn(move || signals.forever().for_each(take_default_action));
        }
    });
}

/// Sets whether Ctrl-C and Ctrl-\ go to [`take_typed_signal`], instead of ending the run.
pub(crate) fn divert_typed_signals(are_diverted: bool) {
    typed().are_diverted = are_diverted;
}

pub(crate) fn take_typed_signal() -> Option<i32> {
    let mut typed = typed();
    let is_pending = std::mem::take(&mut typed.is_pending);
    typed.last.filter(|_| is_pending).map(|(signal, _)| signal)
}

/// Whether a typed signal may be ending a parent in this job. The shell then takes the terminal
/// back without waiting for this process, so the modes must be the original ones.
pub(crate) fn may_lose_terminal() -> bool {
    typed()
        .last
        .is_some_and(|(_, at)| at.elapsed() < PARENT_EXIT_TIME)
        && !job_control::is_group_leader()
}

/// Has [`reraise`] end this process by a typed signal, if the command's exit code says that it has
/// died of it. Only then does a shell leave its loop or script.
pub(crate) fn adopt_typed_signal(code: u8) {
    if typed().last.is_some_and(|(signal, _)| signal == SIGINT) && i32::from(code) == 128 + SIGINT {
        RECEIVED.store(SIGINT, Ordering::Relaxed);
    }
}

/// Returns whether the signal was typed, and is kept for the command's terminal.
fn divert(info: &libc::siginfo_t) -> bool {
    let mut typed = typed();
    let is_typed = info.si_code == libc::SI_KERNEL && matches!(info.si_signo, SIGINT | SIGQUIT);
    if is_typed && typed.are_diverted {
        (typed.last, typed.is_pending) = (Some((info.si_signo, Instant::now())), true);
    }
    is_typed && typed.are_diverted
}

fn typed() -> MutexGuard<'static, Typed> {
    static TYPED: Mutex<Typed> = Mutex::new(Typed {
        are_diverted: false,
        last: None,
        is_pending: false,
    });
    TYPED.lock()
}

/// Starts the thread that handles signals. Only the first call has an effect.
fn start_signal_thread() {
    static WATCHED: Once = Once::new();
    WATCHED.call_once(|| {
        let watched = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM];
        let Ok(mut signals) = SignalsInfo::<WithRawSiginfo>::new(unless_ignored(watched)) else {
            return;
        };
        thread::spawn(move || {
            let mut previous: Option<Instant> = None;
            for info in signals.forever() {
                let signal = info.si_signo;
                if divert(&info) {
                    if may_lose_terminal() {
                        terminal_modes::restore();
                    }
                    continue;
                }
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
        take_default_action(signal);
    }
    thread::spawn(move || {
        thread::sleep(CLEANUP_TIMEOUT.saturating_add(extension));
        let left = || ((*postponed())? + CLEANUP_TIMEOUT).checked_duration_since(Instant::now());
        while let Some(left) = left() {
            thread::sleep(left);
        }
        take_default_action(signal);
    });
}

fn take_default_action(signal: i32) {
    terminal_modes::restore_during(|| drop(low_level::emulate_default_handler(signal)));
}

/// Signals that were ignored at start, as under `nohup`, stay ignored.
fn unless_ignored(signals: impl IntoIterator<Item = i32>) -> impl Iterator<Item = i32> {
    let ignored = ignored_signal_mask();
    signals
        .into_iter()
        .filter(move |signal| ignored & 1 << (signal - 1) == 0)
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
/// How long a parent may take to exit after Ctrl-C.
const PARENT_EXIT_TIME: Duration = Duration::from_secs(1);
