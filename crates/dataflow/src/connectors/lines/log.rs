//! Reads a growing file and its rotated predecessors as one continuous log.

use std::fs::{self, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plain_lines::Format;

use super::checked::{CheckedReader, append_to_tail, fingerprint};
use super::diagnostics::{LogTruncated, WarningHandler};
use super::rotated::{
    RotatedFile, Successor, is_same_inode, list_rotated_files, siblings, successor,
};
use super::{LINE_MAX, line_too_long};
use crate::TaskError;

/// The point up to which a log is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadLimit {
    /// Reads to the end of the file, including an unterminated last line.
    End,
    /// Reads to the current end of the log, following any rotations.
    Now,
    /// Reads to the current end of the log like `Now`, but also returns an unterminated last line.
    Complete,
    /// Keeps waiting for new lines until the job is stopped.
    Stopped,
}

/// A line reader that follows a log file across rotations.
#[derive(Debug)]
pub(super) struct Log {
    path: PathBuf,
    /// The rotated file at which reading starts.
    first: Option<PathBuf>,
    until: ReadLimit,
    /// Under [`ReadLimit::End`], the time without a change after which the file counts as complete.
    settles_after: Option<Duration>,
    warnings: WarningHandler,
    /// When `path` was last observed to refer to the open file.
    last_seen_at_path: Option<Instant>,
    restart_on_truncation: bool,
    reader: Option<BufReader<CheckedReader>>,
    /// Whether to detect the encoding and line endings. If not, lines are split at LF.
    is_text: bool,
    /// The text format of the open file.
    format: Format,
    /// The offset of the next line in the open file.
    offset: u64,
    /// The last bytes before `offset`, which identify the file.
    tail: Vec<u8>,
    /// The last line returned, or the beginning of the next one.
    line: Vec<u8>,
    is_line_consumed: bool,
    /// Whether a new file has replaced the open file. The open file is then read once more, because
    /// lines may have been appended just before the rotation.
    replaced: bool,
    /// The inodes of the open file and of a new, empty log, once no rotated file is known to lie
    /// between them. This avoids rescanning the directory.
    adjacent_inodes: Option<(u64, u64)>,
    /// The length and last bytes of the previous file. They serve as the cursor until a line has
    /// been read from the current file.
    previous_file_end: Option<(u64, Vec<u8>)>,
}

impl Log {
    pub(super) fn new(path: &Path, until: ReadLimit) -> Self {
        Self {
            path: path.into(),
            first: None,
            until,
            settles_after: None,
            warnings: WarningHandler::default(),
            last_seen_at_path: None,
            restart_on_truncation: false,
            reader: None,
            is_text: true,
            format: Format::default(),
            offset: 0,
            tail: Vec::new(),
            line: Vec::new(),
            is_line_consumed: false,
            replaced: false,
            adjacent_inodes: None,
            previous_file_end: None,
        }
    }

    /// Starts reading at a rotated file instead of the active log.
    #[cfg(feature = "unpack")]
    pub(super) fn starting_at(self, old: &Path) -> Self {
        Self {
            first: Some(old.into()),
            ..self
        }
    }

    pub(super) fn settling_after(self, time: Duration) -> Self {
        Self {
            settles_after: Some(time),
            ..self
        }
    }

    /// Returns whether the last read has held back a line because the file has not settled.
    pub(super) fn awaits_line_ending(&self) -> bool {
        self.settles_after.is_some() && !self.is_line_consumed && !self.line.is_empty()
    }

    pub(super) fn restart_on_truncation(self) -> Self {
        Self {
            restart_on_truncation: true,
            ..self
        }
    }

    pub(super) fn on_warning(self, callback: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        Self {
            warnings: WarningHandler::new(callback),
            ..self
        }
    }

    /// Disables format detection, so that lines are split only at LF.
    pub(super) fn bytes(self) -> Self {
        Self {
            is_text: false,
            ..self
        }
    }

    /// Returns the text format of the most recently read line.
    pub(super) fn format(&self) -> Format {
        self.format
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn read_limit(&self) -> ReadLimit {
        self.until
    }

    /// Returns the file offset of the next line.
    #[cfg(feature = "tcp")]
    pub(super) fn position(&self) -> u64 {
        self.offset
    }

    /// Reads the next complete line into the buffer that [`line`](Self::line) returns. Returns the
    /// line's file offset, or `None` if no line is available.
    pub(super) fn read_line(&mut self) -> io::Result<Option<u64>> {
        if std::mem::take(&mut self.is_line_consumed) {
            self.line.clear();
        }
        loop {
            if self.reader.is_none() {
                self.reader = Some(self.open()?);
                self.format = self.detect_format()?;
                self.check_last_line_was_whole()?;
            } else if self.offset == 0 && self.is_text {
                // Detect the format again, because the file may have been too short the last time.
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
            // Append to `self.line`, which may already hold the start of an incomplete line.
            let mut read = 0;
            loop {
                let remaining = (LINE_MAX + 1).saturating_sub(self.line.len());
                let mut limited = reader.by_ref().take(remaining as u64);
                let more = limited.read_until(self.format.last_byte(), &mut self.line)?;
                read += more;
                if more == 0 || self.format.has_ended(&self.line) {
                    break;
                }
            }
            if self.format.has_ended(&self.line) {
                return Ok(Some(self.consume_line()));
            }
            if self.line.len() > LINE_MAX {
                self.skip_hole()?;
                continue;
            }
            if reader.get_ref().has_changed() {
                // The file was truncated. Reopen its rotated copy, which also has the partial line.
                self.line.clear();
                self.reader = None;
                continue;
            }
            if self.until == ReadLimit::End {
                let has_last = !self.line.is_empty() && self.has_settled()?;
                return Ok(has_last.then(|| self.consume_line()));
            }
            let may_have_more = read > 0 && self.until == ReadLimit::Stopped;
            if may_have_more || !self.is_replaced()? {
                self.replaced = false;
                let has_last = self.until == ReadLimit::Complete && !self.line.is_empty();
                return Ok(has_last.then(|| self.consume_line()));
            }
            // Read the old file once more: lines may have been appended just before the rotation.
            if !std::mem::replace(&mut self.replaced, true) {
                continue;
            }
            if !self.line.is_empty() {
                // The file has been rotated, so its unterminated last line will never be completed.
                return Ok(Some(self.consume_line()));
            }
            self.reader = Some(self.open_successor()?);
            self.replaced = false;
            self.previous_file_end = Some((self.offset, fingerprint(&self.tail).to_vec()));
            self.offset = 0;
            self.tail.clear();
            self.format = self.detect_format()?;
        }
    }

    fn has_settled(&self) -> io::Result<bool> {
        let Some((reader, settles_after)) = self.reader.as_ref().zip(self.settles_after) else {
            return Ok(true);
        };
        // A time far in the future was not set by a write that is still going on.
        let age = reader.get_ref().metadata()?.modified()?.elapsed();
        Ok(age.unwrap_or_else(|ahead| ahead.duration()) >= settles_after)
    }

    /// Fails if a file has grown after it had settled in the middle of a line.
    fn check_last_line_was_whole(&self) -> io::Result<()> {
        let Some(reader) = self
            .reader
            .as_ref()
            .filter(|_| self.settles_after.is_some())
        else {
            return Ok(());
        };
        let is_after_hole = self.format.is_plain() && self.tail.last() == Some(&0);
        let is_at_line = self.offset == 0 || is_after_hole || self.format.has_ended(&self.tail);
        if is_at_line || reader.get_ref().metadata()?.len() <= self.offset {
            return Ok(());
        }
        let text = format!(
            "it has grown after its unterminated last line was read, up to byte {}. Move it away, \
             call DirectoryLines::skip_vanished, and deliver its other lines in a new file",
            self.offset
        );
        Err(io::Error::new(ErrorKind::InvalidData, text))
    }

    /// Skips a hole in the file, which appears as leading zero bytes in an overlong line.
    fn skip_hole(&mut self) -> io::Result<()> {
        let zeros = self.line.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 || !self.is_text || !self.format.is_plain() {
            return Err(line_too_long(self.offset));
        }
        let (path, offset) = (self.path.display(), self.offset);
        if self.tail.last() != Some(&0) {
            self.warnings.warn(&format!(
                "{path} has a hole at byte {offset}, which is skipped"
            ));
        }
        append_to_tail(&mut self.tail, &self.line[..zeros]);
        self.line.drain(..zeros);
        self.offset += zeros as u64;
        Ok(())
    }

    /// Returns the most recently read line, including its line ending.
    pub(super) fn line(&self) -> &[u8] {
        &self.line
    }

    /// Detects the format by the first bytes of the file.
    fn detect_format(&self) -> io::Result<Format> {
        let Some(reader) = self.reader.as_ref().filter(|_| self.is_text) else {
            return Ok(Format::default());
        };
        let head = reader.get_ref().head()?;
        // The format of a growing file remains uncertain until its first line is complete.
        let may_grow = self.until == ReadLimit::Stopped || !self.has_settled()?;
        let format = if may_grow && self.offset == 0 {
            Format::of_growing(&head)
        } else {
            Format::of(&head)
        };
        format.map_err(io::Error::other)
    }

    pub(super) fn cursor(&self) -> Vec<u8> {
        let (offset, tail) = match &self.previous_file_end {
            Some((length, tail)) => (*length, tail),
            None => (self.offset, &self.tail),
        };
        [&offset.to_le_bytes(), fingerprint(tail)].concat()
    }

    /// Resumes from a cursor. Cursors from older releases contain an offset but no fingerprint.
    pub(super) fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let (offset, tail) = cursor.split_first_chunk().ok_or(TaskError::Snapshot)?;
        self.offset = u64::from_le_bytes(*offset);
        self.tail = tail.to_vec();
        self.reader = None;
        self.line.clear();
        self.is_line_consumed = false;
        self.replaced = false;
        self.previous_file_end = None;
        Ok(())
    }

    /// Wraps an I/O error with the name of the file being read.
    pub(super) fn read_error(&self, error: io::Error) -> TaskError {
        let reader = self.reader.as_ref();
        let path = reader.map_or(&*self.path, |reader| reader.get_ref().path());
        TaskError::io(format!("reading {}", path.display()))(error)
    }

    /// Advances past the buffered line, and returns its offset.
    fn consume_line(&mut self) -> u64 {
        let begin = self.offset;
        self.offset += self.line.len() as u64;
        append_to_tail(&mut self.tail, &self.line);
        self.previous_file_end = None;
        self.is_line_consumed = true;
        begin
    }

    /// Opens the file that contains the lines read so far, under its current name.
    fn open(&mut self) -> io::Result<BufReader<CheckedReader>> {
        if let Some(previous_file_end) = self.previous_file_end.take() {
            (self.offset, self.tail) = previous_file_end;
        }
        if let Some(first) = self.first.take().filter(|_| self.offset == 0) {
            let file =
                CheckedReader::open_compressed(&first, 0, &[])?.ok_or(ErrorKind::NotFound)?;
            return Ok(BufReader::with_capacity(BUFFER_BYTES, file));
        }
        let mut found = match CheckedReader::open(&self.path, self.offset, &self.tail) {
            // The log has been rotated, and the new log file does not exist yet.
            Err(error) if error.kind() == ErrorKind::NotFound && self.offset > 0 => None,
            opened => opened?,
        };
        let mut compressed = Vec::new();
        if found.is_none() && self.until != ReadLimit::End {
            for old in list_rotated_files(&self.path)? {
                match old.decompressor() {
                    Some(_) => compressed.push(old),
                    None => found = found.or_else(|| self.try_open(&old.path)),
                }
            }
        }
        if found.is_none()
            && self.until != ReadLimit::End
            && self.tail.len() >= FINGERPRINT_BYTES_MIN
        {
            // No rotated file matches, so search all files in the directory for one that contains
            // the last bytes read.
            let others = siblings(&self.path)?.into_iter();
            found = others
                .map(|(path, _)| path)
                .find_map(|path| self.try_open(&path));
        }
        if found.is_none() {
            // Try the compressed files from newest to oldest, because the newest most likely
            // contains the last lines read.
            let mut newest = compressed.iter().rev().filter(|old| old.can_decompress());
            found = newest.find_map(|old| self.try_open_compressed(old));
        }
        if found.is_none() && self.restart_on_truncation {
            self.offset = 0;
            self.tail.clear();
            found = CheckedReader::open(&self.path, 0, &[])?;
        }
        let file = found.ok_or_else(|| {
            let unread = compressed.iter().rev().find(|old| !old.can_decompress());
            self.truncation_error(unread)
        })?;
        self.tail = file.preceding_bytes().to_vec();
        Ok(BufReader::with_capacity(BUFFER_BYTES, file))
    }

    /// Opens an old file that may contain the lines read so far. Unreadable files are skipped.
    fn try_open(&mut self, path: &Path) -> Option<CheckedReader> {
        let opened = CheckedReader::open(path, self.offset, &self.tail);
        opened.unwrap_or_else(|error| self.skip_file(path, &error))
    }

    fn try_open_compressed(&mut self, old: &RotatedFile) -> Option<CheckedReader> {
        let opened = CheckedReader::open_compressed(&old.path, self.offset, &self.tail);
        opened.unwrap_or_else(|error| self.skip_file(&old.path, &error))
    }

    fn skip_file(&mut self, path: &Path, error: &io::Error) -> Option<CheckedReader> {
        let name = path.display();
        self.warnings
            .warn(&format!("{name} cannot be read, and is skipped: {error}"));
        None
    }

    /// Builds the error for a truncated log, naming a compressed file that may hold its lines.
    fn truncation_error(&self, compressed: Option<&RotatedFile>) -> io::Error {
        let compressed = compressed.and_then(|old| Some((old.name(), old.decompressor()?)));
        let cut = LogTruncated::new(self.offset, compressed);
        io::Error::new(ErrorKind::UnexpectedEof, cut)
    }

    /// Returns whether the writer has moved on from the open file to a newer file. A new log that
    /// is still empty does not count.
    fn is_replaced(&mut self) -> io::Result<bool> {
        let Some(reader) = &self.reader else {
            return Ok(false);
        };
        let current = reader.get_ref().metadata()?;
        match fs::metadata(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            at_path => {
                let at_path = at_path?;
                let is_other = !is_same_inode(&at_path, &current);
                if !is_other {
                    self.last_seen_at_path = Some(Instant::now());
                }
                if !is_other || at_path.len() > 0 {
                    return Ok(is_other);
                }
                // The new log is still empty. Check whether any rotated files lie between it and
                // the open file.
                let files = (current.ino(), at_path.ino());
                if self.adjacent_inodes == Some(files) {
                    return Ok(false);
                }
                let all = list_rotated_files(&self.path)?;
                let is_listed = all.iter().any(|old| is_same_inode(&old.metadata, &current));
                let has_next =
                    is_listed && matches!(successor(all, &current)?, Successor::RotatedFile(_));
                self.adjacent_inodes = (!has_next).then_some(files);
                Ok(has_next)
            }
        }
    }

    /// Finds the compressed copy of the open file, so that its lines are not read a second time.
    fn find_compressed_copy(&self, all: &[RotatedFile], current: &Metadata) -> Option<Metadata> {
        if self.offset == 0 || all.iter().any(|old| is_same_inode(&old.metadata, current)) {
            return None;
        }
        let mut newest = all.iter().rev().filter(|old| old.can_decompress());
        let has_this = |old: &&RotatedFile| {
            let opened = CheckedReader::open_compressed(&old.path, self.offset, &self.tail);
            opened.is_ok_and(|file| file.is_some())
        };
        newest.find(has_this).map(|old| old.metadata.clone())
    }

    /// Opens the file that follows the open file in rotation order.
    fn open_successor(&mut self) -> io::Result<BufReader<CheckedReader>> {
        let all = list_rotated_files(&self.path)?;
        let next = match &self.reader {
            Some(reader) => {
                let current = reader.get_ref().metadata()?;
                let current = self.find_compressed_copy(&all, &current).unwrap_or(current);
                successor(all, &current)?
            }
            None => Successor::Log,
        };
        let last_seen = self.last_seen_at_path.take();
        if matches!(next, Successor::Unknown)
            && last_seen.is_none_or(|at| at.elapsed() > ROTATION_INTERVAL_MIN)
        {
            let path = self.path.display();
            self.warnings.warn(&format!(
                "{path} was rotated, and the old file is gone or has a name that does not tell \
                 which one comes next. If it was rotated more than once since it was last read, \
                 lines are missing"
            ));
        }
        let old = match next {
            Successor::RotatedFile(old) => Some(*old),
            Successor::Log | Successor::Unknown => None,
        };
        if let Some(old) = old.as_ref().filter(|old| old.can_decompress()) {
            let file =
                CheckedReader::open_compressed(&old.path, 0, &[])?.ok_or(ErrorKind::NotFound)?;
            return Ok(BufReader::with_capacity(BUFFER_BYTES, file));
        }
        if let Some((name, command)) = old
            .as_ref()
            .and_then(|old| Some((old.name(), old.decompressor()?)))
        {
            let text = format!(
                "the log continues in {name}, which is compressed: unpack it with `{command} \
                 {name}`"
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        let path = old.as_ref().map_or(&self.path, |old| &old.path);
        let file = CheckedReader::open(path, 0, &[])?.ok_or(ErrorKind::NotFound)?;
        Ok(BufReader::with_capacity(BUFFER_BYTES, file))
    }
}

const BUFFER_BYTES: usize = 64 << 10;
/// Minimum fingerprint length for recognizing a file regardless of its name.
const FINGERPRINT_BYTES_MIN: usize = 64;
/// We assume that a log is never rotated twice within this interval.
const ROTATION_INTERVAL_MIN: Duration = Duration::from_millis(50);
