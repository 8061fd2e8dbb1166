//! Finds the file that a cursor refers to, after any number of rotations.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::checked::{CheckedReader, Position};
use super::cursor::{Cursor, Origin};
use super::place::{Place, Samples};
use super::rotated::{
    RotatedFile, RotatedFiles, Rotation, directory_of, is_same_inode, modified_at, other_files,
};

/// The shortest fingerprint by which a file of any name is recognized.
const FINGERPRINT_BYTES_MIN: usize = 64;

/// The files of a log. The rotated ones are numbered from old to new, and the log itself is last.
pub(super) struct LogFiles<'a> {
    log: &'a Path,
    rotation: Option<&'a Rotation>,
    rotated: Vec<RotatedFile>,
    samples: Samples,
}

impl<'a> LogFiles<'a> {
    pub(super) fn list(log: &'a Path, rotation: Option<&'a Rotation>) -> io::Result<Self> {
        let rotated = RotatedFiles::list(log, rotation)?.files;
        let samples = Samples::read(&rotated, log);
        Ok(Self {
            log,
            rotation,
            rotated,
            samples,
        })
    }

    /// Fails with `NotFound` if a rotation has interfered with what was learned from the listing.
    pub(super) fn check_unchanged(&self) -> io::Result<()> {
        let now = RotatedFiles::list(self.log, self.rotation)?.files;
        let is_same = |(one, other): (&RotatedFile, &RotatedFile)| {
            one.path == other.path && is_same_inode(&one.metadata, &other.metadata)
        };
        if now.len() == self.rotated.len() && now.iter().zip(&self.rotated).all(is_same) {
            return Ok(());
        }
        let text = "its rotated files keep changing: run the job again after the rotation";
        Err(io::Error::new(ErrorKind::NotFound, text))
    }

    /// Opens the file that has the lines before `cursor`, at the end of those lines.
    pub(super) fn find(&self, cursor: &Cursor) -> io::Result<Option<CheckedReader>> {
        let position = &cursor.position;
        let origin = cursor.origin.as_ref();
        let first = origin.map(|origin| self.first_candidate(&origin.place));
        let all = 0..=self.rotated.len();
        let from_first = all.clone().skip(first.unwrap_or(usize::MAX));
        // Without a place, the newest file is the most likely one. Every file has the offset 0, so
        // that is no reason to read an older one.
        let guesses = if position.offset > 0 { usize::MAX } else { 1 };
        for index in from_first.chain(all.rev().take(guesses)) {
            if let Some(file) = self.open(index, position)? {
                return Ok(Some(file));
            }
        }
        if let Some(file) = self.find_under_any_name(position)? {
            return Ok(Some(file));
        }
        match origin.zip(first) {
            Some((origin, first)) => self.find_shorter_copy(first, origin, position),
            None => Ok(None),
        }
    }

    /// Opens the oldest file that has not been read, if the file of `cursor` is lost.
    pub(super) fn find_unread(&self, cursor: &Cursor) -> io::Result<Option<CheckedReader>> {
        let log = self.rotated.len();
        let origin = cursor.origin.as_ref();
        let first = origin.map_or(log, |origin| self.first_candidate(&origin.place));
        self.open(first.min(log), &Position::default())
    }

    /// Returns the oldest file that may be at `place`.
    fn first_candidate(&self, place: &Place) -> usize {
        let is_new = |index: &usize| {
            let time = Some(modified_at(&self.rotated[*index].metadata));
            // A predecessor that is no landmark is like other files, which decides a tie.
            let wins_tie = time == place.predecessor_time && self.samples.is_unlike_others(*index);
            time > place.predecessor_time || wins_tie
        };
        let log = self.rotated.len();
        let counted = self.samples.index_of(place);
        counted.or_else(|| (0..log).find(is_new)).unwrap_or(log)
    }

    fn open(&self, index: usize, position: &Position) -> io::Result<Option<CheckedReader>> {
        if let Some(old) = self.rotated.get(index) {
            return CheckedReader::open_rotated(&old.path, position.offset, &position.tail);
        }
        match CheckedReader::open(self.log, position.offset, &position.tail) {
            // The log has been rotated, and the new file does not exist yet.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened,
        }
    }

    fn find_under_any_name(&self, position: &Position) -> io::Result<Option<CheckedReader>> {
        if position.tail.len() < FINGERPRINT_BYTES_MIN {
            return Ok(None);
        }
        // Other programs' files need not be readable.
        let open = |path: &Path| CheckedReader::open(path, position.offset, &position.tail).ok()?;
        let others = other_files(self.log, &directory_of(self.log, None))?;
        Ok(others.iter().find_map(|(path, _)| open(path)))
    }

    /// Opens, at its end, a copy that lacks the lines that were read between `copytruncate`'s copy
    /// and its truncation.
    fn find_shorter_copy(
        &self,
        first: usize,
        origin: &Origin,
        position: &Position,
    ) -> io::Result<Option<CheckedReader>> {
        let begins_alike = |index: &usize| {
            let sample = self.samples.get(*index);
            let common = sample.len().min(origin.head.len());
            common > 0 && sample[..common] == origin.head[..common]
        };
        let Some(index) = (first..self.rotated.len()).find(begins_alike) else {
            return Ok(None);
        };
        let Some(mut copy) = self.open(index, &Position::default())? else {
            return Ok(None);
        };
        let length = io::copy(&mut copy, &mut io::sink())?;
        Ok((length < position.offset).then_some(copy))
    }

    fn index_of(&self, file: &CheckedReader) -> Option<usize> {
        let metadata = file.metadata().ok()?;
        let is_file = |old: &RotatedFile| is_same_inode(&old.metadata, &metadata);
        let is_log = file.path() == self.log;
        let rotated = self.rotated.iter().position(is_file);
        rotated.or_else(|| is_log.then_some(self.rotated.len()))
    }

    /// Returns `None` if the name of the file does not give it a place.
    pub(super) fn origin_of(
        &self,
        file: &CheckedReader,
        previous: Option<Position>,
    ) -> Option<Origin> {
        let index = self.index_of(file)?;
        let predecessor = self.rotated[..index].last();
        let time = predecessor.map(|old| modified_at(&old.metadata));
        let mut origin = Origin {
            place: self.samples.place_of(index, time),
            head: Vec::new(),
            previous,
        };
        let sample = self.samples.get(index);
        let read = usize::try_from(file.position().offset).unwrap_or(usize::MAX);
        origin.extend_head(sample.get(..read).unwrap_or(sample));
        Some(origin)
    }

    /// Opens the file that was read before `file`, if it still has the position in `origin`.
    pub(super) fn open_previous(
        &self,
        file: &CheckedReader,
        origin: &Origin,
    ) -> io::Result<Option<CheckedReader>> {
        let index = self.index_of(file).and_then(|index| index.checked_sub(1));
        let Some((index, position)) = index.zip(origin.previous.as_ref()) else {
            return Ok(None);
        };
        // If an empty file is deleted, an older one takes its place.
        let oldest = self.samples.after_landmark(&origin.place).unwrap_or(0);
        if position.offset == 0 && index < oldest {
            return Ok(None);
        }
        match self.open(index, position) {
            // It was read to its end, and compressed afterwards.
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(None),
            opened => opened,
        }
    }
}
