//! Reads a growing file and its rotated predecessors as one continuous log.

mod switching;

use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use plain_lines::{HEAD_BYTES, TextError};

use super::checked::{CheckedReader, append_to_tail};
use super::cursor::Cursor;
use super::previous::PreviousFile;
use super::rotated::Rotation;
use super::search::LogFiles;
use super::{LINE_MAX, line_too_long};
use crate::TaskError;

/// How often a read is tried that a rotation interferes with.
const ATTEMPTS: usize = 16;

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

/// What the methods of [`Lines`](super::Lines) with these names have set.
#[derive(Debug, Default)]
pub(super) struct LogOptions {
    pub(super) rotated_as: Option<Rotation>,
    pub(super) starting_at: Option<PathBuf>,
    pub(super) settling_after: Option<Duration>,
    pub(super) restart_on_truncation: bool,
    pub(super) skip_missing_files: bool,
    pub(super) bytes: bool,
}

/// A line reader that follows a log file across rotations.
#[derive(Debug)]
pub(super) struct Log {
    path: PathBuf,
    pub(super) options: LogOptions,
    until: ReadLimit,
    reader: Option<BufReader<CheckedReader>>,
    previous: Option<PreviousFile>,
    cursor: Cursor,
    /// The last line returned, or the beginning of the next one.
    line: Vec<u8>,
    is_line_consumed: bool,
    /// The last line returned, if it came from the previous file.
    late_line: Option<Vec<u8>>,
    /// Whether a new file has replaced the open file. The open file is then read once more, because
    /// lines may have been appended just before the rotation.
    replaced: bool,
    /// The time of the rotated files' directory when the open file was looked for.
    searched_at: Option<SystemTime>,
    /// That time when no rotated file was found to follow the open file.
    newest_at: Option<SystemTime>,
}

impl Log {
    pub(super) fn new(path: &Path, until: ReadLimit) -> Self {
        Self {
            path: path.into(),
            options: LogOptions::default(),
            until,
            reader: None,
            previous: None,
            cursor: Cursor::default(),
            line: Vec::new(),
            is_line_consumed: false,
            late_line: None,
            replaced: false,
            searched_at: None,
            newest_at: None,
        }
    }

    /// Returns whether the last read has held back a line because the file has not settled.
    pub(super) fn awaits_line_ending(&self) -> bool {
        self.options.settling_after.is_some() && !self.is_line_consumed && !self.line.is_empty()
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
        self.cursor.position.offset
    }

    /// Reads the next complete line into the buffer that [`line`](Self::line) returns. Returns the
    /// line's file offset, or `None` if no line is available.
    pub(super) fn read_line(&mut self) -> io::Result<Option<u64>> {
        if std::mem::take(&mut self.is_line_consumed) {
            self.line.clear();
        }
        // A log that is filled, copied and truncated between two reads looks unchanged.
        let may_miss_copy = self.cursor.position.offset == 0 && self.cursor.origin.is_some();
        if may_miss_copy && self.has_directory_changed_since(self.searched_at) {
            self.line.clear();
            self.reader = None;
        }
        let is_in_previous = self.late_line.take().is_some();
        // A file may be renamed or compressed between its listing and its opening.
        for _ in 1..ATTEMPTS {
            match self.read_next(is_in_previous) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => return result,
            }
        }
        self.read_next(is_in_previous)
    }

    fn read_next(&mut self, is_in_previous: bool) -> io::Result<Option<u64>> {
        loop {
            if self.reader.is_none() {
                self.open()?;
                self.check_is_text()?;
                self.check_last_line_was_whole()?;
            } else if self.cursor.position.offset == 0 {
                // The file may have been too short to tell the last time.
                self.check_is_text()?;
            }
            // The rest of the previous file is older than what the open file gains from now on.
            if (is_in_previous || self.cursor.position.offset == 0)
                && let Some(offset) = self.read_late_line(false)?
            {
                return Ok(Some(offset));
            }
            let Some(reader) = &mut self.reader else {
                return Ok(None);
            };
            // Append to `self.line`, which may already hold the start of an incomplete line.
            let remaining = (LINE_MAX + 1).saturating_sub(self.line.len());
            let mut limited = reader.by_ref().take(remaining as u64);
            let read = limited.read_until(b'\n', &mut self.line)?;
            if self.line.ends_with(b"\n") {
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
            let has_previous_ended = self.replaced || self.until == ReadLimit::Complete;
            if let Some(offset) = self.read_late_line(has_previous_ended)? {
                return Ok(Some(offset));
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
            if self.return_to_original()? {
                continue;
            }
            if !self.line.is_empty() {
                // The file has been rotated, so its unterminated last line will never be completed.
                return Ok(Some(self.consume_line()));
            }
            self.open_successor()?;
        }
    }

    fn read_late_line(&mut self, has_ended: bool) -> io::Result<Option<u64>> {
        let (Some(file), Some(origin)) = (&mut self.previous, &mut self.cursor.origin) else {
            return Ok(None);
        };
        let Some(position) = &mut origin.previous else {
            return Ok(None);
        };
        let is_deleted = file.metadata()?.nlink() == 0;
        if let Some(line) = file.read_line(position, has_ended || is_deleted)? {
            // The file may now be unlike the others, which a place only says of its landmark.
            if !origin.place.follows_landmark()
                && let Some(reader) = &self.reader
            {
                let files = LogFiles::list(&self.path, self.options.rotated_as.as_ref())?;
                if files.check_unchanged().is_ok()
                    && let Some(current) = files.origin_of(reader.get_ref(), None)
                {
                    origin.place = current.place;
                }
            }
            self.late_line = Some(line.bytes);
            return Ok(Some(line.offset));
        }
        // A deleted file that is open keeps its space on the disk.
        if is_deleted {
            self.previous = None;
        }
        Ok(None)
    }

    fn has_settled(&self) -> io::Result<bool> {
        let Some((reader, settles_after)) = self.reader.as_ref().zip(self.options.settling_after)
        else {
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
            .filter(|_| self.options.settling_after.is_some())
        else {
            return Ok(());
        };
        // A zero is the end of a hole.
        let is_at_line = self.cursor.position.offset == 0
            || matches!(self.cursor.position.tail.last(), Some(b'\n' | 0));
        if is_at_line || reader.get_ref().metadata()?.len() <= self.cursor.position.offset {
            return Ok(());
        }
        let text = format!(
            "it has grown after its unterminated last line was read, up to byte {}. Move it away, \
             call DirectoryLines::skip_vanished, and deliver its other lines in a new file",
            self.cursor.position.offset
        );
        Err(io::Error::new(ErrorKind::InvalidData, text))
    }

    /// Skips a hole in the file, which appears as leading zero bytes in an overlong line.
    fn skip_hole(&mut self) -> io::Result<()> {
        let zeros = self.line.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 || self.options.bytes {
            return Err(line_too_long(self.cursor.position.offset));
        }
        if self.cursor.position.tail.last() != Some(&0) {
            let path = self.path.display();
            log::warn!(
                "{path} has a hole at byte {}, which is skipped",
                self.cursor.position.offset
            );
        }
        append_to_tail(&mut self.cursor.position.tail, &self.line[..zeros]);
        self.line.drain(..zeros);
        self.cursor.position.offset += zeros as u64;
        Ok(())
    }

    /// Returns the most recently read line, including its line ending.
    pub(super) fn line(&self) -> &[u8] {
        self.late_line.as_ref().unwrap_or(&self.line)
    }

    /// Fails if the first bytes of the file show that it has no lines of UTF-8.
    fn check_is_text(&self) -> io::Result<()> {
        let Some(reader) = self.reader.as_ref().filter(|_| !self.options.bytes) else {
            return Ok(());
        };
        let head = reader.get_ref().head()?;
        let may_grow = self.until == ReadLimit::Stopped || !self.has_settled()?;
        let is_in_first_line =
            may_grow && self.cursor.position.offset == 0 && head.len() < HEAD_BYTES;
        match plain_lines::opening(&head) {
            // A progress bar may yet be followed by LF.
            Err(TextError::CarriageReturns) if is_in_first_line => Ok(()),
            checked => checked.map(drop).map_err(io::Error::other),
        }
    }

    pub(super) fn cursor(&self) -> Vec<u8> {
        self.cursor.to_bytes()
    }

    pub(super) fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.cursor = Cursor::from_bytes(cursor)?;
        self.reader = None;
        self.previous = None;
        self.line.clear();
        self.is_line_consumed = false;
        self.replaced = false;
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
        let begin = self.cursor.position.offset;
        self.cursor.position.offset += self.line.len() as u64;
        append_to_tail(&mut self.cursor.position.tail, &self.line);
        if let Some(origin) = &mut self.cursor.origin {
            origin.extend_head(&self.line);
        }
        self.is_line_consumed = true;
        begin
    }
}
