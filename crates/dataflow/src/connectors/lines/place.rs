//! Finds a file among the rotated ones by the files that came before it.
//!
//! The lines that were read from a file may not tell it from others: there may be none, or only a
//! header. So a cursor also names an older file that is unlike all others, and the distance to it.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use checked_unpack::Compression;
use serde::{Deserialize, Serialize};

use super::checked::{Position, fingerprint};
use super::rotated::{RotatedFile, is_unsupported};

/// Files that agree in this many first bytes count as alike.
const SAMPLE_BYTES: u64 = 64 << 10;

impl Position {
    fn is_in(&self, sample: &[u8]) -> bool {
        let before = usize::try_from(self.offset)
            .ok()
            .and_then(|end| sample.get(..end));
        before.is_some_and(|before| before.ends_with(fingerprint(&self.tail)))
    }
}

/// The place of a file in the order of rotation.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Place {
    /// A position that only one older file has.
    landmark: Option<Position>,
    /// The number of files after the landmark, or of all older files if there is no landmark.
    files_between: usize,
    /// When the file before it was last modified. This is the last resort, because a copy of the
    /// directory may lose its times.
    pub(super) predecessor_time: Option<i128>,
}

impl Place {
    pub(super) fn follows_landmark(&self) -> bool {
        self.landmark.is_some() && self.files_between == 0
    }
}

/// The first bytes of each rotated file, from old to new, and then those of the log.
pub(super) struct Samples(Vec<Vec<u8>>);

impl Samples {
    /// A file that cannot be read counts as empty here. Its error is reported if it is opened for
    /// its lines.
    pub(super) fn read(rotated: &[RotatedFile], log: &Path) -> Self {
        let paths = rotated.iter().map(|old| &*old.path).chain([log]);
        Self(paths.map(|path| sample(path).unwrap_or_default()).collect())
    }

    pub(super) fn get(&self, index: usize) -> &[u8] {
        &self.0[index]
    }

    pub(super) fn is_unlike_others(&self, index: usize) -> bool {
        let sample = &self.0[index];
        let alike = self.0.iter().filter(|other| other.starts_with(sample));
        alike.count() == 1
    }

    /// Describes the place of the file at `index`.
    pub(super) fn place_of(&self, index: usize, predecessor_time: Option<i128>) -> Place {
        let landmark = (0..index).rfind(|older| self.is_unlike_others(*older));
        Place {
            landmark: landmark.map(|landmark| Position {
                offset: self.0[landmark].len() as u64,
                tail: fingerprint(&self.0[landmark]).to_vec(),
            }),
            files_between: index - landmark.map_or(0, |landmark| landmark + 1),
            predecessor_time,
        }
    }

    /// Returns the index of the file that follows the landmark, if that still exists.
    pub(super) fn after_landmark(&self, place: &Place) -> Option<usize> {
        let landmark = place.landmark.as_ref()?;
        let has_landmark = |sample: &Vec<u8>| landmark.is_in(sample);
        Some(self.0.iter().position(has_landmark)? + 1)
    }

    /// Returns the index that `place` has now, or `None` if there is nothing left to count from.
    pub(super) fn index_of(&self, place: &Place) -> Option<usize> {
        let is_oldest = place.landmark.is_none() && place.files_between == 0;
        let counted_from = self
            .after_landmark(place)
            .or_else(|| is_oldest.then_some(0))?;
        Some(counted_from.saturating_add(place.files_between))
    }
}

fn sample(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let contents: Box<dyn Read> = match Compression::of_name(path) {
        Some(compression) => Box::new(compression.reader(BufReader::new(file))?),
        None if is_unsupported(path) => Box::new(io::empty()),
        None => Box::new(file),
    };
    let mut sample = Vec::new();
    contents.take(SAMPLE_BYTES).read_to_end(&mut sample)?;
    Ok(sample)
}
