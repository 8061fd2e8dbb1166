//! Forwards standard input to the guest.

use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

use crate::job_control;
use crate::signals;
use crate::terminal_modes::{self, RawMode};

/// The error that occurred while reading the command's input, if any. The command itself only sees
/// end of file.
static READ_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Reads standard input on a thread. A terminal that feeds the console is in raw mode until drop.
#[derive(Debug)]
pub(crate) struct Keyboard {
    /// The input channel. `None` while this is a background job, because reading the terminal would
    /// stop it.
    typed: Option<Receiver<Vec<u8>>>,
    for_console: bool,
    raw: bool,
    /// Ctrl-A is an escape key even if stdin is not a terminal.
    is_multiplexed: bool,
    escapes: Escapes,
    /// Input that has been read but not consumed.
    rest: Vec<u8>,
}

/// Console input, after escape processing.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConsoleInput {
    ForGuest(Vec<u8>),
    Save,
    Quit,
}

impl Keyboard {
    /// Creates a reader that feeds the console if `for_console` is set, or else the command's
    /// stdin.
    pub(crate) fn new(for_console: bool) -> Self {
        Self::with_options(for_console, false)
    }

    /// Console input for a QEMU command line. A multiplexed console always has the escape key.
    pub(crate) fn for_qemu(is_multiplexed: bool) -> Self {
        Self::with_options(true, is_multiplexed)
    }

    fn with_options(for_console: bool, is_multiplexed: bool) -> Self {
        let mut keyboard = Self {
            typed: None,
            for_console,
            raw: false,
            is_multiplexed,
            escapes: Escapes::default(),
            rest: Vec::new(),
        };
        keyboard.start_reader();
        keyboard
    }

    /// Starts the reader thread, unless this is a background job on a terminal.
    fn start_reader(&mut self) {
        if self.typed.is_some() {
            return;
        }
        let is_terminal = io::stdin().is_terminal();
        if is_terminal && !job_control::is_in_foreground(io::stdin()) {
            return;
        }
        self.raw = self.for_console && is_terminal;
        self.keep_raw();
        let (sender, typed) = mpsc::sync_channel(READ_AHEAD);
        let is_data = !self.for_console && !is_terminal;
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            loop {
                match read_blocking(&mut bytes) {
                    Ok(count @ 1..) if sender.send(bytes[..count].to_vec()).is_ok() => {}
                    Err(error) if is_data => return Self::record_error(error),
                    _ => return,
                }
            }
        });
        self.typed = Some(typed);
    }

    /// Enters raw mode again after gdb, a shell or another run has had the terminal.
    fn keep_raw(&self) {
        if self.raw {
            signals::enter_raw_mode(io::stdin(), RawMode::default());
        }
    }

    /// Records that the command's input is truncated.
    pub(crate) fn record_error(error: io::Error) {
        READ_ERROR.get_or_init(|| error);
    }

    /// Returns an error message if a read error has truncated the command's input.
    pub(crate) fn lost_input_message() -> Option<String> {
        let error = READ_ERROR.get()?;
        Some(format!("its standard input could not be read: {error}"))
    }

    /// Takes new console input.
    pub(crate) fn take_console_input(&mut self) -> Option<ConsoleInput> {
        self.start_reader();
        self.keep_raw();
        let bytes: Vec<u8> = self.typed.as_ref()?.try_iter().flatten().collect();
        if bytes.is_empty() {
            return None;
        }
        if !self.raw && !self.is_multiplexed {
            return Some(ConsoleInput::ForGuest(bytes));
        }
        self.escapes.process(&bytes)
    }

    /// Takes up to `max` bytes of the stream, if any are ready. An empty chunk means end of file.
    pub(crate) fn take_chunk(&mut self, max: usize) -> Option<Vec<u8>> {
        self.start_reader();
        let typed = self.typed.as_ref()?;
        let mut has_ended = false;
        while self.rest.len() < max {
            match typed.try_recv() {
                Ok(bytes) => self.rest.extend(bytes),
                Err(reason) => {
                    has_ended = reason == TryRecvError::Disconnected;
                    break;
                }
            }
        }
        let length = self.rest.len().min(max);
        (length > 0 || has_ended).then(|| self.rest.drain(..length).collect())
    }
}

/// Ctrl-A x quits, Ctrl-A s saves, and Ctrl-A twice sends Ctrl-A.
#[derive(Debug, Default)]
pub(crate) struct Escapes {
    escaped: bool,
}

impl Escapes {
    pub(crate) fn process(&mut self, bytes: &[u8]) -> Option<ConsoleInput> {
        let mut for_guest = Vec::new();
        for &byte in bytes {
            match (std::mem::take(&mut self.escaped), byte) {
                (true, b'x') => return Some(ConsoleInput::Quit),
                // Any bytes after Ctrl-A s in this read are dropped. This is harmless, because
                // typed input arrives one key at a time.
                (true, b's') if for_guest.is_empty() => return Some(ConsoleInput::Save),
                (false, CTRL_A) => self.escaped = true,
                (_, byte) => for_guest.push(byte),
            }
        }
        Some(ConsoleInput::ForGuest(for_guest))
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if self.raw {
            terminal_modes::restore();
        }
    }
}

/// Reads and retries on `WouldBlock`. Any process that shares standard input, such as Node.js or
/// ssh, may have made it non-blocking.
fn read_blocking(bytes: &mut [u8]) -> io::Result<usize> {
    loop {
        match io::stdin().read(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let _ = poll(&mut [PollFd::new(&io::stdin(), PollFlags::IN)], None);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_unconnected_socket_error(&error) => return Ok(0),
            result => return result,
        }
    }
}

/// Whether the error comes from reading an unconnected socket. A service's standard input may be
/// its listening socket, in which case no input is lost.
fn is_unconnected_socket_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::EINVAL))
        && fstat(io::stdin()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_socket())
}

/// Whether a read would return at once.
pub(crate) fn is_readable(stream: impl AsFd) -> bool {
    poll(
        &mut [PollFd::new(&stream, PollFlags::IN)],
        Some(&Timespec::default()),
    ) == Ok(1)
}

/// The input queue's length, in chunks. A full queue blocks the writer.
const READ_AHEAD: usize = 64;
const CTRL_A: u8 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn keyboard(typed: Receiver<Vec<u8>>) -> Keyboard {
        Keyboard {
            typed: Some(typed),
            for_console: false,
            raw: false,
            is_multiplexed: false,
            escapes: Escapes::default(),
            rest: Vec::new(),
        }
    }

    #[test]
    fn ctrl_a_escapes_console_commands() {
        let mut escapes = Escapes::default();
        assert_eq!(
            escapes.process(b"a\x01\x01b"),
            Some(ConsoleInput::ForGuest(b"a\x01b".to_vec()))
        );
        assert_eq!(
            escapes.process(b"\x01"),
            Some(ConsoleInput::ForGuest(Vec::new()))
        );
        assert_eq!(escapes.process(b"x"), Some(ConsoleInput::Quit));
        assert_eq!(escapes.process(b"\x01s"), Some(ConsoleInput::Save));
    }

    #[test]
    fn stdin_is_chunked_until_eof() {
        let (sender, typed) = mpsc::channel();
        let mut keyboard = keyboard(typed);
        assert_eq!(keyboard.take_chunk(4), None);
        sender.send(b"abcde".to_vec()).unwrap();
        sender.send(b"f".to_vec()).unwrap();
        assert_eq!(keyboard.take_chunk(4).unwrap(), b"abcd");
        assert_eq!(keyboard.take_chunk(4).unwrap(), b"ef");
        assert_eq!(keyboard.take_chunk(4), None);
        drop(sender);
        assert_eq!(keyboard.take_chunk(4).unwrap(), b"");
    }
}
