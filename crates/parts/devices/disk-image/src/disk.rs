//! The interface between a disk controller and the storage behind it.

use std::io;

use crate::SECTOR;

/// The backing storage of a disk, such as a file, memory or another host.
///
/// A controller accesses only whole sectors below [`sectors`](Self::sectors). If a method returns
/// an error, the controller fails the guest driver's request.
///
/// ```
/// use disk_image::{Disk, SECTOR};
///
/// let mut disk = vec![0_u8; 8 * SECTOR];
/// disk.write(3, &[7; SECTOR])?;
/// let mut sector = [0; SECTOR];
/// disk.read(3, &mut sector)?;
/// assert_eq!((disk.sectors(), sector[0]), (8, 7));
/// # Ok::<(), std::io::Error>(())
/// ```
pub trait Disk {
    /// Returns the capacity in sectors. Controllers call this to check the bounds of each request.
    fn sectors(&self) -> u64;

    /// Reads sectors, starting with `sector`.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the underlying storage.
    fn read(&mut self, sector: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes sectors, starting with `sector`. The data may stay in a cache until the next
    /// [`flush`](Self::flush).
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the underlying storage.
    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()>;

    /// Makes all written data durable.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the underlying storage.
    fn flush(&mut self) -> io::Result<()>;

    /// Discards `count` sectors whose content the driver no longer needs. A disk may ignore this,
    /// which is the default.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the underlying storage.
    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        let _ = (sector, count);
        Ok(())
    }

    /// Fills `count` sectors with zeros. If `may_unmap` is set, the disk may deallocate the
    /// sectors. The default implementation writes zeros.
    ///
    /// # Errors
    ///
    /// Returns the I/O error of the underlying storage.
    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        let _ = may_unmap;
        let zeros = [0; ZERO_CHUNK * SECTOR];
        let end = sector + count;
        for sector in (sector..end).step_by(ZERO_CHUNK) {
            let chunk_length =
                usize::try_from(end - sector).map_or(ZERO_CHUNK, |left| left.min(ZERO_CHUNK));
            self.write(sector, &zeros[..chunk_length * SECTOR])?;
        }
        Ok(())
    }
}

/// A disk in memory. A partial sector at the end is ignored.
impl Disk for Vec<u8> {
    fn sectors(&self) -> u64 {
        (self.len() / SECTOR) as u64
    }

    fn read(&mut self, sector: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(sector_slice(self, sector, buffer.len())?);
        Ok(())
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        sector_slice(self, sector, from.len())?.copy_from_slice(from);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn sector_slice(bytes: &mut [u8], sector: u64, length: usize) -> io::Result<&mut [u8]> {
    let start = usize::try_from(sector)
        .ok()
        .and_then(|s| s.checked_mul(SECTOR));
    let range = start.and_then(|start| Some(start..start.checked_add(length)?));
    let slice = range.and_then(|range| bytes.get_mut(range));
    slice.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Number of zeroed sectors written at a time.
const ZERO_CHUNK: usize = 16;
