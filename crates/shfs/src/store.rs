//! A volume on a device: reads and writes whole files.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use sha2::{Digest, Sha256};

use crate::entry::{File, Key};
use crate::volume::{BLOCK, Corrupt, Listed, SECTOR, Volume, VolumeError};
use crate::writer::{Change, Space, Step, WriteError, Writer};

/// The device of a volume, with sectors of 512 bytes.
pub trait Device {
    /// The device's error type.
    type Error;
    /// Number of sectors.
    fn sectors(&self) -> u64;
    /// Reads whole sectors, starting with `sector`.
    ///
    /// # Errors
    ///
    /// The device's error.
    fn read(&mut self, sector: u64, into: &mut [u8]) -> Result<(), Self::Error>;
    /// Writes whole sectors, starting with `sector`.
    ///
    /// # Errors
    ///
    /// The device's error.
    fn write(&mut self, sector: u64, from: &[u8]) -> Result<(), Self::Error>;
    /// Waits until all written data is durable.
    ///
    /// # Errors
    ///
    /// The device's error.
    fn flush(&mut self) -> Result<(), Self::Error>;
}

/// A volume with its device.
#[derive(Debug)]
pub struct Store<D> {
    device: D,
    volume: Volume,
    /// The allocation state. It is created at the first change, since that requires reading the
    /// table.
    writer: Option<Writer>,
}

/// An error of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreError<E> {
    /// An error of the device.
    Device(E),
    /// The device does not contain a volume.
    Volume(VolumeError),
    /// The volume is larger than the device.
    TooSmall {
        /// Number of blocks in the volume.
        volume: u64,
        /// Number of blocks in the device.
        device: u64,
    },
    /// The change is not possible.
    Write(WriteError),
    /// An entry refers to blocks outside of the volume.
    Corrupt(Corrupt),
    /// The content does not match its digest.
    Digest(File),
}

impl<D: Device> Store<D> {
    /// Creates a volume with a table of `buckets` blocks. A single write invalidates the device's
    /// old content.
    ///
    /// # Errors
    ///
    /// If the table does not fit, or the device returns an error.
    pub fn make(mut device: D, buckets: u64, seed: [u8; 16]) -> Result<Self, StoreError<D::Error>> {
        let blocks = device.sectors() / SECTORS;
        let volume = Volume::new(blocks, buckets, seed).map_err(StoreError::Volume)?;
        device
            .write(0, &volume.header())
            .and_then(|()| device.flush())
            .map_err(StoreError::Device)?;
        let writer = Some(Writer::new(volume));
        Ok(Self {
            device,
            volume,
            writer,
        })
    }

    /// Opens the volume on a device.
    ///
    /// # Errors
    ///
    /// If the device has no volume.
    pub fn open(mut device: D) -> Result<Self, StoreError<D::Error>> {
        if device.sectors() == 0 {
            return Err(StoreError::Volume(VolumeError::NotAVolume));
        }
        let mut sector = [0; SECTOR];
        device.read(0, &mut sector).map_err(StoreError::Device)?;
        let volume = Volume::open(&sector).map_err(StoreError::Volume)?;
        let (needed, there) = (volume.files().end, device.sectors() / SECTORS);
        if needed > there {
            return Err(StoreError::TooSmall {
                volume: needed,
                device: there,
            });
        }
        Ok(Self {
            device,
            volume,
            writer: None,
        })
    }

    /// The volume's dimensions.
    #[must_use]
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Consumes the store and returns its device. The store's cached state is dropped, so other
    /// programs may then change the volume.
    #[must_use]
    pub fn into_device(self) -> D {
        self.device
    }

    /// Finds the file with key `key`. Reads one block.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Corrupt`], or an error from the device.
    pub fn find(&mut self, key: Key<'_>) -> Result<Option<File>, StoreError<D::Error>> {
        let bucket = self.read_block(self.volume.bucket(key))?;
        self.volume.find(key, &bucket).map_err(StoreError::Corrupt)
    }

    /// Reads a file's content with a single read of the device.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Digest`], or an error from the device.
    pub fn read(&mut self, file: &File) -> Result<Vec<u8>, StoreError<D::Error>> {
        let length = |bytes: u64| usize::try_from(bytes).expect("the device has as many bytes");
        let mut bytes = alloc::vec![0; length(file.blocks() * BLOCK as u64)];
        self.read_sectors(file.start, &mut bytes)?;
        bytes.truncate(length(file.length));
        if <[u8; 32]>::from(Sha256::digest(&bytes)) == file.digest {
            Ok(bytes)
        } else {
            Err(StoreError::Digest(*file))
        }
    }

    /// Writes a file named `name`, replacing an existing one.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Write`], or an error from the device.
    pub fn put(&mut self, name: &str, contents: &[u8]) -> Result<File, StoreError<D::Error>> {
        self.add_file(Key::Name(name), contents)
    }

    /// Adds another key for a file.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Write`], or an error from the device.
    pub fn link(&mut self, key: Key<'_>, file: &File) -> Result<(), StoreError<D::Error>> {
        let bucket = self.read_block(self.volume.bucket(key))?;
        let change = self.writer()?.link(key, file, &bucket)?;
        self.apply(change)
    }

    /// Removes the file with key `key`; returns whether it existed.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Write`], or an error from the device.
    pub fn remove(&mut self, key: Key<'_>) -> Result<bool, StoreError<D::Error>> {
        let bucket = self.read_block(self.volume.bucket(key))?;
        let change = self.writer()?.remove(key, &bucket)?;
        let found = change.is_some();
        if let Some(change) = change {
            self.apply(change)?;
        }
        Ok(found)
    }

    /// Calls `each` for all files, in the table's order.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Corrupt`], or an error from the device or from `each`.
    pub fn list(
        &mut self,
        mut each: impl FnMut(Listed<'_>) -> Result<(), StoreError<D::Error>>,
    ) -> Result<(), StoreError<D::Error>> {
        for number in self.volume.table() {
            let bucket = self.read_block(number)?;
            for listed in self.volume.list(number, &bucket) {
                each(listed.map_err(StoreError::Corrupt)?)?;
            }
        }
        Ok(())
    }

    fn add_file(&mut self, key: Key<'_>, contents: &[u8]) -> Result<File, StoreError<D::Error>> {
        let length = contents.len() as u64;
        let space = self.writer()?.allocate(length)?;
        let digest = Sha256::digest(contents).into();
        let start = space.start();
        if let Err(error) = self.write(start, contents) {
            self.writer()?.release(space);
            return Err(error);
        }
        self.publish(key, space, digest)?;
        Ok(File {
            start,
            length,
            digest,
        })
    }

    fn publish(
        &mut self,
        key: Key<'_>,
        space: Space,
        digest: [u8; 32],
    ) -> Result<(), StoreError<D::Error>> {
        let bucket = self.read_block(self.volume.bucket(key))?;
        let writer = self.writer()?;
        match writer.publish(key, space, digest, &bucket) {
            Ok(change) => self.apply(change),
            Err((error, space)) => {
                writer.release(space);
                Err(error.into())
            }
        }
    }

    /// Writes the content from `block` on, and pads the last block with zeros.
    fn write(&mut self, block: u64, contents: &[u8]) -> Result<(), StoreError<D::Error>> {
        let (whole, rest) = contents.as_chunks::<BLOCK>();
        if !whole.is_empty() {
            let written = self.device.write(block * SECTORS, whole.as_flattened());
            written.map_err(StoreError::Device)?;
        }
        if !rest.is_empty() {
            let mut last = [0; BLOCK];
            last[..rest.len()].copy_from_slice(rest);
            let at = block + whole.len() as u64;
            let written = self.device.write(at * SECTORS, &last);
            written.map_err(StoreError::Device)?;
        }
        Ok(())
    }

    fn apply(&mut self, change: Change) -> Result<(), StoreError<D::Error>> {
        let done = change.steps().iter().try_for_each(|step| match step {
            Step::Flush => self.device.flush(),
            Step::Write { sector, bytes } => self.device.write(*sector, &bytes[..]),
        });
        match done {
            Ok(()) => self.writer()?.done(change),
            // After an error the state of the device is unknown, so the table must be read again.
            Err(error) => {
                self.writer = None;
                return Err(StoreError::Device(error));
            }
        }
        Ok(())
    }

    fn writer(&mut self) -> Result<&mut Writer, StoreError<D::Error>> {
        if self.writer.is_none() {
            let mut writer = Writer::new(self.volume);
            for number in self.volume.table() {
                writer.read(number, &*self.read_block(number)?)?;
            }
            self.writer = Some(writer);
        }
        Ok(self.writer.as_mut().expect("it was just made"))
    }

    fn read_block(&mut self, number: u64) -> Result<Box<[u8; BLOCK]>, StoreError<D::Error>> {
        let mut block = Box::new([0; BLOCK]);
        self.read_sectors(number, &mut block[..])?;
        Ok(block)
    }

    fn read_sectors(&mut self, block: u64, into: &mut [u8]) -> Result<(), StoreError<D::Error>> {
        let read = self.device.read(block * SECTORS, into);
        read.map_err(StoreError::Device)
    }
}

impl<E> From<WriteError> for StoreError<E> {
    fn from(error: WriteError) -> Self {
        Self::Write(error)
    }
}

impl<E: fmt::Display> fmt::Display for StoreError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(error) => write!(f, "the device: {error}"),
            Self::Volume(error) => error.fmt(f),
            Self::TooSmall { volume, device } => write!(
                f,
                "the volume has {volume} blocks, but the device only {device}: it was truncated"
            ),
            Self::Write(error) => error.fmt(f),
            Self::Corrupt(error) => error.fmt(f),
            Self::Digest(file) => write!(
                f,
                "the contents at block {} are not what was written there",
                file.start
            ),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for StoreError<E> {}

const SECTORS: u64 = (BLOCK / SECTOR) as u64;
