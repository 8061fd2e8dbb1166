//! Changes and restores the modes of the caller's terminal.
//!
//! Parallel runs may share a terminal. Changed modes carry a mark, so that no run mistakes another
//! run's modes for those that it must restore.

use std::os::fd::{AsFd, OwnedFd};

use parking_lot::Mutex;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

use crate::job_control::is_in_foreground;

/// What a terminal still does by itself, while it neither echoes nor edits lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RawMode {
    pub(crate) sends_signals: bool,
    pub(crate) translates_output: bool,
}

struct Change {
    terminal: OwnedFd,
    original: Termios,
    mode: RawMode,
}

/// Puts the terminal into `mode`, unless it is already. Returns `false` if the terminal belongs to
/// another job or run.
pub(crate) fn enter(terminal: impl AsFd, mode: RawMode) -> bool {
    let mut change = CHANGE.lock();
    let (true, Ok(current)) = (is_in_foreground(&terminal), tcgetattr(&terminal)) else {
        return false;
    };
    let original = match &*change {
        _ if !is_marked(&current) => current,
        Some(change) if change.mode == mode => return true,
        Some(change) => change.original.clone(),
        None => return false,
    };
    let mut raw = original.clone();
    raw.make_raw();
    raw.special_codes[SpecialCodeIndex::VEOL2] = MARK;
    raw.local_modes.set(LocalModes::ISIG, mode.sends_signals);
    if mode.translates_output {
        raw.output_modes = original.output_modes;
    }
    let Ok(terminal) = terminal.as_fd().try_clone_to_owned() else {
        return false;
    };
    let change = change.insert(Change {
        terminal,
        original,
        mode,
    });
    tcsetattr(&change.terminal, OptionalActions::Now, &raw).is_ok()
}

pub(crate) fn restore() {
    restore_during(|| ());
}

/// Restores the modes, and keeps other threads from changing them until `action` returns.
pub(crate) fn restore_during(action: impl FnOnce()) {
    let mut change = CHANGE.lock();
    // A shell that has moved this job to the background has set its own modes.
    if let Some(change) = change.take_if(|change| is_in_foreground(&change.terminal)) {
        let _ = tcsetattr(change.terminal, OptionalActions::Now, &change.original);
    }
    action();
}

/// Whether a line feed needs a carriage return before it.
pub(crate) fn is_output_raw() -> bool {
    CHANGE
        .lock()
        .as_ref()
        .is_some_and(|change| !change.mode.translates_output)
}

/// Whether a run has set these modes.
pub(crate) fn is_marked(modes: &Termios) -> bool {
    modes.special_codes[SpecialCodeIndex::VEOL2] == MARK
        && !modes.local_modes.contains(LocalModes::ICANON)
}

static CHANGE: Mutex<Option<Change>> = Mutex::new(None);

/// An end-of-line character that no keyboard sends. It has no effect without line editing.
const MARK: u8 = 0xfe;
