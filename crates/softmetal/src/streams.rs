//! The guest command's standard streams, and the control port on which the guest reports its
//! status.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use linux_guests::initramfs::Streams;
use machine::Board;
use machine::devices::{SerialPort, VirtioSlot, VirtioTerminal};
use machine::kernel::Ram;
use parking_lot::{Mutex, MutexGuard};

use crate::config::{ConsoleArg, StreamsArg};
use crate::console::{Channel, Console};
use crate::description::{Description, Resumption};
use crate::discarded::Discarded;
use crate::kernel_log::{KernelLog, KernelMessages};
use crate::terminal::Terminal;

/// Parses the guest's control port. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct GuestStatus(Arc<Mutex<StatusState>>);

#[derive(Debug, Default)]
struct StatusState {
    /// The incomplete last line.
    line: String,
    wants_input: bool,
    /// The command has started, and receives terminal input.
    has_started: bool,
    has_ended: Arc<AtomicBool>,
    code: Option<u8>,
    /// The exit code, which a supervisor reports before it ends the command's other processes.
    reaped_code: Option<u8>,
    /// The number of the guest's notices of progress since then.
    progress: u64,
    has_stalled: bool,
    has_finished: bool,
    wants_power_off: bool,
    fetches_input: bool,
    illegal_instruction: bool,
    refused_allocation: bool,
    has_unsent_data: bool,
    wants_time: bool,
    has_set_time: bool,
    discarded: Discarded,
    /// Notified when the command exits.
    console: Option<Console>,
    kernel_messages: KernelMessages,
    terminal: Option<Terminal>,
    consumed_input: usize,
    input_distance: i64,
}

/// Sets up the console for the stream mode, and creates the status parser.
pub(crate) fn guest_status(guest: &Description, console: &Console, log: &KernelLog) -> GuestStatus {
    let mut streams = guest.streams.mode.into_iter();
    if streams.any(|streams| streams != StreamsArg::Terminal) {
        console.reserve_stdout();
    }
    if !guest.reports.is_console_shown {
        console.show_commands();
    }
    let status = GuestStatus::default();
    status.state().console = Some(console.clone());
    if guest.reports.are_watched {
        console.copy_kernel_messages_to(log.messages.clone());
        status.state().kernel_messages = log.messages.clone();
    }
    status.state().terminal = guest.streams.terminal.and_then(Terminal::open);
    status.state().code = guest.control.reported_code;
    let is_restored = guest.state.resumption == Some(Resumption::Restore);
    // Assume that a restored guest has already requested input. If it has not, the input stays
    // queued until it does.
    status.state().wants_input = is_restored || guest.state.is_warm();
    // Unless the snapshot is a warm one, its command has already started.
    status.state().has_started = is_restored;
    status
}

/// Attaches the ports for the command's streams. Without a console their output is discarded.
pub(crate) fn attach(
    board: &mut Board,
    guest: &Description,
    ram: &Ram,
    console: Option<&Console>,
    status: &GuestStatus,
) -> Result<()> {
    let to = |line| -> machine::devices::Console {
        match console {
            Some(console) => Box::new(console.for_channel(line)),
            None => Box::new(io::sink()),
        }
    };
    if guest.streams.mode == Some(StreamsArg::Terminal) {
        // No extra ports are needed, because the command's streams use the console.
    } else if guest.streams.console == ConsoleArg::Virtio {
        for line in [Channel::Output, Channel::Errors] {
            let terminal = terminal(guest, to(line));
            board.plug(|socket| VirtioSlot::new(terminal, ram, socket))?;
        }
    } else {
        board.add(SerialPort::com2(to(Channel::Output)))?;
        board.add(SerialPort::com3(to(Channel::Errors)))?;
    }
    let reported: machine::devices::Console = match console {
        Some(_) => Box::new(status.clone()),
        None => Box::new(io::sink()),
    };
    board.add(SerialPort::com4(reported))?;
    Ok(())
}

/// Creates a virtio console.
pub(crate) fn terminal(guest: &Description, output: machine::devices::Console) -> VirtioTerminal {
    let terminal = VirtioTerminal::new(output);
    match guest.streams.has_late_interrupts {
        true => terminal.with_late_interrupts(),
        false => terminal,
    }
}

impl GuestStatus {
    /// Whether the guest waits for a chunk of input.
    pub(crate) fn wants_input(&self) -> bool {
        self.state().wants_input
    }

    /// How much of the last chunk of input the command has read. `usize::MAX` means all.
    pub(crate) fn consumed_input(&self) -> usize {
        let state = self.state();
        if state.wants_input {
            usize::MAX
        } else {
            state.consumed_input
        }
    }

    /// How far the command has moved in an input file that the guest has opened itself.
    pub(crate) fn input_distance(&self) -> i64 {
        self.state().input_distance
    }

    /// The command's controlling terminal.
    pub(crate) fn terminal(&self) -> Option<Terminal> {
        self.state().terminal.clone()
    }

    /// Records that the requested chunk has been sent.
    pub(crate) fn mark_input_sent(&self) {
        self.state().wants_input = false;
    }

    /// Whether the command has started, and receives terminal input.
    pub(crate) fn has_started(&self) -> bool {
        self.state().has_started
    }

    /// The exit code of the commands, once they have ended.
    pub(crate) fn exit_code(&self) -> Option<u8> {
        self.state().code
    }

    /// A number that grows while the guest ends. `None` until a supervisor's command has exited.
    pub(crate) fn progress_after_exit(&self) -> Option<u64> {
        let state = self.state();
        state.reaped_code.map(|_| state.progress)
    }

    /// The command's exit code, even if the guest has hung before its final report.
    pub(crate) fn reaped_code(&self) -> Option<u8> {
        let state = self.state();
        state.code.or(state.reaped_code)
    }

    /// Whether one of the guest's file systems could not be flushed.
    pub(crate) fn has_stalled(&self) -> bool {
        self.state().has_stalled
    }

    /// Whether the guest has sent all its output and files.
    pub(crate) fn has_finished(&self) -> bool {
        self.state().has_finished
    }

    /// Whether the command has called `poweroff`, `halt` or `reboot`.
    pub(crate) fn wants_power_off(&self) -> bool {
        self.state().wants_power_off
    }

    /// Whether the guest can fetch its input from a virtio-fs server.
    pub(crate) fn fetches_input(&self) -> bool {
        self.state().fetches_input
    }

    /// Returns a flag that is set as soon as the commands exit, without waiting for the end of the
    /// time slice.
    pub(crate) fn end_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.state().has_ended)
    }

    /// Whether an illegal instruction has killed any process.
    pub(crate) fn saw_illegal_instruction(&self) -> bool {
        self.state().illegal_instruction
    }

    /// Whether the kernel has refused an allocation as too large.
    pub(crate) fn saw_refused_allocation(&self) -> bool {
        self.state().refused_allocation
    }

    /// Returns an error message if the guest has given up on delivering data to a TCP peer.
    pub(crate) fn lost_output_message(&self) -> Option<String> {
        let text = "a TCP peer did not accept its last data: make the command wait for the peer";
        self.state().has_unsent_data.then(|| text.to_owned())
    }

    /// The changes that have not reached the host.
    pub(crate) fn discarded(&self) -> Discarded {
        self.state().discarded.clone()
    }

    /// Clears the exit code and any incomplete status line. Call this after the VM has been rolled
    /// back to a checkpoint.
    pub(crate) fn clear_exit_code(&self) {
        let mut state = self.state();
        state.code = None;
        state.reaped_code = None;
        state.line.clear();
    }

    /// Whether the guest has asked for the time of day.
    pub(crate) fn wants_time(&self) -> bool {
        self.state().wants_time
    }

    /// Whether the guest has set its clock to the time that the host sent.
    pub(crate) fn has_set_time(&self) -> bool {
        self.state().has_set_time
    }

    fn state(&self) -> MutexGuard<'_, StatusState> {
        self.0.lock()
    }
}

impl StatusState {
    /// Handles the lines that carry data, in which any other keyword may occur by chance. Returns
    /// whether this is one of them.
    fn dispatch(&mut self, line: &str) -> bool {
        if let Some(rest) = line.strip_prefix(Streams::KERNEL) {
            self.kernel_messages.push_status(rest);
        } else if let Some(rest) = line.strip_prefix(Streams::TERMINAL) {
            if let Some(terminal) = &self.terminal {
                terminal.push_status(rest);
            }
        } else if let Some(length) = line.strip_prefix(Streams::CONSUMED) {
            self.consumed_input = length.parse().unwrap_or(0);
        } else if let Some(distance) = line.strip_prefix(Streams::MOVED) {
            self.input_distance = distance.parse().unwrap_or(0);
        } else if let Some(code) = line.strip_prefix(Streams::REAPED) {
            self.reaped_code = code.parse().ok();
        } else {
            return self.note_event(line);
        }
        true
    }

    /// Handles the lines that only a supervised guest sends. Returns whether this is one of them.
    fn note_event(&mut self, line: &str) -> bool {
        match line {
            Streams::BUSY => self.progress += 1,
            Streams::STALLED => self.has_stalled = true,
            Streams::FINISHED => self.has_finished = true,
            Streams::POWER_OFF => self.wants_power_off = true,
            Streams::FETCHING => self.fetches_input = true,
            _ => return false,
        }
        true
    }
}

impl Write for GuestStatus {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.state();
        for &byte in bytes {
            if byte != b'\n' {
                // Limit the line length, because any guest process can write to this port.
                if state.line.len() < LINE_MAX {
                    state.line.push(byte.into());
                }
                continue;
            }
            let line = std::mem::take(&mut state.line);
            if state.dispatch(&line) {
                continue;
            }
            if let Some(name) = line.strip_prefix(Streams::DISCARDED) {
                state.discarded.add(name);
            } else if let Some((_, code)) = line.split_once(Streams::EXIT) {
                // Parse only the leading digits, because the guest's tty may echo host input in the
                // middle of a line.
                let digits = code.bytes().take_while(u8::is_ascii_digit).count();
                state.code = code[..digits].parse().ok();
                state.progress += 1;
                state.has_ended.store(true, Ordering::Relaxed);
                if let Some(console) = &state.console {
                    console.mark_command_exited();
                }
            } else if line.contains(Streams::MORE) {
                state.wants_input = true;
            } else if line.contains(Streams::STARTED) {
                state.has_started = true;
            } else if line.contains(Streams::ILLEGAL_INSTRUCTION) {
                state.illegal_instruction = true;
            } else if line.contains(Streams::REFUSED_ALLOCATION) {
                state.refused_allocation = true;
            } else if line.contains(Streams::UNSENT_DATA) {
                state.has_unsent_data = true;
            } else if line.contains(Streams::TIME_REQUEST) {
                state.wants_time = true;
            } else if line.contains(Streams::TIME_SET) {
                state.has_set_time = true;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Enough for a record of the kernel's log.
const LINE_MAX: usize = 9 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_status_lines() {
        let mut status = GuestStatus::default();
        status.write_all(b"mo").unwrap();
        assert!(!status.wants_input());
        status.write_all(b"re\r\nexit 2").unwrap();
        assert!(status.wants_input());
        status.mark_input_sent();
        assert_eq!((status.wants_input(), status.exit_code()), (false, None));
        status.write_all(b"2\r\n").unwrap();
        assert_eq!(status.exit_code(), Some(22));
        status.write_all(b"outexit 141err\r\n\r\n").unwrap();
        assert_eq!(status.exit_code(), Some(141), "with an echo in between");
        assert!(!status.has_started());
        status.write_all(b"started\r\n").unwrap();
        assert!(status.has_started());
        status.write_all(&[b'x'; LINE_MAX + 1]).unwrap();
        assert_eq!(status.state().line.len(), LINE_MAX);
    }
}
