//! Decides which file of a log is read next.

use std::fs::{self, Metadata};
use std::io::{self, BufReader, ErrorKind};
use std::time::SystemTime;

use checked_unpack::Compression;

use super::{Log, ReadLimit};
use crate::connectors::lines::LogTruncated;
use crate::connectors::lines::checked::{CheckedReader, Position};
use crate::connectors::lines::cursor::Cursor;
use crate::connectors::lines::previous::PreviousFile;
use crate::connectors::lines::rotated::{
    RotatedFile, RotatedFiles, directory_time, is_copy, is_same_inode, modified_at,
};
use crate::connectors::lines::search::LogFiles;

impl Log {
    /// Opens the file that contains the lines read so far, under its current name.
    pub(super) fn open(&mut self) -> io::Result<()> {
        let Position { offset, tail } = &self.cursor.position;
        let is_first_start = *offset == 0 && self.cursor.origin.is_none();
        let searched_at = self.directory_time();
        let files = match self.until {
            ReadLimit::End => None,
            _ => Some(LogFiles::list(
                &self.path,
                self.options.rotated_as.as_ref(),
            )?),
        };
        let first = self.options.starting_at.as_ref().filter(|_| is_first_start);
        let mut found = match (first, &files) {
            (Some(first), _) => CheckedReader::open_rotated(first, 0, &[])?,
            (None, Some(files)) if !is_first_start => files.find(&self.cursor)?,
            (None, _) => CheckedReader::open(&self.path, *offset, tail)?,
        };
        let may_skip = self.options.skip_missing_files && files.is_some();
        let accepts_loss = self.options.restart_on_truncation || may_skip;
        let skips_lines = found.is_none() && accepts_loss;
        if skips_lines {
            found = match &files {
                Some(files) => files.find_unread(&self.cursor)?,
                None => CheckedReader::open(&self.path, 0, &[])?,
            };
        }
        let origin = self.cursor.origin.as_ref();
        let reopened = match (&self.previous, &files, &found, origin) {
            (None, Some(files), Some(file), Some(origin)) => files.open_previous(file, origin)?,
            _ => None,
        };
        files.iter().try_for_each(LogFiles::check_unchanged)?;
        let truncated = LogTruncated { offset: *offset };
        let file = found.ok_or_else(|| io::Error::new(ErrorKind::UnexpectedEof, truncated))?;
        if skips_lines {
            let path = self.path.display();
            log::warn!("no file has byte {offset} of {path} any more, so lines may be skipped");
        }
        if let Some(reopened) = reopened {
            self.previous = Some(PreviousFile::new(buffered(reopened)));
        }
        let mut previous = origin.and_then(|origin| origin.previous.clone());
        // A file that was empty at its rotation and has got lines since counts as a new one.
        if let Some(earlier) = &self.previous
            && is_same_inode(&earlier.metadata()?, &file.metadata()?)
        {
            self.previous = None;
            previous = None;
        }
        self.cursor = Cursor {
            position: file.position(),
            origin: files.and_then(|files| files.origin_of(&file, previous)),
        };
        self.reader = Some(buffered(file));
        self.searched_at = searched_at;
        self.newest_at = None;
        Ok(())
    }

    fn directory_time(&self) -> Option<SystemTime> {
        directory_time(&self.path, self.options.rotated_as.as_ref())
    }

    pub(super) fn has_directory_changed_since(&self, time: Option<SystemTime>) -> bool {
        time.is_none() || time != self.directory_time()
    }

    /// Returns whether there is a newer file than the open one. An empty log does not count while
    /// the writer may still complete a line.
    pub(super) fn is_replaced(&mut self) -> io::Result<bool> {
        let Some(reader) = &self.reader else {
            return Ok(false);
        };
        let current = reader.get_ref().metadata()?;
        match fs::metadata(&self.path) {
            Ok(log) if is_same_inode(&log, &current) => return Ok(false),
            Ok(log) if log.len() > 0 || self.line.is_empty() => return Ok(true),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if !self.has_directory_changed_since(self.newest_at) {
            return Ok(false);
        }
        let listed_at = self.directory_time();
        let has_next = self.successor(&current)?.is_some();
        self.newest_at = listed_at.filter(|_| !has_next);
        Ok(has_next)
    }

    /// Continues in the log if the open file is its copy, and the log has not been truncated yet.
    pub(super) fn return_to_original(&mut self) -> io::Result<bool> {
        let Some(copy) = self.reader.as_ref().map(BufReader::get_ref) else {
            return Ok(false);
        };
        let metadata = copy.metadata()?;
        let Position { offset, tail } = &self.cursor.position;
        // Every file begins like an empty one, so that needs better evidence.
        let may_be_copy = is_copy(&metadata, &self.path).unwrap_or(*offset > 0);
        let is_plain = Compression::of_name(copy.path()).is_none();
        if !may_be_copy || !is_plain || self.successor(&metadata)?.is_some() {
            return Ok(false);
        }
        let Some(original) = CheckedReader::open(&self.path, *offset, tail)? else {
            return Ok(false);
        };
        self.reader = Some(buffered(original));
        self.line.clear();
        self.replaced = false;
        Ok(true)
    }

    /// Returns the place of the open file among the rotated ones, or that of its compressed copy.
    fn index_among(&self, files: &[RotatedFile], current: &Metadata) -> io::Result<Option<usize>> {
        let index = files
            .iter()
            .position(|old| is_same_inode(&old.metadata, current));
        // Any file begins like an empty one.
        if index.is_some() || self.cursor.position.offset == 0 {
            return Ok(index);
        }
        for (index, old) in files.iter().enumerate().rev() {
            let is_compressed = Compression::of_name(&old.path).is_some();
            if is_compressed
                && CheckedReader::open_rotated(
                    &old.path,
                    self.cursor.position.offset,
                    &self.cursor.position.tail,
                )?
                .is_some()
            {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the rotated file that follows the open file, or `None` if the log itself does.
    fn successor(&self, current: &Metadata) -> io::Result<Option<RotatedFile>> {
        let rotated = RotatedFiles::list(&self.path, self.options.rotated_as.as_ref())?;
        let may_skip = self.options.skip_missing_files;
        let Some(index) = self.index_among(&rotated.files, current)? else {
            // An empty file has no fingerprint by which its compressed copy could be found.
            if self.cursor.position.offset > 0 {
                if !may_skip {
                    return Err(io::Error::other(UNKNOWN_ROTATION));
                }
                let path = self.path.display();
                log::warn!("a rotated file of {path} is gone, so others may be skipped");
            }
            let is_later = |old: &RotatedFile| modified_at(&old.metadata) > modified_at(current);
            return Ok(rotated.files.into_iter().find(is_later));
        };
        let previous = self.previous.as_ref().map(PreviousFile::metadata);
        rotated.check_order(index, previous.transpose()?.as_ref())?;
        if rotated.has_gap_after(index) {
            if !may_skip {
                return Err(io::Error::other(MISSING_FILE));
            }
            let path = rotated.files[index].path.display();
            log::warn!("the file that follows {path} is missing, and is skipped");
        }
        Ok(rotated.files.into_iter().nth(index + 1))
    }

    /// Moves on to the file that follows the open file in rotation order.
    pub(super) fn open_successor(&mut self) -> io::Result<()> {
        let Some(reader) = &self.reader else {
            return Ok(());
        };
        let current = reader.get_ref().metadata()?;
        let searched_at = self.directory_time();
        let files = LogFiles::list(&self.path, self.options.rotated_as.as_ref())?;
        let next = self.successor(&current);
        files.check_unchanged()?;
        let file = match next? {
            Some(old) => CheckedReader::open_rotated(&old.path, 0, &[])?,
            None => CheckedReader::open(&self.path, 0, &[])?,
        };
        let file = file.ok_or(ErrorKind::NotFound)?;
        files.check_unchanged()?;
        // No writer has a copy open.
        let may_grow = is_copy(&current, &self.path) != Some(true);
        let end = std::mem::take(&mut self.cursor.position);
        self.cursor.origin = files.origin_of(&file, may_grow.then_some(end));
        let previous = self.reader.replace(buffered(file));
        self.previous = previous.filter(|_| may_grow).map(PreviousFile::new);
        self.searched_at = searched_at;
        self.newest_at = None;
        self.replaced = false;
        Ok(())
    }
}

fn buffered(file: CheckedReader) -> BufReader<CheckedReader> {
    BufReader::with_capacity(BUFFER_BYTES, file)
}

const BUFFER_BYTES: usize = 64 << 10;
const UNKNOWN_ROTATION: &str = "the log was rotated, and this file is gone or has an unexpected \
    name, so it is unknown which one comes next. State the names with Lines::rotated_as, as \
    logrotate's dateext and olddir need, or accept a loss with Lines::skip_missing_files";
const MISSING_FILE: &str = "the rotated file that follows it is missing. Put that back, or accept \
    the loss with Lines::skip_missing_files";
