//! Opens the database so that every page is verified before it is used.
//!
//! redb stores a checksum for each page, but verifies the checksums only after a crash. This module
//! therefore always presents the file as if redb had crashed, which makes redb read and verify all
//! live pages when it opens the file. From then on, a page that is read again must match a checksum
//! that is kept in memory. The file format is unchanged.

use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{Database, StorageBackend};
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use super::StoreError;

/// Size of the database's own cache. The kernel's page cache serves the rest.
const CACHE_BYTES: usize = 64 << 20;
const PAGE_BYTES: usize = 4096;
/// The checksum of a page that has been neither read nor written.
const UNKNOWN: u32 = 0;

// The offset and bits of the flags in redb's file header. redb skips its checksum verification if
// the two-phase commit flag is set.
const FLAGS_OFFSET: usize = 9;
const RECOVERY_REQUIRED: u8 = 2;
const TWO_PHASE_COMMIT: u8 = 4;

/// A flag that is set once a page has failed verification. It complements the returned error, which
/// the application could ignore.
#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptionFlag(Arc<AtomicBool>);

impl CorruptionFlag {
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match self.0.load(Ordering::Relaxed) {
            true => Err(corruption_error("a page has changed on disk")),
            false => Ok(()),
        }
    }
}

fn corruption_error(reason: &str) -> StoreError {
    redb::Error::Corrupted(reason.to_owned()).into()
}

/// Whether opening failed because of the file's contents, rather than a full disk, for example.
pub(crate) fn is_corruption(error: &StoreError) -> bool {
    let StoreError::Redb(error) = error else {
        return false;
    };
    match &**error {
        redb::Error::Io(error) => matches!(Errno::from_io_error(error), None | Some(Errno::IO)),
        _ => true,
    }
}

pub(super) fn open(path: &Path) -> Result<(Database, CorruptionFlag), StoreError> {
    let mut options = durable_files::private_options();
    options.read(true).write(true).create(true).truncate(false);
    let corruption = CorruptionFlag::default();
    let file = FileBackend::new(options.open(path)?)?;
    let file = CheckedFile {
        is_new: file.len()? == 0,
        file,
        checksums: Mutex::default(),
        corruption: corruption.clone(),
    };
    // Catch panics while opening, because redb panics if its header does not match the file.
    let open = || {
        Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(file)
    };
    let database = catch_unwind(AssertUnwindSafe(open))
        .map_err(|_| corruption_error("the file is truncated, or its header is invalid"))??;
    Ok((database, corruption))
}

#[derive(Debug)]
struct CheckedFile {
    file: FileBackend,
    is_new: bool,
    /// The checksum of each page, indexed by page number.
    checksums: Mutex<Vec<u32>>,
    corruption: CorruptionFlag,
}

impl CheckedFile {
    /// Calls `visit` with the stored and the actual checksum of each page. redb's accesses always
    /// start at a page boundary, and only header accesses end in the middle of a page.
    fn for_each_page(
        &self,
        offset: u64,
        bytes: &[u8],
        mut visit: impl FnMut(&mut u32, u32),
    ) -> io::Result<()> {
        let first = page_number(offset)?;
        let mut checksums = self.checksums.lock();
        let pages = checksums
            .len()
            .max(first + bytes.len().div_ceil(PAGE_BYTES));
        checksums.resize(pages, UNKNOWN);
        for (stored, page) in checksums[first..].iter_mut().zip(bytes.chunks(PAGE_BYTES)) {
            match page.len() {
                PAGE_BYTES => visit(stored, ((XxHash3_64::oneshot(page) >> 32) as u32).max(1)),
                _ => *stored = UNKNOWN,
            }
        }
        Ok(())
    }

    fn read_verified(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        // Reject a read that is larger than the file, so that a corrupt page number cannot cause a
        // huge allocation.
        if length > PAGE_BYTES && length as u64 > self.file.len()? {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let bytes = self.file.read(offset, length)?;
        let mut is_intact = true;
        self.for_each_page(offset, &bytes, |stored, actual| match *stored {
            UNKNOWN => *stored = actual,
            expected => is_intact &= expected == actual,
        })?;
        match is_intact {
            true => Ok(bytes),
            false => Err(io::Error::other("checksum mismatch in the database")),
        }
    }
}

fn page_number(offset: u64) -> io::Result<usize> {
    usize::try_from(offset / PAGE_BYTES as u64).map_err(io::Error::other)
}

impl StorageBackend for CheckedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = self
            .read_verified(offset, length)
            .inspect_err(|_| self.corruption.0.store(true, Ordering::Relaxed))?;
        if offset == 0
            && !self.is_new
            && let Some(flags) = bytes.get_mut(FLAGS_OFFSET)
        {
            *flags = (*flags | RECOVERY_REQUIRED) & !TWO_PHASE_COMMIT;
        }
        Ok(bytes)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.checksums.lock().truncate(page_number(length)?);
        self.file.set_len(length)
    }

    fn sync_data(&self, eventual: bool) -> io::Result<()> {
        self.file.sync_data(eventual)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write(offset, bytes)?;
        self.for_each_page(offset, bytes, |stored, actual| *stored = actual)
    }
}
