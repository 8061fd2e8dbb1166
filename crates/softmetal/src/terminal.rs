//! Connects the caller's terminal to the command's pseudo-terminal.
//!
//! The terminal may be shared with a pager, a shell or other runs. So it is read only when the
//! command reads, and it is raw only while the command has changed its own modes. An interactive
//! run, whose stdin and stdout are both the terminal, takes the keys at once, for Ctrl-A x.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::{Duration, Instant};

use linux_guests::initramfs::{Streams, WindowSize};
use linux_guests::output;
use parking_lot::{Mutex, MutexGuard};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use signal_hook::consts::SIGINT;

use crate::descriptors::{self, TerminalSource};
use crate::keyboard::{self, ConsoleInput, Escapes};
use crate::terminal_modes::{self, RawMode};
use crate::{job_control, signals};

/// Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Terminal(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// `None` if a snapshot with a terminal is restored without one, and after the run.
    file: Option<File>,
    is_stdin: bool,
    is_interactive: bool,
    can_suspend: bool,
    guest: GuestState,
    is_raw: bool,
    /// The size that was last sent.
    size: Option<WindowSize>,
    escapes: Escapes,
    /// Lines with keys for the control port.
    unsent: VecDeque<String>,
    /// The guest has not yet typed the last line's keys.
    is_typing: bool,
    /// Since when a complete line has been waiting for any reader.
    unread_since: Option<Instant>,
}

/// The state that [`Streams::TERMINAL`] describes.
#[derive(Clone, Copy, Debug, Default)]
struct GuestState {
    is_reading: bool,
    is_changed: bool,
    takes_signal_keys: bool,
    has_raw_output: bool,
}

impl Terminal {
    /// Opens the terminal, which must happen outside the sandbox.
    pub(crate) fn open(source: TerminalSource) -> Option<Self> {
        let file = source.open();
        let is_stdin = source == TerminalSource::Stdin;
        (is_stdin || file.is_some()).then(|| {
            Self(Arc::new(Mutex::new(State {
                file,
                is_stdin,
                is_interactive: is_stdin && io::stdout().is_terminal(),
                can_suspend: job_control::can_suspend(),
                ..State::default()
            })))
        })
    }

    /// Handles the rest of a line that began with [`Streams::TERMINAL`].
    pub(crate) fn push_status(&self, line: &str) {
        let mut state = self.state();
        match line.split_once(' ').unwrap_or((line, "")) {
            ("typed", _) => state.is_typing = false,
            ("output", digits) => state.show(digits),
            ("state", digits) => {
                let is_set = |index| digits.as_bytes().get(index) == Some(&b'1');
                state.guest = GuestState {
                    is_reading: is_set(0),
                    is_changed: is_set(1),
                    takes_signal_keys: is_set(2),
                    has_raw_output: is_set(3),
                };
                // Do not wait for the end of the time slice, because output follows.
                state.update_modes();
                state.route_signal_keys(true);
            }
            _ => {}
        }
    }

    /// Reads new keys. `is_running` says whether the command exists, and can thus take Ctrl-C.
    pub(crate) fn take_input(&self, is_running: bool) -> Option<ConsoleInput> {
        let mut state = self.state();
        state.update_modes();
        state.route_signal_keys(is_running);
        if let Some(signal) = signals::take_typed_signal() {
            let code = if signal == SIGINT {
                SpecialCodeIndex::VINTR
            } else {
                SpecialCodeIndex::VQUIT
            };
            let modes = tcgetattr(state.file.as_ref()?).ok()?;
            return Some(ConsoleInput::ForGuest(vec![modes.special_codes[code]]));
        }
        if state.is_raw {
            let keys = state.read()?;
            return state.escapes.process(&keys);
        }
        if is_running && !state.is_typing && state.wants_line() {
            state.read_line();
        }
        None
    }

    pub(crate) fn type_keys(&self, keys: &[u8]) {
        self.state().queue(Streams::KEYS, keys);
    }

    /// The next line for the control port, if any.
    pub(crate) fn take_request(&self) -> Option<String> {
        let mut state = self.state();
        let size = state.file.as_ref().map(descriptors::window_size);
        if let Some(size) = size.filter(|&size| state.size.replace(size) != Some(size)) {
            return Some(encode(
                Streams::RESIZE,
                size.map(u16::to_le_bytes).as_flattened(),
            ));
        }
        if state.is_typing {
            return None;
        }
        let line = state.unsent.pop_front();
        state.is_typing = line.is_some();
        line
    }

    /// Restores the terminal's modes for good.
    pub(crate) fn close(&self) {
        self.state().file = None;
        signals::divert_typed_signals(false);
        terminal_modes::restore();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn update_modes(&mut self) {
        if !self.is_interactive && !self.guest.is_changed || signals::may_lose_terminal() {
            self.is_raw = false;
            return terminal_modes::restore();
        }
        // Take complete lines first, because raw mode turns a pending Ctrl-D into a NUL.
        while self.has_mode(LocalModes::ICANON) && self.read_line() {}
        let Some(file) = &self.file else { return };
        if self.can_suspend {
            signals::restore_terminal_on_suspend();
        }
        let mode = RawMode {
            // As on the host, Ctrl-C also reaches the rest of this job, such as `make`.
            sends_signals: !self.guest.takes_signal_keys && job_control::is_controlling(file),
            translates_output: !self.guest.has_raw_output,
        };
        self.is_raw = signals::enter_raw_mode(file, mode);
    }

    /// Leaves Ctrl-C to the command only where Ctrl-A x can still end a guest that hangs.
    fn route_signal_keys(&self, is_running: bool) {
        signals::divert_typed_signals(is_running && (self.is_raw || signals::may_lose_terminal()));
    }

    /// Whether to read while the terminal has its own modes. The guest cannot detect a command
    /// that waits in `poll`, so stdin also gets the lines that no other program reads.
    fn wants_line(&mut self) -> bool {
        let is_unread = self.is_stdin && self.is_readable() && self.has_mode(LocalModes::ICANON);
        self.unread_since = is_unread.then(|| self.unread_since.unwrap_or_else(Instant::now));
        self.guest.is_reading
            || self.guest.is_changed
            || self
                .unread_since
                .is_some_and(|since| since.elapsed() > UNREAD_TIMEOUT)
    }

    /// Passes on input that the terminal has processed. Returns whether there was any.
    fn read_line(&mut self) -> bool {
        let Some(mut line) = self.read() else {
            return false;
        };
        let Some(Ok(modes)) = self.file.as_ref().map(tcgetattr) else {
            return false;
        };
        let is_echoed = modes.local_modes.contains(LocalModes::ECHO);
        if modes.local_modes.contains(LocalModes::ICANON) && !line.ends_with(b"\n") {
            line.push(modes.special_codes[SpecialCodeIndex::VEOF]);
        }
        self.queue(
            if is_echoed {
                Streams::ECHOED_KEYS
            } else {
                Streams::KEYS
            },
            &line,
        );
        true
    }

    fn read(&self) -> Option<Vec<u8>> {
        let file = self
            .file
            .as_ref()
            .filter(|_| self.unsent.len() < UNSENT_MAX && self.is_readable())?;
        let mut bytes = [0; 4096];
        let length = rustix::io::read(file, &mut bytes).ok()?;
        Some(bytes[..length].to_vec())
    }

    fn is_readable(&self) -> bool {
        let is_ready = |file| keyboard::is_readable(file) && job_control::is_in_foreground(file);
        self.file.as_ref().is_some_and(is_ready)
    }

    fn has_mode(&self, mode: LocalModes) -> bool {
        matches!(self.file.as_ref().map(tcgetattr), Some(Ok(modes)) if modes.local_modes.contains(mode))
    }

    fn queue(&mut self, prefix: &str, keys: &[u8]) {
        let chunks = keys.chunks(Streams::KEYS_MAX);
        self.unsent
            .extend(chunks.map(|chunk| encode(prefix, chunk)));
    }

    /// Writes output that belongs to neither stdout nor stderr.
    fn show(&self, digits: &str) {
        let mut bytes = Vec::new();
        let decode = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        for byte in digits.as_bytes().chunks(2).filter_map(decode) {
            // This terminal adds the carriage return again.
            bytes.pop_if(|last| (*last, byte) == (b'\r', b'\n') && !self.guest.has_raw_output);
            bytes.push(byte);
        }
        if let Some(file) = &self.file {
            let _ = output::write_all(file, &bytes);
        }
    }
}

fn encode(prefix: &str, bytes: &[u8]) -> String {
    let mut line = prefix.to_owned();
    let _ = bytes.iter().try_for_each(|byte| write!(line, "{byte:02x}"));
    line
}

const UNREAD_TIMEOUT: Duration = Duration::from_millis(300);
/// Reading pauses while this many lines wait for the guest.
const UNSENT_MAX: usize = 4096;
