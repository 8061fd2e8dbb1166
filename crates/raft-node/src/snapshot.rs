//! The contents of a snapshot: values, key-value pairs and directories, in the application's order.
//!
//! Each record is a tag and its fields; each field is a length of 8 bytes and its contents.

use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::path::{Component, Path};
use std::{fmt, slice};

use schema_codec::Comparable;
use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_64;

use crate::activity::Activity;
use crate::error::prefix_error_with;

const VALUE: u8 = 1;
const PAIR: u8 = 2;
const FILE: u8 = 3;
const SUBDIRECTORY: u8 = 4;
const END_OF_DIRECTORY: u8 = 5;

/// Receives the state in [`StateMachine::save`](crate::StateMachine::save).
pub struct SnapshotWriter<'a> {
    /// The destination, or `None` if only the digest is needed.
    output: Option<&'a mut dyn Write>,
    pub(crate) digest: u64,
    pub(crate) bytes: u64,
    /// Whether `digest` covers a value with a flattened map.
    pub(crate) has_flattened_map: bool,
    /// Whether each value is decoded again. That takes longer than to encode it, and as much memory
    /// as the state.
    pub(crate) reads_back: bool,
    activity: Option<&'a Activity>,
}

impl<'a> SnapshotWriter<'a> {
    /// Writes to `output`, for the unit tests of a state machine.
    pub fn new(output: &'a mut dyn Write) -> Self {
        Self {
            output: Some(output),
            ..Self::digest_only(None)
        }
    }

    pub(crate) fn digest_only(activity: Option<&'a Activity>) -> Self {
        Self {
            output: None,
            digest: 0,
            bytes: 0,
            has_flattened_map: false,
            reads_back: true,
            activity,
        }
    }

    /// Writes a value with its schema, so that a changed type is migrated or refused. All replicas
    /// must write their values in the same order. The iteration order of hash tables within a value
    /// does not matter.
    ///
    /// # Errors
    ///
    /// If the disk fails, or the type cannot read the value back.
    pub fn write<T: Serialize + DeserializeOwned>(&mut self, value: &T) -> io::Result<()> {
        let mut comparable = |bytes| match bytes {
            Comparable::Canonical(bytes) => bytes,
            Comparable::Sorted(bytes) => {
                self.has_flattened_map = true;
                bytes
            }
        };
        let bytes = match (&self.output, self.reads_back) {
            (Some(_), true) => schema_codec::to_bytes(slice::from_ref(value)),
            (Some(_), false) => schema_codec::to_bytes_unchecked(slice::from_ref(value)),
            (None, true) => schema_codec::to_comparable_bytes(value).map(&mut comparable),
            (None, false) => schema_codec::to_comparable_bytes_unchecked(value).map(comparable),
        };
        let bytes = bytes.map_err(io::Error::other)?;
        self.digest = XxHash3_64::oneshot_with_seed(self.digest, &bytes);
        self.write_record(VALUE, &[&bytes])
    }

    /// Writes a record of a key-value store. Consecutive pairs may come in any order. To separate
    /// two tables, [`write`](Self::write) a value between them.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn write_pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let hash = XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(key), value);
        self.digest = self.digest.wrapping_add(hash);
        self.write_record(PAIR, &[key, value])
    }

    /// Copies a directory that does not change meanwhile, such as a checkpoint of the engine.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or if [`digest`](crate::StateMachine::digest) is not implemented.
    /// The digest is required because equal states can be stored in different files.
    pub fn write_directory(&mut self, directory: &Path) -> io::Result<()> {
        if self.output.is_none() {
            return Err(io::Error::other(
                "files cannot be compared between replicas: implement `StateMachine::digest`",
            ));
        }
        for entry in fs::read_dir(directory).map_err(prefix_error_with(directory.display()))? {
            let path = entry?.path();
            self.write_entry(&path)
                .map_err(prefix_error_with(path.display()))?;
        }
        self.write_record(END_OF_DIRECTORY, &[])
    }

    fn write_entry(&mut self, path: &Path) -> io::Result<()> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| io::Error::other("the name is not UTF-8"))?;
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            self.write_record(SUBDIRECTORY, &[name.as_bytes()])?;
            return self.write_directory(path);
        }
        self.write_record(FILE, &[name.as_bytes()])?;
        let Some(output) = self.output.as_mut().filter(|_| metadata.is_file()) else {
            return Err(io::Error::other("not a regular file"));
        };
        output.write_all(&metadata.len().to_le_bytes())?;
        match io::copy(&mut File::open(path)?, output)? == metadata.len() {
            true => Ok(()),
            false => Err(io::Error::other("the file changed while it was saved")),
        }
    }

    fn write_record(&mut self, tag: u8, fields: &[&[u8]]) -> io::Result<()> {
        self.activity.inspect(|activity| activity.step());
        self.bytes += 1 + fields
            .iter()
            .map(|field| 8 + field.len() as u64)
            .sum::<u64>();
        if let Some(output) = &mut self.output {
            output.write_all(&[tag])?;
            for field in fields {
                output.write_all(&(field.len() as u64).to_le_bytes())?;
                output.write_all(field)?;
            }
        }
        Ok(())
    }
}

/// Provides the state in [`StateMachine::load`](crate::StateMachine::load).
pub struct SnapshotReader<'a> {
    input: &'a mut dyn BufRead,
}

impl<'a> SnapshotReader<'a> {
    /// Reads from `input`, for the unit tests of a state machine.
    pub fn new(input: &'a mut dyn BufRead) -> Self {
        Self { input }
    }

    /// Whether all records were read.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.input.fill_buf()?.is_empty())
    }

    /// Reads a value, and migrates it if its type has changed.
    ///
    /// # Errors
    ///
    /// If no value follows, or the migration would lose data.
    pub fn read<T: Serialize + DeserializeOwned>(&mut self) -> io::Result<T> {
        if !self.take_tag(VALUE)? {
            return Err(out_of_order_error("a value"));
        }
        let mut values = schema_codec::from_bytes(&self.read_field()?).map_err(io::Error::other)?;
        values.pop().ok_or_else(|| out_of_order_error("a value"))
    }

    /// Reads a key and its value. Returns `None` if no pair follows.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn read_pair(&mut self) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        match self.take_tag(PAIR)? {
            true => Ok(Some((self.read_field()?, self.read_field()?))),
            false => Ok(None),
        }
    }

    /// Unpacks a directory, and syncs its files.
    ///
    /// # Errors
    ///
    /// If no directory follows, or one of its files exists or cannot be written.
    pub fn read_directory(&mut self, directory: &Path) -> io::Result<()> {
        durable_files::create_dir_all(directory).map_err(prefix_error_with(directory.display()))?;
        while !self.take_tag(END_OF_DIRECTORY)? {
            let is_file = self.take_tag(FILE)?;
            if !is_file && !self.take_tag(SUBDIRECTORY)? {
                return Err(out_of_order_error("a directory"));
            }
            let name = String::from_utf8(self.read_field()?).map_err(io::Error::other)?;
            if !Path::new(&name)
                .components()
                .eq([Component::Normal(name.as_ref())])
            {
                return Err(io::Error::other(format!("{name:?} is no file name")));
            }
            let path = directory.join(name);
            if is_file {
                let mut file = durable_files::private_options()
                    .write(true)
                    .create_new(true)
                    .open(&path)
                    .map_err(prefix_error_with(path.display()))?;
                self.copy_field(&mut file)?;
                file.sync_all()?;
            } else {
                self.read_directory(&path)?;
            }
        }
        durable_files::sync_dir(directory)
    }

    fn take_tag(&mut self, tag: u8) -> io::Result<bool> {
        let matches = self.input.fill_buf()?.first() == Some(&tag);
        self.input.consume(matches.into());
        Ok(matches)
    }

    fn read_field(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.copy_field(&mut bytes)?;
        Ok(bytes)
    }

    fn copy_field(&mut self, output: &mut impl Write) -> io::Result<()> {
        let mut length = [0; 8];
        self.input.read_exact(&mut length)?;
        let length = u64::from_le_bytes(length);
        match io::copy(&mut (&mut self.input).take(length), output)? == length {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

pub(crate) fn out_of_order_error(expected: &str) -> io::Error {
    io::Error::other(format!(
        "expected {expected} in the snapshot: `load` must read all that `save` wrote, in the same \
         order"
    ))
}

impl fmt::Debug for SnapshotWriter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").finish_non_exhaustive()
    }
}

impl fmt::Debug for SnapshotReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").finish_non_exhaustive()
    }
}
