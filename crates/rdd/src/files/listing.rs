//! Lists the input files of a dataset once, on the driver, and divides them among tasks.

pub(super) mod commits;
mod walk;

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use checked_unpack::Compression;
use parking_lot::Mutex;

use crate::files::file_system::{
    ByteStream, Entry, FileSystem, Location, SaveOptions, Version, with_path,
};
use crate::files::partition_columns::{self, PartitionColumn};
use crate::files::pattern::Selector;
use crate::plan::context::Context;
use crate::storage::task::{Permanent, TaskError};

/// An input file and its state at the time of listing.
#[derive(Clone)]
pub(crate) struct InputFile {
    file_system: Arc<dyn FileSystem>,
    pub(crate) path: PathBuf,
    pub(crate) version: Version,
    pub(crate) partition_columns: Vec<PartitionColumn>,
}

/// The part of an [`InputFile`] that the driver sends to workers.
type ListedFile = (OsString, Version, Vec<PartitionColumn>);

impl InputFile {
    pub(crate) fn open(&self, offset: u64) -> io::Result<ByteStream> {
        self.file_system.open(&self.path, &self.version, offset)
    }

    pub(crate) fn error(&self, source: io::Error) -> TaskError {
        TaskError::Source {
            path: self.path.clone(),
            source,
        }
    }
}

/// The input files of a dataset, sorted by name.
pub(crate) struct Listing {
    pub(crate) files: Vec<InputFile>,
    /// The offset of each file in the concatenation of all files, followed by the total length.
    offsets: Vec<u64>,
}

impl Listing {
    pub(crate) fn from_driver(context: &Context, location: &Location) -> io::Result<Self> {
        Ok(Self::new(
            location,
            context.io_on_driver(|| list_all(location))?,
        ))
    }

    /// Lists the files in this process.
    pub(crate) fn of_location(location: &Location) -> io::Result<Self> {
        Ok(Self::new(location, list_all(location)?))
    }

    fn new(location: &Location, listed: Vec<Vec<ListedFile>>) -> Self {
        let inputs = std::iter::once(location)
            .chain(&location.others)
            .zip(listed);
        let files = inputs.flat_map(|(input, listed)| {
            listed
                .into_iter()
                .map(|(path, version, partition_columns)| InputFile {
                    file_system: input.file_system.clone(),
                    path: path.into(),
                    version,
                    partition_columns,
                })
        });
        Self::of(files.collect())
    }

    pub(crate) fn of(files: Vec<InputFile>) -> Self {
        let (mut offsets, mut end) = (vec![0], 0u64);
        for file in &files {
            // Each file counts as at least one byte, so that exactly one task opens it.
            end = end.saturating_add(file.version.length.unwrap_or(0).max(1));
            offsets.push(end);
        }
        Self { files, offsets }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.offsets[self.files.len()]
    }

    /// Divides the input into `count` equal splits, and returns the files and non-empty byte ranges
    /// that make up split `index`.
    pub(crate) fn split(
        &self,
        index: usize,
        count: usize,
    ) -> impl Iterator<Item = (&InputFile, Range<u64>)> {
        let [start, end] = [index, index + 1].map(|index| {
            let offset = u128::from(self.bytes()) * index as u128 / count as u128;
            u64::try_from(offset).unwrap_or(u64::MAX)
        });
        let first = self.offsets.partition_point(|offset| *offset <= start) - 1;
        let files = self.files[first..]
            .iter()
            .zip(self.offsets[first..].windows(2));
        files
            .take_while(move |(_, bounds)| bounds[0] < end)
            .map(move |(file, bounds)| {
                (
                    file,
                    start.saturating_sub(bounds[0])..end.min(bounds[1]) - bounds[0],
                )
            })
            .filter(|(_, range)| !range.is_empty())
    }
}

/// A listing whose error is deferred to the first action. With in-process workers a failed listing
/// is retried, so the input may be created after the dataset.
pub(crate) struct DeferredListing {
    location: Location,
    may_retry: bool,
    result: Mutex<io::Result<Arc<Listing>>>,
}

impl DeferredListing {
    pub(crate) fn new(context: &Context, location: Location, first: io::Result<Listing>) -> Self {
        Self {
            location,
            may_retry: context.replay_log().is_none(),
            result: Mutex::new(first.map(Arc::new)),
        }
    }

    pub(crate) fn get(&self) -> Result<Arc<Listing>, TaskError> {
        let mut result = self.result.lock();
        if result.is_err() && self.may_retry {
            *result =
                list_all(&self.location).map(|files| Listing::new(&self.location, files).into());
        }
        result.as_ref().cloned().map_err(|error| TaskError::Source {
            path: self.location.path.clone(),
            source: if self.may_retry && error.kind() != ErrorKind::NotFound {
                io::Error::new(error.kind(), error.to_string())
            } else {
                io::Error::new(error.kind(), Permanent(error.to_string()))
            },
        })
    }
}

/// Returns the files of each input that no earlier input has.
fn list_all(location: &Location) -> io::Result<Vec<Vec<ListedFile>>> {
    let mut listed = vec![list(location)?];
    for other in &location.others {
        listed.push(list(other).map_err(|error| with_path(&other.path, &error))?);
    }
    let mut seen = HashSet::new();
    for (input, files) in std::iter::once(location)
        .chain(&location.others)
        .zip(&mut listed)
    {
        // Two object stores can have different objects of the same name.
        let store = format!("{:?}", input.file_system);
        files.retain(|(path, version, _)| {
            seen.insert((store.clone(), PathBuf::from(path), version.tag.clone()))
        });
    }
    let paths: HashSet<&Path> = seen.iter().map(|(_, path, _)| path.as_path()).collect();
    let mut compressed = paths
        .iter()
        .filter(|path| Compression::of_name(path).is_some());
    match compressed.find(|path| paths.contains(&*path.with_extension(""))) {
        Some(path) => Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!(
                "{} is there compressed and not, so its rows would count twice: remove one, or \
                 select one with a pattern",
                path.with_extension("").display()
            ),
        )),
        None => Ok(listed),
    }
}

fn list(location: &Location) -> io::Result<Vec<ListedFile>> {
    let Location {
        file_system,
        path,
        saving,
        ..
    } = location;
    if !saving.partition_columns.is_empty() {
        let message = "partition_by is for saving: omit it, and the columns are found by name";
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    if *saving != SaveOptions::default() {
        let message = "overwrite, append, replace_partitions and zstd are for saving: omit them";
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    let absolute = file_system.absolute(path)?;
    let (base, entry, pattern) = file_system.resolve(&absolute)?;
    if matches!(entry, Entry::Directory(_)) {
        commits::check_parents_finished(&**file_system, &base)?;
    }
    let files = walk::walk(&**file_system, &Selector::new(&pattern)?, base, entry)?;
    if files.is_empty() {
        let message = if pattern.is_empty() {
            "there are no files to read"
        } else {
            "no file matches the pattern"
        };
        return Err(io::Error::new(ErrorKind::NotFound, message));
    }
    // Names in the working directory's path are not partition columns.
    let given = path.iter().filter(|name| *name != ".").count();
    let implied = absolute.iter().count().saturating_sub(given);
    let files = files.into_iter().map(|(path, version)| {
        let columns = partition_columns::parse(path.parent().into_iter().flatten().skip(implied));
        (path.into(), version, columns)
    });
    Ok(files.collect())
}
