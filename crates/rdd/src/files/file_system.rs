//! The interface between file formats and storage: local directories or an object store.

mod concurrent;

use std::ffi::OsString;
use std::fmt::Debug;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use self::concurrent::map_concurrently;
use crate::Row;
use crate::files::local_files::LocalFiles;
use crate::files::save_mode::{SaveMode, Update};
use crate::plan::context::Context;
use crate::row::schema::Leaf;
use crate::storage::task::Permanent;

/// Where a dataset is stored: a local path, or a name in an object store (`Objects::location`).
#[derive(Clone, Debug)]
pub struct Location {
    pub(crate) file_system: Arc<dyn FileSystem>,
    pub(crate) path: PathBuf,
    pub(crate) saving: SaveOptions,
    /// Further inputs.
    pub(crate) others: Vec<Location>,
}

#[derive(Clone, Debug, Default, PartialEq, Row)]
pub(crate) struct SaveOptions {
    pub(crate) partition_columns: Vec<String>,
    pub(crate) mode: SaveMode,
    pub(crate) uses_zstd: bool,
}

impl Location {
    /// Combines several inputs, which are read in this order. A file that is in more than one of
    /// them is read once. Reading fails if there is no input, or if one of them has no files.
    ///
    /// ```no_run
    /// # let context = rdd::Context::local(2)?;
    /// let lines = context.text_file(rdd::Location::all(["today.log", "archive/*.gz"]), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn all(inputs: impl IntoIterator<Item = impl Into<Self>>) -> Self {
        let mut others = Vec::new();
        for input in inputs {
            let mut input: Self = input.into();
            let nested = std::mem::take(&mut input.others);
            others.push(input);
            others.extend(nested);
        }
        if others.is_empty() {
            return Self::from("(no input)");
        }
        let first = others.remove(0);
        Self { others, ..first }
    }

    /// Makes a save write one directory `name=value` for each value of these columns, as Hive and
    /// Spark do. The files omit the columns, and readers take them from the directories' names.
    ///
    /// ```
    /// #[derive(Clone, rdd::Row)]
    /// struct Sale {
    ///     day: u8,
    ///     cents: u64,
    /// }
    ///
    /// # let (context, directory) = (rdd::Context::local(2)?, tempfile::tempdir()?);
    /// # let path = directory.path().join("sales");
    /// let sales = context.parallelize([Sale { day: 1, cents: 500 }], 1);
    /// sales.save_as_csv(rdd::Location::from(&path).partition_by(["day"]))?;
    /// assert_eq!(std::fs::read(path.join("day=1/part-00000.csv"))?, b"cents\n500\n");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn partition_by(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.saving.partition_columns = columns.into_iter().map(Into::into).collect();
        self
    }

    /// Makes a save replace the dataset that is here, if there is one. A save that fails leaves the
    /// old dataset whole. Of this method, [`Self::append`] and [`Self::replace_partitions`], the
    /// last call counts.
    #[must_use]
    pub fn overwrite(mut self) -> Self {
        self.saving.mode = SaveMode::Overwrite;
        self
    }

    /// Like [`Self::overwrite`], but adds files to the dataset, and keeps its rows.
    #[must_use]
    pub fn append(mut self) -> Self {
        self.saving.mode = SaveMode::Append;
        self
    }

    /// Like [`Self::overwrite`], but replaces only the directories of [`Self::partition_by`] for
    /// which the save has rows.
    #[must_use]
    pub fn replace_partitions(mut self) -> Self {
        self.saving.mode = SaveMode::ReplacePartitions;
        self
    }

    /// Makes a save compress with Zstandard. Parquet then uses it in place of Snappy, and the names
    /// of other files end in `.zst`.
    #[cfg(feature = "zstd")]
    #[must_use]
    pub fn zstd(mut self) -> Self {
        self.saving.uses_zstd = true;
        self
    }
}

impl<P: AsRef<Path>> From<P> for Location {
    fn from(path: P) -> Self {
        Self {
            file_system: Arc::new(LocalFiles),
            path: path.as_ref().to_owned(),
            saving: SaveOptions::default(),
            others: Vec::new(),
        }
    }
}

pub(crate) trait FileSystem: Debug + Send + Sync {
    /// Makes `path` independent of the working directory, which may be different in a worker.
    fn absolute(&self, path: &Path) -> io::Result<PathBuf>;
    /// Splits `path` into a prefix that exists as a file or directory, and the remaining glob
    /// pattern, which may be empty.
    fn resolve(&self, path: &Path) -> io::Result<(PathBuf, Entry, String)>;
    /// Lists the names in a directory. A name comes with its `Entry` if that needs no extra
    /// request.
    fn list(&self, directory: &Path) -> io::Result<Vec<(OsString, Option<Entry>)>>;
    fn entry(&self, path: &Path) -> io::Result<Entry>;
    /// Returns an alternative spelling of a listed name. Patterns are matched against both
    /// spellings.
    fn alias(&self, name: &str) -> String {
        name.to_owned()
    }
    /// Opens a stream from `offset` up to the length in `version`. Reads fail if the file no longer
    /// matches `version`.
    fn open(&self, path: &Path, version: &Version, offset: u64) -> io::Result<ByteStream>;

    /// Starts a save; fails if its mode does not allow what is at the destination.
    fn begin_save(&self, save: &Save) -> io::Result<()>;
    /// Creates a file that is hidden from readers until it is published as `name`.
    fn create_attempt(
        &self,
        save: &Save,
        attempt: &str,
        name: &str,
    ) -> io::Result<Box<dyn AttemptFile>>;
    /// Publishes these parts together, and removes those from the list that are not needed.
    fn commit_save(&self, save: &Save, parts: &mut Vec<Part>) -> io::Result<()>;
    /// Removes the temporary files of a save that has published `parts`.
    fn clean_up_save(&self, save: &Save, parts: &[Part]) -> io::Result<()>;
    /// Removes everything that the save wrote. A failed commit may have published some of `parts`.
    fn abort_save(&self, save: &Save, parts: &[Part]) -> io::Result<()>;
}

pub(crate) type ByteStream = Box<dyn Read + Send>;

pub(crate) enum Entry {
    File(Version),
    /// A directory, with its canonical path for cycle detection.
    Directory(PathBuf),
    /// A pipe, socket or device.
    Special,
    DanglingLink,
}

/// The state of a file when it was listed.
#[derive(Clone, Debug, Default, PartialEq, Row)]
pub(crate) struct Version {
    /// The length in bytes, or `None` if it is unknown. For example, files in /proc report a wrong
    /// size.
    pub(crate) length: Option<u64>,
    /// The modification time, in nanoseconds since the Unix epoch.
    pub(crate) modified: Option<u64>,
    /// An object's `ETag`, or a digest of the first and last bytes of a local file.
    pub(crate) tag: Option<String>,
}

/// Identifies a save operation.
#[derive(Clone, Row)]
pub(crate) struct Save {
    pub(crate) destination: OsString,
    /// A random ID that distinguishes concurrent saves.
    pub(crate) id: String,
    pub(crate) mode: SaveMode,
    /// The partition columns whose fields are no text, so that a value has several spellings.
    pub(crate) typed_columns: Vec<(String, Leaf)>,
}

impl Save {
    /// Decides what becomes of the `old` files, and drops the `parts` that are not needed then.
    pub(crate) fn update(&self, old: Vec<String>, parts: &mut Vec<Part>) -> io::Result<Update> {
        let new = Vec::from_iter(parts.iter().map(|part| part.name.as_str()));
        let update = self.mode.update(old, &new, &self.typed_columns)?;
        parts.retain(|part| update.needs(&part.name));
        Ok(update)
    }
}

/// A file that a task has staged.
#[derive(Clone, Row)]
pub(crate) struct Part {
    /// The final path below the destination, with `/` between its names.
    pub(crate) name: String,
    /// A name that no other staged file of the save has.
    pub(crate) attempt: String,
    /// What else the file system needs to publish the file.
    pub(crate) receipt: String,
}

pub(crate) trait AttemptFile: Write + Send {
    /// Makes the content durable, and returns its [`Part::receipt`].
    fn finish(self: Box<Self>) -> io::Result<String>;
}

/// Marks a complete dataset, as in Hadoop.
pub(crate) const SUCCESS_MARKER: &str = "_SUCCESS";
/// Marks a dataset that is being saved, in storage that cannot rename a directory.
pub(crate) const INCOMPLETE_MARKER: &str = "_INCOMPLETE";

impl Context {
    /// Like [`Self::on_driver`], but for a closure that returns an I/O result. An error keeps its
    /// message, and also its kind if that is listed in `ERROR_KINDS`.
    pub(crate) fn io_on_driver<T: Row>(&self, f: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        const ERROR_KINDS: [ErrorKind; 4] = [
            ErrorKind::NotFound,
            ErrorKind::PermissionDenied,
            ErrorKind::InvalidInput,
            ErrorKind::InvalidData,
        ];
        let encode = |error: io::Error| {
            let kind = ERROR_KINDS.iter().position(|kind| *kind == error.kind());
            (kind, error.to_string())
        };
        self.on_driver(|| f().map_err(encode))
            .map_err(|(kind, message)| {
                io::Error::new(
                    kind.map_or(ErrorKind::Other, |index| ERROR_KINDS[index]),
                    message,
                )
            })
    }
}

pub(crate) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub(crate) fn invalid_data(
    error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

pub(crate) fn changed_since_listing() -> io::Error {
    let message = "the file changed after it was listed: create the dataset again";
    io::Error::other(Permanent(message.to_owned()))
}

pub(crate) fn destination_exists() -> io::Error {
    let message = "the destination exists: choose another name, or use Location::overwrite";
    io::Error::new(ErrorKind::AlreadyExists, message)
}

/// Adds a hint about shared storage to a `NotFound` error.
pub(crate) fn with_sharing_hint(error: io::Error) -> io::Error {
    if error.kind() != ErrorKind::NotFound {
        return error;
    }
    io::Error::new(
        error.kind(),
        format!("{error}: use storage that all workers share"),
    )
}
