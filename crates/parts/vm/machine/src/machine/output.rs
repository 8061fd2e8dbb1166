//! Captured console output, which [`Machine::run_until`](crate::Machine::run_until) searches.

use std::fmt;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use pc_board::Console;

use super::unfinished::{Reason, Unfinished};

/// A shared handle to the console output. Offsets count from the first byte ever written, although
/// only the last [`RETAINED_BYTES`] are sure to be retained.
#[derive(Clone, Default)]
pub(crate) struct ConsoleLog {
    shared: Arc<(Mutex<ConsoleBuffer>, Condvar)>,
}

#[derive(Default)]
struct ConsoleBuffer {
    kept: Vec<u8>,
    /// Number of bytes discarded before `kept`.
    dropped: usize,
    /// Receives a copy of the output.
    mirror: Option<Console>,
    /// Set once the guest can produce no more output.
    end: Option<Reason>,
}

impl ConsoleLog {
    /// Creates a log that also writes to `mirror`.
    pub(super) fn new(mirror: Option<Console>) -> Self {
        let output = Self::default();
        output.shared.0.lock().mirror = mirror;
        output
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.shared.0.lock().kept).into_owned()
    }

    /// Returns the end offset of the first match, if any.
    pub(crate) fn find(&self, wanted: &mut TextSearch<'_>) -> Option<usize> {
        wanted.find_in(&self.shared.0.lock())
    }

    /// Returns the complete lines from offset `from`, and advances `from` past them.
    #[cfg(feature = "network")]
    pub(crate) fn lines_from(&self, from: &mut usize) -> String {
        let printed = self.shared.0.lock();
        let start = (*from).max(printed.dropped);
        let rest = printed.kept.get(start - printed.dropped..);
        let rest = rest.unwrap_or_default();
        let whole = rest.iter().rposition(|byte| *byte == b'\n');
        let whole = &rest[..whole.map_or(0, |end| end + 1)];
        *from = start + whole.len();
        String::from_utf8_lossy(whole).into_owned()
    }

    /// Builds the error for expected text that never appeared.
    pub(crate) fn unfinished_error(&self, wanted: &str, reason: Reason) -> Unfinished {
        let text = self.text();
        let lines: Vec<_> = text.lines().collect();
        Unfinished {
            wanted: wanted.to_owned(),
            reason,
            output: lines[lines.len().saturating_sub(ERROR_LINES)..].join("\n"),
        }
    }

    /// Blocks until `text` appears, the guest terminates or `limit` expires.
    pub(super) fn wait_for(&self, text: &str, limit: Duration) -> Result<(), Reason> {
        let until = Instant::now() + limit;
        let mut wanted = TextSearch::new(text, 0);
        let mut printed = self.shared.0.lock();
        loop {
            if wanted.find_in(&printed).is_some() {
                return Ok(());
            }
            if let Some(end) = printed.end {
                return Err(end);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Reason::TimeLimit(limit));
            }
            self.shared.1.wait_for(&mut printed, left);
        }
    }

    /// Records why the guest can produce no more output, or clears that reason, and wakes all
    /// waiters.
    pub(super) fn set_end(&self, end: Option<Reason>) {
        self.shared.0.lock().end = end;
        self.shared.1.notify_all();
    }

    /// Returns the retained part of `range`.
    pub(super) fn retained_text(&self, range: Range<usize>) -> String {
        let printed = self.shared.0.lock();
        let [start, end] = [range.start, range.end].map(|at| at.saturating_sub(printed.dropped));
        String::from_utf8_lossy(printed.kept.get(start..end).unwrap_or_default()).into_owned()
    }

    /// Returns the retained bytes, and offset `at` relative to them.
    pub(super) fn retained_bytes_and_offset(&self, at: usize) -> (Vec<u8>, usize) {
        let printed = self.shared.0.lock();
        (printed.kept.clone(), at.saturating_sub(printed.dropped))
    }

    pub(super) fn replace(&self, bytes: &[u8]) {
        let mut printed = self.shared.0.lock();
        printed.kept.clear();
        printed.kept.extend_from_slice(bytes);
        printed.dropped = 0;
    }

    pub(crate) fn len(&self) -> usize {
        self.shared.0.lock().len()
    }

    pub(crate) fn truncate(&self, length: usize) {
        let mut printed = self.shared.0.lock();
        printed.dropped = printed.dropped.min(length);
        let kept = length - printed.dropped;
        printed.kept.truncate(kept);
    }
}

impl ConsoleBuffer {
    fn len(&self) -> usize {
        self.dropped + self.kept.len()
    }
}

/// An incremental search in the console output.
pub(crate) struct TextSearch<'a> {
    text: &'a str,
    from: usize,
}

impl<'a> TextSearch<'a> {
    /// Searches for `text` from offset `from`.
    pub(crate) fn new(text: &'a str, from: usize) -> Self {
        Self { text, from }
    }

    /// Returns the end offset of the match. Each call rescans only the tail in which a match could
    /// have begun.
    fn find_in(&mut self, printed: &ConsoleBuffer) -> Option<usize> {
        let from = self.from.max(printed.dropped);
        let text = self.text.as_bytes();
        self.from = from.max((printed.len() + 1).saturating_sub(text.len()));
        let rest = printed.kept.get(from - printed.dropped..)?;
        if text.is_empty() {
            return Some(from);
        }
        let at = rest.windows(text.len()).position(|window| window == text)?;
        Some(from + at + text.len())
    }
}

impl Write for ConsoleLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut printed = self.shared.0.lock();
        printed.kept.extend_from_slice(bytes);
        if printed.kept.len() > 2 * RETAINED_BYTES {
            let old = printed.kept.len() - RETAINED_BYTES;
            printed.kept.drain(..old);
            printed.dropped += old;
        }
        if let Some(mirror) = &mut printed.mirror {
            // A closed mirror must not stop the guest.
            let _ = mirror.write_all(bytes);
        }
        self.shared.1.notify_all();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if let Some(mirror) = &mut self.shared.0.lock().mirror {
            let _ = mirror.flush();
        }
        Ok(())
    }
}

impl fmt::Debug for ConsoleLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output")
            .field("length", &self.len())
            .finish()
    }
}

/// The number of trailing console lines to include in an error.
const ERROR_LINES: usize = 20;
/// The amount of recent console output that is always retained. Tests use a small value to stay
/// fast.
const RETAINED_BYTES: usize = if cfg!(test) { 1 << 14 } else { 64 << 20 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_log_drops_oldest_output() {
        let mut output = ConsoleLog::default();
        output.write_all(b"first").unwrap();
        let block = vec![b'.'; RETAINED_BYTES];
        for _ in 0..2 {
            output.write_all(&block).unwrap();
        }
        output.write_all(b"last").unwrap();
        let length = 2 * RETAINED_BYTES + 9;
        assert_eq!(output.len(), length);
        let find = |text, from| output.find(&mut TextSearch::new(text, from));
        assert_eq!(find("first", 0), None);
        assert_eq!(find("last", 3), Some(length));
        assert_eq!(output.retained_text(length - 4..length), "last");
        let (kept, at) = output.retained_bytes_and_offset(length - 4);
        assert_eq!(kept[at..], *b"last");
        output.truncate(length - 4);
        assert_eq!(find("last", 0), None);
        output.truncate(2);
        assert_eq!((output.len(), output.text()), (2, String::new()));
    }

    #[test]
    fn wait_for_reports_match_exit_or_timeout() {
        let mut output = ConsoleLog::default();
        let waits = output.clone();
        let text = std::thread::spawn(move || waits.wait_for("ready", Duration::from_secs(60)));
        output.write_all(b"rea").unwrap();
        output.write_all(b"dy").unwrap();
        assert_eq!(text.join().unwrap(), Ok(()));
        let waits = output.clone();
        let never = std::thread::spawn(move || waits.wait_for("never", Duration::from_secs(60)));
        output.set_end(Some(Reason::Failed));
        assert_eq!(never.join().unwrap(), Err(Reason::Failed));
        output.set_end(None);
        let none = Duration::ZERO;
        assert_eq!(output.wait_for("never", none), Err(Reason::TimeLimit(none)));
    }
}
