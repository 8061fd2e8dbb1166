//! What the guest prints, and where it goes on the host.

use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use linux_guests::initramfs::READY;
use linux_guests::output;
use qemu_compat::End;

/// One of the lines that the guest prints on; clones and lines share what was printed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Console {
    all: Arc<Mutex<Printed>>,
    line: Line,
}

/// The lines of a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Line {
    /// The kernel's console. It goes to standard output, unless the commands have that.
    #[default]
    Console,
    /// The commands' output.
    Output,
    /// Their errors.
    Errors,
}

#[derive(Debug, Default)]
struct Printed {
    lines: [Text; 3],
    /// The commands have standard output for themselves.
    has_streams: bool,
    hidden: Hidden,
    /// Has all that the console prints.
    copy: Option<End>,
    /// Texts that somebody waits for, and whether they have come.
    awaited: Vec<(String, bool)>,
    bytes: u64,
    /// What was shown last is no whole line.
    is_in_line: bool,
    lost: Option<Lost>,
    /// Lines whose reader on the host has gone, until the guest is told.
    closed: Vec<Line>,
    muted: bool,
    /// The commands' output, for who asked for it.
    kept: Option<Vec<u8>>,
}

/// What of the console nobody sees, unless things go wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hidden {
    #[default]
    Nothing,
    /// What comes before the commands and after them; they have the console for themselves.
    Beginning,
    End,
    All,
}

#[derive(Debug, Default)]
struct Text {
    /// The latest output, long enough to look for a text in.
    recent: Vec<u8>,
    /// What waits to be written with more.
    pending: Vec<u8>,
    /// A carriage return was the last byte, and is held back until the next one.
    returned: bool,
    /// Its reader on the host has gone.
    is_closed: bool,
}

/// Output that could not be written: why, from the first time on, and how much.
#[derive(Debug)]
struct Lost {
    reason: io::Error,
    bytes: usize,
}

impl Console {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Another line of the same guest.
    pub(crate) fn line(&self, line: Line) -> Self {
        let all = Arc::clone(&self.all);
        Self { all, line }
    }

    /// Leaves standard output to the commands.
    pub(crate) fn give_way(&self) {
        self.printed().has_streams = true;
    }

    /// Has all that the console prints go to `copy`, too, or there alone.
    pub(crate) fn lead_to(&self, copy: End, alone: bool) {
        let mut printed = self.printed();
        printed.copy = Some(copy);
        if alone {
            printed.hidden = Hidden::All;
        }
    }

    /// Shows what the commands print, and nothing of the kernel's.
    pub(crate) fn show_commands(&self) {
        let mut printed = self.printed();
        printed.hidden = match printed.has_streams {
            true => Hidden::All,
            false => Hidden::Beginning,
        };
    }

    /// The commands have ended: what comes is the kernel's.
    pub(crate) fn end_commands(&self) {
        let mut printed = self.printed();
        if printed.hidden != Hidden::Nothing {
            printed.hidden = Hidden::All;
        }
    }

    /// Keeps what the commands print from now on, for [`take_output`](Self::take_output), and shows
    /// nothing of it.
    pub(crate) fn keep_output(&self) {
        self.printed().kept = Some(Vec::new());
    }

    /// What they have printed since the last call.
    pub(crate) fn take_output(&self) -> Vec<u8> {
        let mut printed = self.printed();
        printed
            .kept
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// The last lines of the guest itself, for who did not see them.
    pub(crate) fn last_lines(&self) -> String {
        let printed = self.printed();
        let recent = &printed.lines[Line::Console as usize].recent;
        let text = String::from_utf8_lossy(recent).replace('\r', "");
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(LINES)..].join("\n")
    }

    /// Prints something beside what the guest's serial line does.
    pub(crate) fn print(&mut self, bytes: &[u8]) {
        self.write_all(bytes)
            .expect("it notes what it cannot write");
    }

    /// Looks out for a text from now on, however much is printed after it.
    pub(crate) fn await_text(&self, text: &str) {
        self.printed().awaited.push((text.to_owned(), false));
    }

    /// Whether a text that was looked out for has come, or another is in what was printed lately.
    pub(crate) fn has_printed(&self, text: &str) -> bool {
        let printed = self.printed();
        let mut awaited = printed.awaited.iter();
        match awaited.find(|(awaited, _)| awaited == text) {
            Some((_, has_come)) => *has_come,
            None => {
                let mut lines = printed.lines.iter();
                lines.any(|line| contains(&line.recent, text))
            }
        }
    }

    /// Whether a text is in what the guest itself printed lately, and not its commands.
    pub(crate) fn has_said(&self, text: &str) -> bool {
        contains(&self.printed().lines[Line::Console as usize].recent, text)
    }

    /// What was lost of the output, in words. A reader who left, as `head` does, has all that he
    /// wanted.
    pub(crate) fn lost(&self) -> Option<String> {
        let printed = self.printed();
        let lost = printed.lost.as_ref()?;
        Some(format!(
            "{} bytes of its output could not be written: {}",
            lost.bytes, lost.reason
        ))
    }

    /// The lines whose reader has gone since the last call.
    pub(crate) fn take_closed(&self) -> Vec<Line> {
        std::mem::take(&mut self.printed().closed)
    }

    /// Drops what the guest prints, while it does again what it has done.
    pub(crate) fn mute(&self, muted: bool) {
        self.printed().muted = muted;
    }

    /// Whether what was shown last is no whole line.
    pub(crate) fn is_in_line(&self) -> bool {
        self.printed().is_in_line
    }

    /// How many bytes were printed.
    pub(crate) fn bytes(&self) -> u64 {
        self.printed().bytes
    }

    /// Writes what was printed of lines that are not whole yet.
    pub(crate) fn write_pending(&self) {
        self.printed().write_pending();
    }

    fn printed(&self) -> MutexGuard<'_, Printed> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut printed = self.printed();
        if printed.muted {
            return Ok(bytes.len());
        }
        printed.bytes += bytes.len() as u64;
        if self.line == Line::Console {
            printed.note(self.line, bytes);
            if let Some(Err(lost)) = printed.copy.as_mut().map(|end| end.put(bytes)) {
                printed.lose(self.line, lost, bytes.len());
            }
            let shown = printed.shown(bytes);
            printed.collect(self.line, &bytes[bytes.len() - shown..]);
            return Ok(bytes.len());
        }
        let own = printed.lines[self.line as usize].as_written(bytes);
        if let Some(kept) = &mut printed.kept {
            kept.extend(own);
            return Ok(bytes.len());
        }
        printed.note(self.line, &own);
        printed.collect(self.line, &own);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Printed {
    /// Keeps it for who asks, and looks for what is awaited.
    fn note(&mut self, line: Line, bytes: &[u8]) {
        let recent = &mut self.lines[line as usize].recent;
        let before = recent.len();
        recent.extend_from_slice(bytes);
        for (text, has_come) in self.awaited.iter_mut().filter(|awaited| !awaited.1) {
            // It may have begun in what was there.
            let from = before.saturating_sub(text.len().saturating_sub(1));
            *has_come = contains(&recent[from..], text);
        }
        let excess = recent.len().saturating_sub(RECENT_MAX);
        if excess > RECENT_MAX {
            recent.drain(..excess);
        }
    }

    /// How many of the last `bytes` of the console are to be seen.
    fn shown(&mut self, bytes: &[u8]) -> usize {
        if self.hidden == Hidden::Beginning {
            let recent = &self.lines[Line::Console as usize].recent;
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
            Hidden::Beginning | Hidden::All => 0,
        }
    }

    /// Writes lines as soon as they are whole, and much at once: a serial port has single bytes,
    /// and whoever reads them wakes up for each.
    fn collect(&mut self, line: Line, bytes: &[u8]) {
        let pending = &mut self.lines[line as usize].pending;
        pending.extend_from_slice(bytes);
        if bytes.ends_with(b"\n") || pending.len() >= PENDING_MAX {
            let ready = std::mem::take(pending);
            self.write(line, &ready);
        }
    }

    fn write(&mut self, line: Line, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.is_in_line = !bytes.ends_with(b"\n");
        let to_output = match line {
            Line::Console => !self.has_streams,
            Line::Output => true,
            Line::Errors => false,
        };
        let written = match to_output {
            true => output::write_all(io::stdout(), bytes),
            false => output::write_all(io::stderr(), bytes),
        };
        if let Err(lost) = written {
            self.lose(line, lost, bytes.len());
        }
    }

    fn lose(&mut self, line: Line, (reason, written): (io::Error, usize), all: usize) {
        if reason.kind() == ErrorKind::BrokenPipe {
            let was_closed = std::mem::replace(&mut self.lines[line as usize].is_closed, true);
            self.closed.extend((!was_closed).then_some(line));
        } else {
            let lost = self.lost.get_or_insert(Lost { reason, bytes: 0 });
            lost.bytes += all - written;
        }
    }

    fn write_pending(&mut self) {
        for line in [Line::Console, Line::Output, Line::Errors] {
            let pending = std::mem::take(&mut self.lines[line as usize].pending);
            if !pending.is_empty() {
                self.write(line, &pending);
            }
        }
    }
}

impl Drop for Printed {
    fn drop(&mut self) {
        for line in [Line::Output, Line::Errors] {
            let text = &mut self.lines[line as usize];
            if std::mem::take(&mut text.returned) {
                text.pending.push(b'\r');
            }
        }
        self.write_pending();
    }
}

impl Text {
    /// What the commands wrote: Linux puts a carriage return before each line feed on its way
    /// through a serial port.
    fn as_written(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut own = Vec::with_capacity(bytes.len() + 1);
        for &byte in bytes {
            if std::mem::take(&mut self.returned) && byte != b'\n' {
                own.push(b'\r');
            }
            match byte {
                b'\r' => self.returned = true,
                _ => own.push(byte),
            }
        }
        own
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    let mut windows = bytes.windows(text.len().max(1));
    text.is_empty() || windows.any(|window| window == text.as_bytes())
}

/// How many lines explain why a guest ended.
const LINES: usize = 25;
const RECENT_MAX: usize = 64 << 10;
const PENDING_MAX: usize = 4 << 10;

#[cfg(test)]
mod tests;
