//! The pseudo-terminal that stands for the caller's terminal.
//!
//! Other programs may be using the caller's terminal, so the host needs to know whether the command
//! reads this one or has changed its modes. Linux has no event for either, so both are polled.

use core::fmt::Write;
use core::ops::Range;

use super::ports::{self, Ports};
use super::streams::Output;
use crate::linux::*;

pub const WATCH_INTERVAL_MS: i64 = 100;
/// The most bytes in a line of the control port. It equals the host's `Streams::KEYS_MAX`.
const KEYS_MAX: usize = 480;
const ECHO_TIMEOUT_MS: i64 = 100;

/// `struct termios`: the flags for input, output, control and the line discipline, then characters.
type Modes = [u32; 9];

pub struct Terminal {
    master: Fd,
    /// The command's side.
    pub slave: Fd,
    /// The command's side again, non-blocking.
    probe: Fd,
    /// Where output goes if stdout or stderr is this terminal. Otherwise it uses the control port.
    pub output: Option<Output>,
    initial_modes: Modes,
    reported: Option<[bool; 4]>,
    keys: [u8; KEYS_MAX],
    unsent: Range<usize>,
}

impl Terminal {
    /// Creates the controlling terminal of this session. Empty `modes` mean Linux's defaults.
    pub fn open(modes: &[u8], size: &[u8]) -> Result<Self> {
        let [master, slave] = open_pair(size)?;
        if modes.len() == size_of::<Modes>() {
            syscall!(IOCTL, slave, TCSETS, modes)?;
        }
        syscall!(IOCTL, slave, TIOCSCTTY, 0)?;
        Ok(Self {
            master,
            slave,
            probe: open_slave(master, O_NONBLOCK)?,
            output: None,
            initial_modes: modes_of(master),
            reported: None,
            keys: [0; KEYS_MAX],
            unsent: 0..0,
        })
    }

    pub fn awaited(&self) -> [i32; 2] {
        [self.master as i32, POLLIN]
    }

    /// Handles a request of the host, if it is for the terminal.
    pub fn handle(&mut self, request: &str, ports: &Ports, buffer: &mut [u8]) {
        match request.split_once(' ') {
            Some(("size", digits)) => {
                let mut size = [0; 8];
                decode(digits, &mut size);
                let _ = syscall!(IOCTL, self.master, TIOCSWINSZ, &size);
                // A host that has restored a snapshot begins with the size, and needs the state.
                self.reported = None;
            }
            Some(("keys", digits)) => self.unsent = 0..decode(digits, &mut self.keys),
            Some(("echoed", digits)) => {
                self.copy(ports, buffer);
                self.unsent = 0..decode(digits, &mut self.keys);
                if modes_of(self.master)[3] & ECHO != 0 {
                    self.type_without_echo(ports, buffer);
                }
            }
            _ => {}
        }
    }

    /// Copies pending keys and output, and reports a new state. Returns whether there was output.
    pub fn copy(&mut self, ports: &Ports, buffer: &mut [u8]) -> bool {
        self.type_keys(ports);
        let output = self.read(buffer);
        self.show(output, ports);
        !output.is_empty()
    }

    fn type_keys(&mut self, ports: &Ports) {
        let keys = &self.keys[self.unsent.clone()];
        if !keys.is_empty()
            && let Ok(length) = syscall!(WRITE, self.master, keys, keys.len() as i64)
        {
            self.unsent.start += length as usize;
            if self.unsent.is_empty() {
                ports.report(format_args!("terminal typed"));
            }
        }
    }

    /// Types keys that the caller's terminal has already shown, and drops their echo. Turning
    /// `ECHO` off meanwhile would race with the command's own changes of the modes.
    fn type_without_echo(&mut self, ports: &Ports, buffer: &mut [u8]) {
        let (keys, length) = (self.keys, self.unsent.end);
        self.type_keys(ports);
        // Polling the slave makes Linux process the keys now, unless older input is waiting.
        let _ = syscall!(POLL, &mut [self.probe as i32, POLLIN], 1, 0);
        let _ = syscall!(POLL, &mut self.awaited(), 1, ECHO_TIMEOUT_MS);
        let output = self.read(buffer);
        let rest = keys[..length]
            .iter()
            .try_fold(output, |rest, key| match rest {
                [b'\r', b'\n', rest @ ..] if *key == b'\n' => Some(rest),
                [first, rest @ ..] if first == key => Some(rest),
                // Ctrl-D has no echo.
                _ if *key == 4 => Some(rest),
                _ => None,
            });
        self.show(rest.unwrap_or(output), ports);
    }

    fn read<'a>(&self, buffer: &'a mut [u8]) -> &'a [u8] {
        let capacity = buffer.len() as i64;
        let length = syscall!(READ, self.master, &mut *buffer, capacity).unwrap_or(0);
        &buffer[..length as usize]
    }

    /// Sends output after the state that it depends on: echo is off before a password's prompt.
    fn show(&mut self, bytes: &[u8], ports: &Ports) {
        self.report_state(ports);
        let [.., is_raw] = self.reported.unwrap_or_default();
        match &mut self.output {
            Some(output) if is_raw => drop(output.send(bytes)),
            Some(output) => drop(output.send_translated(bytes)),
            None => {
                for chunk in bytes.chunks(KEYS_MAX) {
                    let mut line = Text::of(format_args!("terminal output "));
                    let _ = chunk.iter().try_for_each(|byte| write!(line, "{byte:02x}"));
                    ports.report(format_args!("{}", line.as_str()));
                    ports::drain(ports.control);
                }
            }
        }
    }

    fn report_state(&mut self, ports: &Ports) {
        let (modes, mut foreground) = (modes_of(self.master), 0_i32);
        let _ = syscall!(IOCTL, self.master, TIOCGPGRP, &mut foreground);
        let has_job_control = syscall!(GETPGRP) != Ok(foreground.into());
        // A blocked reader holds the terminal's read lock, so that even an empty read would block.
        let is_read = syscall!(READ, self.probe, &mut [0_u8], 0) == Err(EAGAIN);
        let state = [
            is_read,
            has_job_control || modes != self.initial_modes,
            // The fifth word has the characters for SIGINT and SIGQUIT.
            has_job_control || modes[3] & ISIG == 0 || modes[4] != self.initial_modes[4],
            modes[1] & (OPOST | ONLCR) != OPOST | ONLCR,
        ];
        if self.reported.replace(state) != Some(state) {
            let [read, changed, signals, raw] = state.map(u8::from);
            ports.report(format_args!("terminal state {read}{changed}{signals}{raw}"));
            ports::drain(ports.control);
        }
    }
}

/// Creates a pseudo-terminal with a `struct winsize`, and returns its master and its slave.
pub fn open_pair(size: &[u8]) -> Result<[Fd; 2]> {
    let flags = O_RDWR | O_NOCTTY | O_CLOEXEC | O_NONBLOCK;
    let master = syscall!(OPENAT, AT_FDCWD, c"/dev/ptmx", flags)?;
    syscall!(IOCTL, master, TIOCSPTLCK, &0_i32)?;
    syscall!(IOCTL, master, TIOCSWINSZ, size)?;
    Ok([master, open_slave(master, 0)?])
}

fn open_slave(master: Fd, flags: i64) -> Result<Fd> {
    let mut number = 0_u32;
    syscall!(IOCTL, master, TIOCGPTN, &mut number)?;
    let flags = flags | O_RDWR | O_NOCTTY | O_CLOEXEC;
    open(AT_FDCWD, format_args!("/dev/pts/{number}"), flags)
}

fn modes_of(terminal: Fd) -> Modes {
    let mut modes = Modes::default();
    let _ = syscall!(IOCTL, terminal, TCGETS, &mut modes);
    modes
}

/// Decodes hexadecimal digits, and returns the number of bytes.
fn decode(digits: &str, bytes: &mut [u8]) -> usize {
    for (index, byte) in bytes.iter_mut().enumerate() {
        let pair = digits.get(2 * index..2 * index + 2);
        match pair.map(|pair| u8::from_str_radix(pair, 16)) {
            Some(Ok(value)) => *byte = value,
            _ => return index,
        }
    }
    bytes.len()
}
