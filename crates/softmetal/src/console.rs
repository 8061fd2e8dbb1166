//! Routes guest output to the host's standard streams.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::str::FromStr;
use std::sync::Arc;

use indicatif::ProgressBar;
use linux_guests::initramfs::READY;
use linux_guests::output;
use parking_lot::{Mutex, MutexGuard};
use qemu_compat::Chardev;

use crate::kernel_log::KernelMessages;

/// A writer for one output channel. All clones and channels share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Console {
    all: Arc<Mutex<ConsoleState>>,
    line: Channel,
}

/// The guest's output channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Channel {
    /// The kernel console. It goes to stdout, or to stderr if the command has its own streams.
    #[default]
    Console,
    /// The command's stdout.
    Output,
    /// The command's stderr.
    Errors,
}

#[derive(Debug, Default)]
struct ConsoleState {
    lines: [ChannelBuffer; 3],
    /// The host's stdout is reserved for the command.
    has_streams: bool,
    hidden: Hidden,
    /// Receives a copy of the console output.
    copy: Option<Chardev>,
    kernel_messages: Option<KernelMessages>,
    /// Erased before any output, because erasing it later would take that output along.
    spinner: Option<ProgressBar>,
    /// The strings being watched for, and whether each has appeared in the output.
    awaited: Vec<(String, bool)>,
    bytes: u64,
    /// The last output did not end with a newline.
    is_mid_line: bool,
    lost: Option<LostOutput>,
    /// Channels with a broken pipe that the guest has not been notified of.
    closed: Vec<Channel>,
    muted: bool,
    /// The command's output, while it is being captured.
    captured: Option<Vec<u8>>,
}

/// The part of the console output that is shown only after a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hidden {
    #[default]
    Nothing,
    /// Boot messages are hidden until the command starts on the console.
    UntilStart,
    End,
    All,
}

#[derive(Debug, Default)]
struct ChannelBuffer {
    /// The tail of the output, for text searches.
    recent: Vec<u8>,
    /// Buffered output.
    pending: Vec<u8>,
    /// The last byte was a carriage return, which is held back until the next byte arrives.
    pending_cr: bool,
    /// The host's reader has closed the pipe.
    is_closed: bool,
}

/// The first write error, and the total number of bytes that could not be written.
#[derive(Debug)]
struct LostOutput {
    reason: io::Error,
    bytes: usize,
}

impl Console {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Returns a writer for another channel.
    pub(crate) fn for_channel(&self, line: Channel) -> Self {
        let all = Arc::clone(&self.all);
        Self { all, line }
    }

    /// Reserves the host's stdout for the command.
    pub(crate) fn reserve_stdout(&self) {
        self.state().has_streams = true;
    }

    /// Copies console output to a character device. If `alone` is set, the output goes only to that
    /// device.
    pub(crate) fn copy_to(&self, copy: Chardev, alone: bool) {
        let mut state = self.state();
        state.copy = Some(copy);
        if alone {
            state.hidden = Hidden::All;
        }
    }

    pub(crate) fn copy_kernel_messages_to(&self, messages: KernelMessages) {
        self.state().kernel_messages = Some(messages);
    }

    pub(crate) fn erase_before_output(&self, spinner: ProgressBar) {
        self.state().spinner = Some(spinner);
    }

    pub(crate) fn erase_spinner(&self) {
        self.state().erase_spinner();
    }

    /// Hides kernel messages, and shows only the command's output.
    pub(crate) fn show_commands(&self) {
        let mut state = self.state();
        state.hidden = match state.has_streams {
            true => Hidden::All,
            false => Hidden::UntilStart,
        };
    }

    /// Marks the command's exit. Later console output is the kernel's.
    pub(crate) fn mark_command_exited(&self) {
        let mut state = self.state();
        if state.hidden != Hidden::Nothing {
            state.hidden = Hidden::All;
        }
    }

    /// Captures the command's output for [`take_output`](Self::take_output) instead of printing it.
    pub(crate) fn capture_output(&self) {
        self.state().captured = Some(Vec::new());
    }

    /// Takes the captured output.
    pub(crate) fn take_output(&self) -> Vec<u8> {
        let mut state = self.state();
        state
            .captured
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// The last console lines, for error reports.
    pub(crate) fn last_lines(&self) -> String {
        let state = self.state();
        let recent = &state.lines[Channel::Console as usize].recent;
        let text = String::from_utf8_lossy(recent).replace('\r', "");
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(LINES)..].join("\n")
    }

    /// Writes to this channel on behalf of the host.
    pub(crate) fn print(&mut self, bytes: &[u8]) {
        self.write_all(bytes)
            .expect("write errors are recorded, not returned");
    }

    /// Starts watching the output for `text`. A match is remembered even after the text has left
    /// the buffer of recent output.
    pub(crate) fn watch_for(&self, text: &str) {
        self.state().awaited.push((text.to_owned(), false));
    }

    /// Whether the guest has printed the text. If the text is not being watched, only recent output
    /// is searched.
    pub(crate) fn has_printed(&self, text: &str) -> bool {
        let state = self.state();
        let mut awaited = state.awaited.iter();
        match awaited.find(|(awaited, _)| awaited == text) {
            Some((_, has_appeared)) => *has_appeared,
            None => {
                let mut lines = state.lines.iter();
                lines.any(|line| contains(&line.recent, text))
            }
        }
    }

    /// Whether `text` is in the recent output of the kernel console.
    pub(crate) fn kernel_printed(&self, text: &str) -> bool {
        contains(&self.state().lines[Channel::Console as usize].recent, text)
    }

    /// The number that follows the last `prefix` in its line of the kernel console.
    pub(crate) fn number_after<T: FromStr>(&self, prefix: &str) -> Option<T> {
        let state = self.state();
        let recent = String::from_utf8_lossy(&state.lines[Channel::Console as usize].recent);
        recent.rsplit_once(prefix)?.1.lines().next()?.parse().ok()
    }

    /// Describes output that could not be written. A closed pipe (for example, after `head` exits)
    /// is not reported.
    pub(crate) fn lost_output_message(&self) -> Option<String> {
        let state = self.state();
        let lost = state.lost.as_ref()?;
        Some(format!(
            "{} bytes of its output could not be written: {}",
            lost.bytes, lost.reason
        ))
    }

    /// The channels whose pipe has closed since the last call.
    pub(crate) fn take_closed(&self) -> Vec<Channel> {
        std::mem::take(&mut self.state().closed)
    }

    /// Discards output, for use while the guest re-executes.
    pub(crate) fn mute(&self, muted: bool) {
        self.state().muted = muted;
    }

    /// Whether the last output did not end with a newline.
    pub(crate) fn is_mid_line(&self) -> bool {
        self.state().is_mid_line
    }

    /// How many bytes were printed.
    pub(crate) fn bytes(&self) -> u64 {
        self.state().bytes
    }

    /// Flushes incomplete lines.
    pub(crate) fn write_pending(&self) {
        self.state().write_pending();
    }

    fn state(&self) -> MutexGuard<'_, ConsoleState> {
        self.all.lock()
    }
}

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.state();
        if state.muted {
            return Ok(bytes.len());
        }
        state.bytes += bytes.len() as u64;
        if self.line == Channel::Console {
            state.record_recent_output(self.line, bytes);
            if let Some(messages) = &state.kernel_messages {
                messages.push_console(bytes);
            }
            if let Some(Err(lost)) = state.copy.as_mut().map(|end| end.put(bytes)) {
                state.record_error(self.line, lost, bytes.len());
            }
            let visible_length = state.visible_length(bytes);
            state.collect(self.line, &bytes[bytes.len() - visible_length..]);
            return Ok(bytes.len());
        }
        let stripped = state.lines[self.line as usize].strip_tty_cr(bytes);
        if let Some(captured) = &mut state.captured {
            captured.extend(stripped);
            return Ok(bytes.len());
        }
        state.record_recent_output(self.line, &stripped);
        state.collect(self.line, &stripped);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl ConsoleState {
    /// Appends to the recent output, and checks for watched texts.
    fn record_recent_output(&mut self, line: Channel, bytes: &[u8]) {
        let recent = &mut self.lines[line as usize].recent;
        let before = recent.len();
        recent.extend_from_slice(bytes);
        for (text, has_appeared) in self.awaited.iter_mut().filter(|awaited| !awaited.1) {
            // A match may span two writes.
            let from = before.saturating_sub(text.len().saturating_sub(1));
            *has_appeared = contains(&recent[from..], text);
        }
        let excess = recent.len().saturating_sub(RECENT_MAX);
        if excess > RECENT_MAX {
            recent.drain(..excess);
        }
    }

    /// Returns how many trailing bytes of `bytes` to show to the user. The bytes before them are
    /// hidden console output, such as boot messages.
    fn visible_length(&mut self, bytes: &[u8]) -> usize {
        if self.hidden == Hidden::UntilStart {
            let recent = &self.lines[Channel::Console as usize].recent;
            let mut ends = recent.windows(READY.len());
            let ready = ends.rposition(|window| window == READY.as_bytes());
            let rest = ready.and_then(|at| {
                let end = recent[at..].iter().position(|&byte| byte == b'\n')?;
                Some(recent.len() - at - end - 1)
            });
            if let Some(rest) = rest {
                self.hidden = Hidden::End;
                return rest.min(bytes.len());
            }
        }
        match self.hidden {
            Hidden::Nothing | Hidden::End => bytes.len(),
            Hidden::UntilStart | Hidden::All => 0,
        }
    }

    /// Buffers by line. A serial port delivers single bytes, and each write wakes the reader.
    fn collect(&mut self, line: Channel, bytes: &[u8]) {
        let pending = &mut self.lines[line as usize].pending;
        pending.extend_from_slice(bytes);
        if bytes.ends_with(b"\n") || pending.len() >= PENDING_MAX {
            let ready = std::mem::take(pending);
            self.write(line, &ready);
        }
    }

    fn write(&mut self, line: Channel, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.erase_spinner();
        self.is_mid_line = !bytes.ends_with(b"\n");
        let to_output = match line {
            Channel::Console => !self.has_streams,
            Channel::Output => true,
            Channel::Errors => false,
        };
        let written = match to_output {
            true => output::write_all(io::stdout(), bytes),
            false => output::write_all(io::stderr(), bytes),
        };
        if let Err(lost) = written {
            self.record_error(line, lost, bytes.len());
        }
    }

    fn erase_spinner(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }

    fn record_error(&mut self, line: Channel, (reason, written): (io::Error, usize), all: usize) {
        if reason.kind() == ErrorKind::BrokenPipe {
            let was_closed = std::mem::replace(&mut self.lines[line as usize].is_closed, true);
            self.closed.extend((!was_closed).then_some(line));
        } else {
            let lost = self.lost.get_or_insert(LostOutput { reason, bytes: 0 });
            lost.bytes += all - written;
        }
    }

    fn write_pending(&mut self) {
        for line in [Channel::Console, Channel::Output, Channel::Errors] {
            let buffer = &mut self.lines[line as usize];
            let is_terminal = || match line {
                Channel::Errors => io::stderr().is_terminal(),
                _ => io::stdout().is_terminal(),
            };
            // A terminal's cursor must move now. If a line feed follows, it just moves twice.
            if buffer.pending_cr && self.captured.is_none() && is_terminal() {
                buffer.pending_cr = false;
                buffer.pending.push(b'\r');
            }
            let pending = std::mem::take(&mut buffer.pending);
            if !pending.is_empty() {
                self.write(line, &pending);
            }
        }
    }
}

impl Drop for ConsoleState {
    fn drop(&mut self) {
        for line in [Channel::Output, Channel::Errors] {
            let text = &mut self.lines[line as usize];
            if std::mem::take(&mut text.pending_cr) {
                text.pending.push(b'\r');
            }
        }
        self.write_pending();
    }
}

impl ChannelBuffer {
    /// Removes the carriage return that the guest's tty inserts before each line feed.
    fn strip_tty_cr(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut stripped = Vec::with_capacity(bytes.len() + 1);
        for &byte in bytes {
            if std::mem::take(&mut self.pending_cr) && byte != b'\n' {
                stripped.push(b'\r');
            }
            match byte {
                b'\r' => self.pending_cr = true,
                _ => stripped.push(byte),
            }
        }
        stripped
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    let mut windows = bytes.windows(text.len().max(1));
    text.is_empty() || windows.any(|window| window == text.as_bytes())
}

/// Console lines in an error report.
const LINES: usize = 25;
const RECENT_MAX: usize = 64 << 10;
const PENDING_MAX: usize = 4 << 10;

#[cfg(test)]
mod tests;
