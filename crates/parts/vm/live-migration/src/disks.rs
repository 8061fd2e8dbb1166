//! Disks of a migrating guest: their files are on storage that both hosts use, or are copied
//! beforehand.
//!
//! Disks that the guest writes in place are handed over. The source flushes and closes them when
//! the guest is paused, and the destination opens them before the guest continues. Changes to other
//! disks are part of the machine's state.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use disk_image::{Access, DiskImage, ImageMismatch, MovableImage, OpenError, SECTOR};

/// The disks of a guest, open or not. Clones share the same disks.
#[derive(Clone, Debug, Default)]
pub struct Disks(Vec<Disk>);

#[derive(Clone, Debug)]
struct Disk {
    file: PathBuf,
    image: MovableImage,
}

/// Why a disk cannot move, or cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// The disk image cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The disk image's size cannot be read.
    #[error("cannot use {} as a disk", path.display())]
    Size {
        /// Path of the disk image.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The image differs from the disk that the guest was using before.
    #[error("{} has changed", path.display())]
    Changed {
        /// Path of the disk image.
        path: PathBuf,
        /// How the image differs.
        source: ImageMismatch,
    },
    /// No other process has the image open for writing, so it cannot be the source's disk.
    #[error(
        "{} is not the file that the guest writes, or is on storage without locks: a disk that is written in place \
         moves on storage that both ends see; to move a copy, keep the changes in memory at both",
        path.display()
    )]
    NotShared {
        /// Path of the disk image.
        path: PathBuf,
    },
}

impl Disks {
    /// Opens the disks of a guest that starts here.
    ///
    /// # Errors
    ///
    /// When one of the disks cannot be opened.
    pub fn open(files: impl IntoIterator<Item = (PathBuf, Access)>) -> Result<Self, DiskError> {
        Self::open_with(files, |file| {
            Ok(MovableImage::new(DiskImage::open(file, Access::Write)?))
        })
    }

    /// Opens the disks of an incoming guest. For disks that the guest writes in place, only the
    /// size is read, because the source still has them open.
    ///
    /// # Errors
    ///
    /// When one of the disks cannot be used.
    pub fn of_another(
        files: impl IntoIterator<Item = (PathBuf, Access)>,
    ) -> Result<Self, DiskError> {
        Self::open_with(files, |file| {
            Ok(MovableImage::detached(read_sector_count(file)?))
        })
    }

    fn open_with(
        files: impl IntoIterator<Item = (PathBuf, Access)>,
        open_in_place: impl Fn(&Path) -> Result<MovableImage, DiskError>,
    ) -> Result<Self, DiskError> {
        let disks = files.into_iter().map(|(file, access)| {
            let image = match access {
                Access::Write => open_in_place(&file)?,
                access => MovableImage::new(DiskImage::open(&file, access)?),
            };
            Ok(Disk { file, image })
        });
        disks.collect::<Result<_, _>>().map(Self)
    }

    /// The disk images for the guest's devices, in order.
    pub fn images(&self) -> impl Iterator<Item = &MovableImage> {
        self.0.iter().map(|disk| &disk.image)
    }

    fn written_in_place(&self) -> impl Iterator<Item = &Disk> {
        let disks = self.0.iter();
        disks.filter(|disk| disk.image.access() == Access::Write)
    }

    /// Makes the host write its cached data to the disks while the guest continues to use them.
    /// This leaves less to write when the guest is paused.
    pub fn flush_ahead(&self) {
        for disk in self.written_in_place() {
            // Ignore errors, because the later call to `flush` reports them.
            let _ = File::open(&disk.file).and_then(|file| file.sync_data());
        }
    }

    /// Waits until the storage contains everything that the guest has written in place.
    ///
    /// # Errors
    ///
    /// If the storage reports an I/O error.
    pub fn flush(&self) -> io::Result<()> {
        self.written_in_place()
            .try_for_each(|disk| disk.image.flush())
    }

    /// Closes the disks that are written in place, so that the destination can open them.
    pub fn close(&self) {
        self.written_in_place().for_each(|disk| disk.image.close());
    }

    /// Opens the disks that are written in place, if they are not open yet.
    ///
    /// # Errors
    ///
    /// When another process still has a disk open, or it is not the same disk.
    pub fn take(&self) -> Result<(), DiskError> {
        for Disk { file, image } in self.written_in_place().filter(|disk| !disk.image.is_open()) {
            let opened = image.open(DiskImage::open(file, Access::Write)?);
            opened.map_err(|source| DiskError::Changed {
                path: file.clone(),
                source,
            })?;
        }
        Ok(())
    }

    /// Checks that another process has the disks open for writing, as the source does until the
    /// hand-over. Otherwise they cannot be the source's files. Only disks that are written in place
    /// are checked.
    ///
    /// # Errors
    ///
    /// When no other process writes one of the disks.
    pub fn are_in_use(&self) -> Result<(), DiskError> {
        for Disk { file, .. } in self.written_in_place() {
            match DiskImage::open(file, Access::Read) {
                Err(OpenError::Written { .. }) => {}
                Err(error) => return Err(error.into()),
                Ok(_) => return Err(DiskError::NotShared { path: file.clone() }),
            }
        }
        Ok(())
    }
}

/// Returns a disk's size in sectors without opening it as an image, because another process holds
/// its lock.
fn read_sector_count(file: &Path) -> Result<u64, DiskError> {
    let length = || -> io::Result<u64> {
        let mut disk = File::open(file)?;
        let mut header = [0; 32];
        let bytes = match disk.read_at(&mut header, 0)? {
            // The size field of a qcow2 file.
            32 if header.starts_with(b"QFI\xfb") => header[24..]
                .iter()
                .fold(0, |all, &byte| all << 8 | u64::from(byte)),
            _ => disk.seek(SeekFrom::End(0))?,
        };
        Ok(bytes.div_ceil(SECTOR as u64))
    };
    length().map_err(|source| DiskError::Size {
        path: file.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_of_locked_disk_can_be_read() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        std::fs::write(&path, [0; 1025]).unwrap();
        let _user = DiskImage::open(&path, Access::Write).unwrap();
        assert_eq!(read_sector_count(&path).unwrap(), 3);
        let mut header = [0; 512];
        header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
        header[24..32].copy_from_slice(&(1_u64 << 30).to_be_bytes());
        std::fs::write(&path, header).unwrap();
        assert_eq!(read_sector_count(&path).unwrap(), 1 << 21);
    }

    #[test]
    fn disk_handover_is_exclusive() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        std::fs::write(&path, [7; 4096]).unwrap();
        let files = || [(path.clone(), Access::Write)];
        let source = Disks::open(files()).unwrap();
        let destination = Disks::of_another(files()).unwrap();
        assert_eq!(
            destination.images().map(MovableImage::sectors).sum::<u64>(),
            8
        );
        destination.are_in_use().unwrap();
        assert!(destination.take().is_err(), "the source still has it");
        source.flush().unwrap();
        source.close();
        assert!(matches!(
            destination.are_in_use(),
            Err(DiskError::NotShared { .. })
        ));
        destination.take().unwrap();
        assert!(destination.images().all(MovableImage::is_open));
        assert!(source.take().is_err(), "the destination has it now");
    }
}
