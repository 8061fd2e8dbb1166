//! Reads a growing file and its rotated predecessors as one continuous log.

use std::fs::{self, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use checked_unpack::Compression;
use plain_lines::{HEAD_BYTES, TextError};

use super::checked::{CheckedReader, append_to_tail, fingerprint};
use super::rotated::{RotatedFile, RotatedFiles, Rotation, is_same_inode, modified_at, siblings};
use super::{LINE_MAX, LogTruncated, line_too_long};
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
            options: LogOptions::default(),
            until,
            reader: None,
            offset: 0,
            tail: Vec::new(),
            line: Vec::new(),
            is_line_consumed: false,
            replaced: false,
            adjacent_inodes: None,
            previous_file_end: None,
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
                self.check_is_text()?;
                self.check_last_line_was_whole()?;
            } else if self.offset == 0 {
                // The file may have been too short to tell the last time.
                self.check_is_text()?;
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
        }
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
        let is_at_line = self.offset == 0 || matches!(self.tail.last(), Some(b'\n' | 0));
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
        if zeros == 0 || self.options.bytes {
            return Err(line_too_long(self.offset));
        }
        if self.tail.last() != Some(&0) {
            let path = self.path.display();
            log::warn!(
                "{path} has a hole at byte {}, which is skipped",
                self.offset
            );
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

    /// Fails if the first bytes of the file show that it has no lines of UTF-8.
    fn check_is_text(&self) -> io::Result<()> {
        let Some(reader) = self.reader.as_ref().filter(|_| !self.options.bytes) else {
            return Ok(());
        };
        let head = reader.get_ref().head()?;
        let may_grow = self.until == ReadLimit::Stopped || !self.has_settled()?;
        let is_in_first_line = may_grow && self.offset == 0 && head.len() < HEAD_BYTES;
        match plain_lines::opening(&head) {
            // A progress bar may yet be followed by LF.
            Err(TextError::CarriageReturns) if is_in_first_line => Ok(()),
            checked => checked.map(drop).map_err(io::Error::other),
        }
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
        let first = self.options.starting_at.take();
        if let Some(first) = first.filter(|_| self.offset == 0) {
            return from_beginning(CheckedReader::open_rotated(&first, 0, &[]));
        }
        let mut found = match CheckedReader::open(&self.path, self.offset, &self.tail) {
            // The log has been rotated, and the new log file does not exist yet.
            Err(error) if error.kind() == ErrorKind::NotFound && self.offset > 0 => None,
            opened => opened?,
        };
        if found.is_none() && self.until != ReadLimit::End {
            found = self.find_rotated()?;
        }
        if found.is_none() && self.options.restart_on_truncation {
            self.offset = 0;
            self.tail.clear();
            found = CheckedReader::open(&self.path, 0, &[])?;
        }
        let offset = self.offset;
        let file = found
            .ok_or_else(|| io::Error::new(ErrorKind::UnexpectedEof, LogTruncated { offset }))?;
        self.tail = file.preceding_bytes().to_vec();
        Ok(BufReader::with_capacity(BUFFER_BYTES, file))
    }

    fn rotated_files(&self) -> io::Result<RotatedFiles> {
        RotatedFiles::list(&self.path, self.options.rotated_as.as_ref())
    }

    /// Opens the other file that contains the lines read so far.
    fn find_rotated(&self) -> io::Result<Option<CheckedReader>> {
        // The newest file is the most likely one.
        for old in self.rotated_files()?.files.iter().rev() {
            if let Some(file) = CheckedReader::open_rotated(&old.path, self.offset, &self.tail)? {
                return Ok(Some(file));
            }
        }
        if self.tail.len() < FINGERPRINT_BYTES_MIN {
            return Ok(None);
        }
        // The file may have any name. Other programs' files need not be readable.
        let mut others = siblings(&self.path)?.into_iter();
        Ok(
            others
                .find_map(|(path, _)| CheckedReader::open(&path, self.offset, &self.tail).ok()?),
        )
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
                if !is_other || at_path.len() > 0 {
                    return Ok(is_other);
                }
                // The new log is still empty. Check whether any rotated files lie between it and
                // the open file.
                let files = (current.ino(), at_path.ino());
                if self.adjacent_inodes == Some(files) {
                    return Ok(false);
                }
                let has_next = self.successor(&current)?.is_some();
                self.adjacent_inodes = (!has_next).then_some(files);
                Ok(has_next)
            }
        }
    }

    /// Returns the place of the open file among the rotated ones, or that of its compressed copy.
    fn index_among(&self, files: &[RotatedFile], current: &Metadata) -> io::Result<Option<usize>> {
        let index = files
            .iter()
            .position(|old| is_same_inode(&old.metadata, current));
        // Any file begins like an empty one.
        if index.is_some() || self.offset == 0 {
            return Ok(index);
        }
        for (index, old) in files.iter().enumerate().rev() {
            let is_compressed = Compression::of_name(&old.path).is_some();
            if is_compressed
                && CheckedReader::open_rotated(&old.path, self.offset, &self.tail)?.is_some()
            {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the rotated file that follows the open file, or `None` if the log itself does.
    fn successor(&self, current: &Metadata) -> io::Result<Option<RotatedFile>> {
        let rotated = self.rotated_files()?;
        let may_skip = self.options.skip_missing_files;
        let Some(index) = self.index_among(&rotated.files, current)? else {
            // An empty file has no fingerprint by which its compressed copy could be found.
            if !may_skip && self.offset > 0 {
                return Err(io::Error::other(UNKNOWN_ROTATION));
            }
            let is_later = |old: &RotatedFile| modified_at(&old.metadata) > modified_at(current);
            return Ok(rotated.files.into_iter().find(is_later));
        };
        rotated.check_order(index)?;
        if !may_skip && rotated.has_gap_after(index) {
            return Err(io::Error::other(MISSING_FILE));
        }
        Ok(rotated.files.into_iter().nth(index + 1))
    }

    /// Opens the file that follows the open file in rotation order.
    fn open_successor(&self) -> io::Result<BufReader<CheckedReader>> {
        let next = match &self.reader {
            Some(reader) => self.successor(&reader.get_ref().metadata()?)?,
            None => None,
        };
        from_beginning(match next {
            Some(old) => CheckedReader::open_rotated(&old.path, 0, &[]),
            None => CheckedReader::open(&self.path, 0, &[]),
        })
    }
}

fn from_beginning(
    opened: io::Result<Option<CheckedReader>>,
) -> io::Result<BufReader<CheckedReader>> {
    let file = opened?.ok_or(ErrorKind::NotFound)?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, file))
}

const BUFFER_BYTES: usize = 64 << 10;
/// Minimum fingerprint length for recognizing a file regardless of its name.
const FINGERPRINT_BYTES_MIN: usize = 64;
const UNKNOWN_ROTATION: &str = "the log was rotated, and this file is gone or has an unexpected \
    name, so it is unknown which one comes next. State the names with Lines::rotated_as, or accept \
    a loss with Lines::skip_missing_files";
const MISSING_FILE: &str = "the rotated file that follows it is missing. Put that back, or accept \
    the loss with Lines::skip_missing_files";
