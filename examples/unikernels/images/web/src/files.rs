//! The shfs volume and its file cache.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use example_unikernels_services::cache::Cache;
use example_unikernels_services::http::tag;
use shfs::{BLOCK, Corrupt, Key, SECTOR, Volume, VolumeError};
use unikernel::virtio::VirtioError;
use unikernel::virtio::block::Disk;

/// A file, and its contents if they are in memory.
pub struct File {
    pub length: usize,
    pub tag: String,
    pub contents: Option<Vec<u8>>,
    start: u64,
}

pub struct Files {
    disk: Disk,
    volume: Volume,
    cache: Cache<File>,
}

/// Why a file cannot be read.
pub enum Error {
    Disk(VirtioError),
    Volume(VolumeError),
    Corrupt(Corrupt),
    /// There is not enough memory for the file's contents.
    Memory,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(error) => error.fmt(f),
            Self::Volume(error) => error.fmt(f),
            Self::Corrupt(error) => error.fmt(f),
            Self::Memory => f.write_str("no memory to read it to"),
        }
    }
}

impl From<VirtioError> for Error {
    fn from(error: VirtioError) -> Self {
        Self::Disk(error)
    }
}

impl Files {
    /// Opens the volume on the first disk, with a file cache of `cached` bytes.
    pub fn open(cached: usize) -> Result<Self, Error> {
        let mut disk = Disk::find(0)?;
        let mut header = [0; SECTOR];
        disk.read(0, &mut header)?;
        let volume = Volume::open(&header).map_err(Error::Volume)?;
        let cache = Cache::new(cached);
        Ok(Self {
            disk,
            volume,
            cache,
        })
    }

    /// Unused cache capacity in bytes.
    pub fn room(&self) -> usize {
        self.cache.room()
    }

    /// Looks up a file in the cache, or loads it with two disk reads. Large files are instead read
    /// in chunks while they are sent.
    pub fn get(&mut self, name: &str) -> Result<Option<Arc<File>>, Error> {
        if let Some(file) = self.cache.get(name) {
            return Ok(Some(file));
        }
        let key = Key::Name(name);
        let mut bucket = buffer(BLOCK)?;
        self.disk
            .read(self.volume.bucket(key) * SECTORS, &mut bucket)?;
        let bucket = bucket.first_chunk().expect("a block");
        let Some(found) = self.volume.find(key, bucket).map_err(Error::Corrupt)? else {
            return Ok(None);
        };
        let mut file = File {
            length: found.length as usize,
            tag: tag(&found.digest),
            contents: None,
            start: found.start * SECTORS,
        };
        if file.length > PIECE {
            return Ok(Some(Arc::new(file)));
        }
        let mut contents = buffer(found.blocks() as usize * BLOCK)?;
        self.disk.read(file.start, &mut contents)?;
        contents.truncate(file.length);
        let size = contents.capacity();
        file.contents = Some(contents);
        let file = Arc::new(file);
        self.cache.insert(name, Arc::clone(&file), size);
        Ok(Some(file))
    }

    /// Reads as much of a file from offset `at` as fits in `into`. The length is a multiple of
    /// [`SECTOR`], except at the end of the file.
    pub fn read(&mut self, file: &File, at: usize, into: &mut Vec<u8>) -> Result<(), Error> {
        let length = (file.length - at).min(PIECE);
        into.resize(length.next_multiple_of(SECTOR), 0);
        self.disk.read(file.start + (at / SECTOR) as u64, into)?;
        into.truncate(length);
        Ok(())
    }
}

/// Allocates a zeroed buffer fallibly, so that a request cannot crash the server.
pub fn buffer(length: usize) -> Result<Vec<u8>, Error> {
    let mut buffer = Vec::new();
    buffer
        .try_reserve_exact(length)
        .map_err(|_| Error::Memory)?;
    buffer.resize(length, 0);
    Ok(buffer)
}

const SECTORS: u64 = (BLOCK / SECTOR) as u64;
/// Chunk size in bytes for sending large files.
pub const PIECE: usize = 32 << 10;
