//! Files and block devices of the host.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use crate::store::Device;
use crate::volume::SECTOR;

/// A file or a block device as a volume's device.
#[derive(Debug)]
pub struct HostFile {
    file: File,
    sectors: u64,
    /// Whether a flush waits until the data is durable.
    flushes: bool,
}

impl HostFile {
    /// Creates a device from a file; an incomplete sector at the end is not used.
    ///
    /// # Errors
    ///
    /// If the file's length cannot be determined.
    pub fn new(mut file: File) -> io::Result<Self> {
        // The length of a block device can only be determined by seeking to its end.
        let sectors = file.seek(SeekFrom::End(0))? / SECTOR as u64;
        Ok(Self {
            file,
            sectors,
            flushes: true,
        })
    }

    /// Disables flushes, for creating a new volume. Data becomes durable only with
    /// [`sync`](Self::sync). After a power failure the volume must be created again.
    #[must_use]
    pub fn without_flushes(self) -> Self {
        let flushes = false;
        Self { flushes, ..self }
    }

    /// Waits until all written data is durable.
    ///
    /// # Errors
    ///
    /// The host's error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Device for HostFile {
    type Error = io::Error;

    fn sectors(&self) -> u64 {
        self.sectors
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, sector_byte_offset(sector)?)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.file.write_all_at(from, sector_byte_offset(sector)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.flushes {
            true => self.file.sync_data(),
            false => Ok(()),
        }
    }
}

fn sector_byte_offset(sector: u64) -> io::Result<u64> {
    let place = sector.checked_mul(SECTOR as u64);
    place.ok_or_else(|| ErrorKind::InvalidInput.into())
}
