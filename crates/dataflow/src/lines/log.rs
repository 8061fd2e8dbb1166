//! Files that grow, and are rotated, or copied and truncated, read as one log.

use std::fs::{self, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plain_lines::Format;

use super::checked::{Checked, last, remember};
use super::diagnostics::{LinesCut, Notes};
use super::rotated::{Next, Old, is_same, rotated, siblings, successor};
use super::{LINE_MAX, line_too_long};
use crate::TaskError;

/// The point up to which a log is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// To the end of the file, including a last line without an ending.
    End,
    /// To the current end of the file and of those that follow it.
    Now,
    /// Like `Now`, including a last line without an ending.
    Complete,
    /// Follows the log until the job is stopped.
    Stopped,
}

/// A file, and those that replace it by rotation.
#[derive(Debug)]
pub(super) struct Log {
    path: PathBuf,
    /// The old file that reading begins with.
    first: Option<PathBuf>,
    until: Until,
    notes: Notes,
    /// When the path last led to the file that is read.
    seen_there: Option<Instant>,
    restart_when_cut: bool,
    reader: Option<BufReader<Checked>>,
    /// Whether the format is detected; otherwise each line ends in LF.
    is_text: bool,
    /// The format of the file that is read.
    format: Format,
    /// The start of the next line, in the file that is read.
    offset: u64,
    /// The last bytes before `offset`, which identify the file.
    seen: Vec<u8>,
    /// The last line returned, or the beginning of the next one.
    line: Vec<u8>,
    given: bool,
    /// A new file has replaced the one that is read, which may have received more lines just
    /// before.
    replaced: bool,
    /// The inodes of the file that is read and of an empty new log, if no file is between them.
    adjacent: Option<(u64, u64)>,
    /// The length of the previous file, and its last bytes, until a line of the current one was
    /// returned.
    end: Option<(u64, Vec<u8>)>,
}

impl Log {
    pub(super) fn new(path: &Path, until: Until) -> Self {
        Self {
            path: path.into(),
            first: None,
            until,
            notes: Notes::default(),
            seen_there: None,
            restart_when_cut: false,
            reader: None,
            is_text: true,
            format: Format::default(),
            offset: 0,
            seen: Vec::new(),
            line: Vec::new(),
            given: false,
            replaced: false,
            adjacent: None,
            end: None,
        }
    }

    /// Starts with an old file of the log.
    #[cfg(feature = "unpack")]
    pub(super) fn since(self, old: &Path) -> Self {
        Self {
            first: Some(old.into()),
            ..self
        }
    }

    pub(super) fn restart_when_cut(self) -> Self {
        Self {
            restart_when_cut: true,
            ..self
        }
    }

    pub(super) fn on_note(self, take: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        Self {
            notes: Notes::new(take),
            ..self
        }
    }

    /// Splits the file at each LF alone, in every format.
    pub(super) fn bytes(self) -> Self {
        Self {
            is_text: false,
            ..self
        }
    }

    /// The format of the last line returned.
    pub(super) fn format(&self) -> Format {
        self.format
    }

    pub(super) fn until(&self) -> Until {
        self.until
    }

    /// The start of the next line.
    #[cfg(feature = "tcp")]
    pub(super) fn position(&self) -> u64 {
        self.offset
    }

    /// Reads the next line, if it is complete, and returns its offset in its file.
    pub(super) fn next(&mut self) -> io::Result<Option<u64>> {
        if std::mem::take(&mut self.given) {
            self.line.clear();
        }
        loop {
            if self.reader.is_none() {
                self.reader = Some(self.open()?);
                self.format = self.detect_format()?;
            } else if self.offset == 0 && self.is_text {
                // The file may have been too short to tell its format.
                let format = self.detect_format()?;
                if std::mem::replace(&mut self.format, format) != format {
                    self.line.clear();
                    self.reader = None;
                    continue;
                }
            }
            let Some(reader) = &mut self.reader else {
                return Ok(None);
            };
            // The beginning of an incomplete line stays in `line`.
            let mut read = 0;
            loop {
                let room = (LINE_MAX + 1).saturating_sub(self.line.len());
                let mut limited = reader.by_ref().take(room as u64);
                let more = limited.read_until(self.format.last_byte(), &mut self.line)?;
                read += more;
                if more == 0 || self.format.has_ended(&self.line) {
                    break;
                }
            }
            if self.format.has_ended(&self.line) {
                return Ok(Some(self.give()));
            }
            if self.line.len() > LINE_MAX {
                self.skip_hole()?;
                continue;
            }
            if reader.get_ref().has_changed() {
                // The file that now holds the lines contains this one, too.
                self.line.clear();
                self.reader = None;
                continue;
            }
            if self.until == Until::End {
                return Ok((!self.line.is_empty()).then(|| self.give()));
            }
            let may_have_more = read > 0 && self.until == Until::Stopped;
            if may_have_more || !self.is_replaced()? {
                self.replaced = false;
                let has_last = self.until == Until::Complete && !self.line.is_empty();
                return Ok(has_last.then(|| self.give()));
            }
            if !std::mem::replace(&mut self.replaced, true) {
                continue;
            }
            if !self.line.is_empty() {
                // No writer will complete the line any more.
                return Ok(Some(self.give()));
            }
            self.reader = Some(self.successor()?);
            self.replaced = false;
            self.end = Some((self.offset, last(&self.seen).to_vec()));
            self.offset = 0;
            self.seen.clear();
            self.format = self.detect_format()?;
        }
    }

    /// Removes the zeros at the beginning of an overlong line.
    fn skip_hole(&mut self) -> io::Result<()> {
        let zeros = self.line.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 || !self.is_text || !self.format.is_plain() {
            return Err(line_too_long(self.offset));
        }
        let (path, offset) = (self.path.display(), self.offset);
        if self.seen.last() != Some(&0) {
            self.notes.warn(&format!(
                "{path} has a hole at byte {offset}, which is skipped"
            ));
        }
        remember(&mut self.seen, &self.line[..zeros]);
        self.line.drain(..zeros);
        self.offset += zeros as u64;
        Ok(())
    }

    /// The last line returned, with its ending.
    pub(super) fn line(&self) -> &[u8] {
        &self.line
    }

    /// Detects the format by the first bytes of the file.
    fn detect_format(&self) -> io::Result<Format> {
        let Some(reader) = self.reader.as_ref().filter(|_| self.is_text) else {
            return Ok(Format::default());
        };
        let head = reader.get_ref().head()?;
        // After the first line the format is certain.
        let format = if self.until == Until::Stopped && self.offset == 0 {
            Format::of_growing(&head)
        } else {
            Format::of(&head)
        };
        format.map_err(io::Error::other)
    }

    pub(super) fn cursor(&self) -> Vec<u8> {
        let (offset, seen) = match &self.end {
            Some((end, seen)) => (*end, seen),
            None => (self.offset, &self.seen),
        };
        [&offset.to_le_bytes(), last(seen)].concat()
    }

    /// Continues from a cursor. Those of older releases are only an offset.
    pub(super) fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let (offset, seen) = cursor.split_first_chunk().ok_or(TaskError::Snapshot)?;
        self.offset = u64::from_le_bytes(*offset);
        self.seen = seen.to_vec();
        self.reader = None;
        self.line.clear();
        self.given = false;
        self.replaced = false;
        self.end = None;
        Ok(())
    }

    /// An error with the name of the file that was read.
    pub(super) fn failed(&self, error: io::Error) -> TaskError {
        let reader = self.reader.as_ref();
        let path = reader.map_or(&*self.path, |reader| reader.get_ref().path());
        TaskError::io(format!("reading {}", path.display()))(error)
    }

    fn give(&mut self) -> u64 {
        let begin = self.offset;
        self.offset += self.line.len() as u64;
        remember(&mut self.seen, &self.line);
        self.end = None;
        self.given = true;
        begin
    }

    /// Opens the file that contains the lines read so far, under its current name.
    fn open(&mut self) -> io::Result<BufReader<Checked>> {
        if let Some(end) = self.end.take() {
            (self.offset, self.seen) = end;
        }
        if let Some(first) = self.first.take().filter(|_| self.offset == 0) {
            let file = Checked::unpack(&first, 0, &[])?.ok_or(ErrorKind::NotFound)?;
            return Ok(BufReader::with_capacity(BUFFER, file));
        }
        let mut found = match Checked::open(&self.path, self.offset, &self.seen) {
            // The file was renamed, and the new one does not exist yet.
            Err(error) if error.kind() == ErrorKind::NotFound && self.offset > 0 => None,
            opened => opened?,
        };
        let mut packed = Vec::new();
        if found.is_none() && self.until != Until::End {
            for old in rotated(&self.path)? {
                match old.unpack() {
                    Some(_) => packed.push(old),
                    None => found = found.or_else(|| self.try_open(&old.path)),
                }
            }
        }
        if found.is_none() && self.until != Until::End && self.seen.len() >= SEEN_ANYWHERE {
            // The file may have any name, but no other file has the same lines at the same offset.
            let others = siblings(&self.path)?.into_iter();
            found = others
                .map(|(path, _)| path)
                .find_map(|path| self.try_open(&path));
        }
        if found.is_none() {
            // The newest compressed file probably has the last lines.
            let mut newest = packed.iter().rev().filter(|old| old.can_be_read());
            found = newest.find_map(|old| self.try_unpack(old));
        }
        if found.is_none() && self.restart_when_cut {
            self.offset = 0;
            self.seen.clear();
            found = Checked::open(&self.path, 0, &[])?;
        }
        let file = found.ok_or_else(|| {
            let unread = packed.iter().rev().find(|old| !old.can_be_read());
            self.lost(unread)
        })?;
        self.seen = file.before().to_vec();
        Ok(BufReader::with_capacity(BUFFER, file))
    }

    /// Opens an old file that may contain the lines read so far. Unreadable files are skipped.
    fn try_open(&mut self, path: &Path) -> Option<Checked> {
        let opened = Checked::open(path, self.offset, &self.seen);
        opened.unwrap_or_else(|error| self.skip_file(path, &error))
    }

    fn try_unpack(&mut self, old: &Old) -> Option<Checked> {
        let opened = Checked::unpack(&old.path, self.offset, &self.seen);
        opened.unwrap_or_else(|error| self.skip_file(&old.path, &error))
    }

    fn skip_file(&mut self, path: &Path, error: &io::Error) -> Option<Checked> {
        let name = path.display();
        self.notes.warn(&format!(
            "{name} cannot be read, and is passed over: {error}"
        ));
        None
    }

    /// The error if no file contains the lines read so far; the last compressed one may.
    fn lost(&self, packed: Option<&Old>) -> io::Error {
        let packed = packed.and_then(|old| Some((old.name(), old.unpack()?)));
        let cut = LinesCut::new(self.offset, packed);
        io::Error::new(ErrorKind::UnexpectedEof, cut)
    }

    /// Whether another file has replaced the one that is read, and is not empty: the writer has
    /// moved on.
    fn is_replaced(&mut self) -> io::Result<bool> {
        let Some(reader) = &self.reader else {
            return Ok(false);
        };
        let own = reader.get_ref().metadata()?;
        match fs::metadata(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            there => {
                let there = there?;
                let is_other = !is_same(&there, &own);
                if !is_other {
                    self.seen_there = Some(Instant::now());
                }
                if !is_other || there.len() > 0 {
                    return Ok(is_other);
                }
                // The new log is still empty, but there may be rotated files before it.
                let files = (own.ino(), there.ino());
                if self.adjacent == Some(files) {
                    return Ok(false);
                }
                let all = rotated(&self.path)?;
                let is_listed = all.iter().any(|old| is_same(&old.metadata, &own));
                let has_next = is_listed && matches!(successor(all, &own)?, Next::Old(_));
                self.adjacent = (!has_next).then_some(files);
                Ok(has_next)
            }
        }
    }

    /// The compressed copy that was made of the file that is read: its lines must not be read
    /// again.
    fn packed_since(&self, all: &[Old], own: &Metadata) -> Option<Metadata> {
        if self.offset == 0 || all.iter().any(|old| is_same(&old.metadata, own)) {
            return None;
        }
        let mut newest = all.iter().rev().filter(|old| old.can_be_read());
        let has_this = |old: &&Old| {
            let opened = Checked::unpack(&old.path, self.offset, &self.seen);
            opened.is_ok_and(|file| file.is_some())
        };
        newest.find(has_this).map(|old| old.metadata.clone())
    }

    /// Opens the file that was written after the one that is read.
    fn successor(&mut self) -> io::Result<BufReader<Checked>> {
        let all = rotated(&self.path)?;
        let next = match &self.reader {
            Some(reader) => {
                let own = reader.get_ref().metadata()?;
                let own = self.packed_since(&all, &own).unwrap_or(own);
                successor(all, &own)?
            }
            None => Next::Log,
        };
        let looked = self.seen_there.take();
        if matches!(next, Next::Unknown)
            && looked.is_none_or(|at| at.elapsed() > ROTATION_INTERVAL_MIN)
        {
            let path = self.path.display();
            self.notes.warn(&format!(
                "{path} was rotated, and the old file is gone or has a name that does not tell which one comes next. If it was rotated \
                 more than once since it was last read, lines are missing"
            ));
        }
        let old = match next {
            Next::Old(old) => Some(*old),
            Next::Log | Next::Unknown => None,
        };
        if let Some(old) = old.as_ref().filter(|old| old.can_be_read()) {
            let file = Checked::unpack(&old.path, 0, &[])?.ok_or(ErrorKind::NotFound)?;
            return Ok(BufReader::with_capacity(BUFFER, file));
        }
        if let Some((name, unpack)) = old
            .as_ref()
            .and_then(|old| Some((old.name(), old.unpack()?)))
        {
            let text = format!(
                "the log continues in {name}, which is packed: unpack it, as by `{unpack} {name}`"
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        let path = old.as_ref().map_or(&self.path, |old| &old.path);
        let file = Checked::open(path, 0, &[])?.ok_or(ErrorKind::NotFound)?;
        Ok(BufReader::with_capacity(BUFFER, file))
    }
}

const BUFFER: usize = 64 << 10;
/// Number of bytes that identify a file at any offset.
const SEEN_ANYWHERE: usize = 64;
/// A log is not rotated twice within this time.
const ROTATION_INTERVAL_MIN: Duration = Duration::from_millis(50);
