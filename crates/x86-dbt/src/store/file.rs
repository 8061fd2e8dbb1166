//! One file of a store: a header, a hash index of fixed size, and a log of checksummed records.
//!
//! Processes share the file without locks. `O_APPEND` gives each write its own range, and an index
//! slot is written only after its record. The index is only a hint, so a lost, torn or corrupt slot
//! just causes a cache miss.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::host::fork::ForkEpoch;
use twox_hash::XxHash3_64;
use vm_memory::{Bytes, VolatileSlice};

/// The file size at which no more records are added.
pub(super) const BYTES_MAX: u64 = 512 << 20;
const MAGIC: [u8; 8] = *b"DBTCODE1";
const INDEX_START: usize = 4096;
/// Slots in a bucket, which is one cache line.
const WAYS: usize = 8;
const BUCKETS: usize = 1 << 17;
const LOG_START: usize = INDEX_START + BUCKETS * size_of::<Bucket>();
/// Maximum number of records per key. Such records differ in their guest bytes or their profile.
const VERSIONS_MAX: usize = 4;
/// Records are written when this many bytes are buffered.
const BATCH_BYTES: usize = 16 << 10;

type Bucket = [AtomicU64; WAYS];

/// An index entry. From the most significant bit down, it holds the record's file offset (30 bits),
/// its length (16 bits) and a tag from its key (18 bits). Newer records therefore compare as
/// greater. An empty slot is 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot(u64);

impl Slot {
    const TAG: u64 = (1 << 18) - 1;

    fn new(key: u64, offset: u64, length: u16) -> Self {
        Self(offset << 34 | u64::from(length) << 18 | key & Self::TAG)
    }

    fn offset(self) -> u64 {
        self.0 >> 34
    }

    fn length(self) -> usize {
        usize::from((self.0 >> 18) as u16)
    }

    fn may_have(self, key: u64) -> bool {
        (self.0 ^ key) & Self::TAG == 0 && self.0 != 0
    }
}

/// A read-only mapping of the header, the index, and the records that the file had when it was
/// opened. Slots are changed by `pwrite`, as a write to a mapping raises SIGBUS on a full disk.
#[derive(Debug)]
struct Mapping {
    start: NonNull<u8>,
    /// At least [`LOG_START`].
    length: usize,
}

// SAFETY: the mapping belongs to this value, and not to a thread.
unsafe impl Send for Mapping {}
// SAFETY: the mapping is only read.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(file: &File, length: usize) -> io::Result<Self> {
        assert!(length >= LOG_START);
        let (access, fd) = (libc::PROT_READ, file.as_raw_fd());
        // SAFETY: a new mapping affects no existing memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), length, access, libc::MAP_SHARED, fd, 0) };
        let mapped = NonNull::new(start.cast()).filter(|_| start != libc::MAP_FAILED);
        mapped
            .map(|start| Self { start, length })
            .ok_or_else(io::Error::last_os_error)
    }

    /// Returns the file offset of the bucket for `key`.
    fn offset(key: u64) -> usize {
        INDEX_START + (key >> 32) as usize % BUCKETS * size_of::<Bucket>()
    }

    fn bucket(&self, key: u64) -> [Slot; WAYS] {
        let bucket = self.start.as_ptr().wrapping_add(Self::offset(key));
        // SAFETY: the bucket is aligned and inside the mapping. Relaxed loads of a word are
        // permitted in read-only memory.
        let bucket = unsafe { &*bucket.cast::<Bucket>() };
        bucket
            .each_ref()
            .map(|slot| Slot(slot.load(Ordering::Relaxed)))
    }

    /// Fills `copy` from `offset` on. Returns `false` if that range is not mapped.
    fn read(&self, offset: u64, copy: &mut [u8]) -> bool {
        // SAFETY: the mapping has this length while `self` exists, and the slice is only read.
        let all = unsafe { VolatileSlice::new(self.start.as_ptr(), self.length) };
        all.read_slice(copy, offset as usize).is_ok()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and no reference into it exists.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.length) };
    }
}

#[derive(Debug)]
struct Writer {
    /// The file, opened with `O_APPEND`.
    log: File,
    opened: ForkEpoch,
    bytes: Vec<u8>,
    /// The key and the length of each record in `bytes`.
    records: Vec<(u64, u16)>,
}

impl Writer {
    fn new(log: File) -> io::Result<Self> {
        Ok(Self {
            log,
            opened: ForkEpoch::now()?,
            bytes: Vec::new(),
            records: Vec::new(),
        })
    }

    /// Returns a writer for a child process, which needs a file offset of its own to locate its
    /// records. The parent writes the buffered ones.
    fn reopen(&self) -> io::Result<Self> {
        let path = format!("/proc/self/fd/{}", self.log.as_raw_fd());
        Self::new(File::options().append(true).open(path)?)
    }
}

#[derive(Debug)]
pub(crate) struct StoreFile {
    opened: ForkEpoch,
    file: File,
    mapping: Mapping,
    fingerprint: u64,
    /// `None` if the file is read-only or full, or a write has failed.
    writer: Mutex<Option<Writer>>,
}

impl StoreFile {
    /// Writes the header and an empty index to a new file.
    pub(super) fn format(mut file: File, fingerprint: u64) -> io::Result<()> {
        // Avoid a sparse file: reading a hole through a mapping raises SIGBUS on a full tmpfs.
        // Small writes keep the page cache's folios small, so that updating a slot dirties less.
        for _ in 0..LOG_START / INDEX_START {
            file.write_all(&[0; INDEX_START])?;
        }
        file.write_all_at(header(fingerprint).as_flattened(), 0)
    }

    pub(super) fn new(file: File, log: Option<File>, fingerprint: u64) -> io::Result<Self> {
        let mut found = [[0; 8]; 2];
        file.read_exact_at(found.as_flattened_mut(), 0)?;
        let length = file.metadata()?.len().min(BYTES_MAX) as usize;
        if found != header(fingerprint) || length < LOG_START {
            let message = "the file of stored translations is damaged: remove it";
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Ok(Self {
            // The records may not fit into a limited address space.
            mapping: Mapping::new(&file, length).or_else(|_| Mapping::new(&file, LOG_START))?,
            file,
            fingerprint,
            opened: ForkEpoch::now()?,
            writer: Mutex::new(log.map(Writer::new).transpose()?),
        })
    }

    fn checksum(&self, payload: &[u8]) -> [u8; 8] {
        (XxHash3_64::oneshot(payload) ^ self.fingerprint).to_le_bytes()
    }

    /// Passes each intact record that may match `key` to `accept`, newest first, and returns the
    /// first `Some` result. `buffer` is scratch space.
    pub(crate) fn find<T>(
        &self,
        key: u64,
        buffer: &mut Vec<u8>,
        mut accept: impl FnMut(&[u8]) -> Option<T>,
    ) -> Option<T> {
        let mut slots = self.mapping.bucket(key);
        loop {
            let newest = slots.iter_mut().filter(|slot| slot.may_have(key)).max()?;
            let slot = std::mem::replace(newest, Slot(0));
            buffer.resize(buffer.len().max(slot.length()), 0);
            let record = &mut buffer[..slot.length()];
            // Verify and use a private copy, which no other process can change in between.
            if (self.mapping.read(slot.offset(), record)
                || self.file.read_exact_at(record, slot.offset()).is_ok())
                && let Some((payload, checksum)) = record.split_last_chunk()
                && *checksum == self.checksum(payload)
                && let Some(found) = accept(payload)
            {
                return Some(found);
            }
        }
    }

    /// Adds a record under `key`. `encode` must append the record's payload to the given buffer. A
    /// record that is too long is dropped.
    pub(crate) fn add(&self, key: u64, encode: impl FnOnce(&mut Vec<u8>)) {
        let Some(mut guard) = self.writer() else {
            return;
        };
        let Some(Writer { bytes, records, .. }) = &mut *guard else {
            return;
        };
        let start = bytes.len();
        encode(bytes);
        bytes.extend(self.checksum(&bytes[start..]));
        match u16::try_from(bytes.len() - start) {
            Ok(length) => records.push((key, length)),
            Err(_) => bytes.truncate(start),
        }
        if bytes.len() >= BATCH_BYTES {
            drop(guard);
            self.flush();
        }
    }

    pub(super) fn flush(&self) {
        let Some(mut guard) = self.writer() else {
            return;
        };
        if let Some(writer) = guard.as_mut().filter(|writer| !writer.bytes.is_empty())
            && let Err(error) = self.append(writer)
        {
            log::debug!("no more translations are stored: {error}");
            *guard = None;
        }
    }

    fn writer(&self) -> Option<MutexGuard<'_, Option<Writer>>> {
        if !self.opened.is_inherited() {
            // Ignore poisoning. At worst, inconsistent buffers produce records that fail their
            // checksums.
            return Some(self.writer.lock().unwrap_or_else(PoisonError::into_inner));
        }
        // A thread that held the lock at the fork never releases it in the child.
        let mut guard = self.writer.try_lock().ok()?;
        if let Some(inherited) = guard.take_if(|writer| writer.opened.is_inherited()) {
            *guard = inherited.reopen().ok();
        }
        Some(guard)
    }

    fn append(&self, writer: &mut Writer) -> io::Result<()> {
        // Do not retry a partial write: another process may have appended in between.
        if writer.log.write(&writer.bytes)? != writer.bytes.len() {
            return Err(ErrorKind::StorageFull.into());
        }
        // With `O_APPEND`, the records' offset is only known after the write.
        let end = writer.log.stream_position()?;
        if end >= BYTES_MAX {
            return Err(ErrorKind::FileTooLarge.into());
        }
        let mut offset = end.saturating_sub(writer.bytes.len() as u64);
        writer.bytes.clear();
        for (key, length) in writer.records.drain(..) {
            let at = Mapping::offset(key)
                + victim(self.mapping.bucket(key), key, end) * size_of::<Slot>();
            let slot = Slot::new(key, offset, length);
            self.file.write_all_at(&slot.0.to_le_bytes(), at as u64)?;
            offset += u64::from(length);
        }
        Ok(())
    }
}

impl Drop for StoreFile {
    fn drop(&mut self) {
        self.flush();
    }
}

fn header(fingerprint: u64) -> [[u8; 8]; 2] {
    [MAGIC, fingerprint.to_le_bytes()]
}

/// Chooses the slot in a bucket for a new record. It prefers an empty slot, then a slot that points
/// beyond the file's `end`, and then the oldest slot. A key that already has `VERSIONS_MAX` records
/// replaces one of them.
fn victim(slots: [Slot; WAYS], key: u64, end: u64) -> usize {
    let versions = slots.iter().filter(|slot| slot.may_have(key)).count();
    let ways = (0..WAYS).filter(|&way| versions < VERSIONS_MAX || slots[way].may_have(key));
    let age = |&way: &usize| match slots[way].offset() {
        offset if offset >= end => 1,
        offset => offset,
    };
    ways.min_by_key(age).unwrap_or(0)
}
