//! Guest memory that is read from a snapshot on demand.
//!
//! This process replaces its mapping of the memory's backing file with a private mapping of the
//! snapshot, so the host loads and copies one page at a time. A stub can map only the backing file,
//! so each chunk is copied into that file before a stub maps any part of it.
#![expect(unsafe_code, reason = "replacing a mapping has no safe interface")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion};

/// The size of a huge page.
const CHUNK: u64 = 2 << 20;
/// How long the guest runs before the remaining chunks are moved to the backing file. After this
/// time, the gain from huge pages outweighs the cost of moving them.
const MOVE_ALL_AFTER: Duration = Duration::from_secs(1);

/// File-backed guest memory, of which some chunks are still mapped from a snapshot.
#[derive(Debug)]
pub struct LazyMemory {
    memory: GuestMemoryMmap,
    /// The guest-physical addresses of the chunks that are still mapped from the snapshot.
    private: BTreeSet<u64>,
    buffer: Vec<u8>,
    created: Instant,
}

impl LazyMemory {
    /// Whether `memory` consists of shared files, in multiples of 2 MiB.
    #[must_use]
    pub fn supports(memory: &GuestMemoryMmap) -> bool {
        memory.iter().all(|region| {
            region.file_offset().is_some()
                && region.flags() & libc::MAP_SHARED != 0
                && (region.start_addr().0 | region.len()).is_multiple_of(CHUNK)
        })
    }

    /// Maps each range of guest-physical addresses from its offset in `file`, for
    /// [`NativePrograms::set_lazy_memory`](crate::NativePrograms::set_lazy_memory).
    ///
    /// The memory must be all zeros, and the file must not change. Other threads must not write to
    /// the memory while the guest runs, and nothing else may access it through its files.
    ///
    /// # Errors
    ///
    /// If the memory is not [supported](Self::supports), or a range cannot be mapped.
    pub fn new(
        memory: &GuestMemoryMmap,
        file: &File,
        ranges: &[(Range<u64>, u64)],
    ) -> io::Result<Self> {
        if !Self::supports(memory) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut lazy = Self {
            memory: memory.clone(),
            private: BTreeSet::new(),
            buffer: Vec::new(),
            created: Instant::now(),
        };
        for (range, offset) in ranges {
            for chunk in (range.start / CHUNK..range.end.div_ceil(CHUNK)).map(|at| at * CHUNK) {
                if lazy.private.insert(chunk) {
                    lazy.map(
                        chunk..chunk + CHUNK,
                        libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                        None,
                    )?;
                }
            }
            lazy.map(range.clone(), libc::MAP_PRIVATE, Some((file, *offset)))?;
        }
        Ok(lazy)
    }

    /// Moves the chunk that contains `gpa` to the memory's backing file, unless it is already
    /// there.
    pub(crate) fn share_chunk(&mut self, gpa: u64) {
        let chunk = gpa - gpa % CHUNK;
        if self.private.remove(&chunk) {
            self.move_to_file(chunk)
                .expect("the host has mapped this part of the file before");
        }
    }

    /// Moves one more chunk to the memory's file, if the guest has run long enough.
    pub(crate) fn share_next(&mut self, now: Instant) {
        if let Some(&chunk) = self.private.first()
            && now > self.created + MOVE_ALL_AFTER
        {
            self.share_chunk(chunk);
        }
    }

    /// Moves all remaining chunks to the memory's backing file.
    pub(crate) fn share_all(mut self) {
        while let Some(&chunk) = self.private.first() {
            self.share_chunk(chunk);
        }
    }

    fn move_to_file(&mut self, chunk: u64) -> Option<()> {
        let at = GuestAddress(chunk);
        let (region, offset) = self.memory.to_region_addr(at)?;
        let file = region.file_offset()?;
        self.buffer.resize(usize::try_from(CHUNK).ok()?, 0);
        self.memory.read_slice(&mut self.buffer, at).ok()?;
        let source = Some((file.file(), file.start() + offset.0));
        let range = chunk..chunk + CHUNK;
        self.map(range.clone(), libc::MAP_SHARED, source).ok()?;
        crate::prepare_memory(&self.memory, &[range]);
        self.memory.write_slice(&self.buffer, at).ok()
    }

    fn map(&self, range: Range<u64>, flags: i32, source: Option<(&File, u64)>) -> io::Result<()> {
        let length = range.end.saturating_sub(range.start);
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let slice = self.memory.get_slice(GuestAddress(range.start), length);
        let at = slice.map_err(io::Error::other)?.ptr_guard_mut().as_ptr();
        let (file, offset) = source.map_or((-1, 0), |(file, offset)| (file.as_raw_fd(), offset));
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        let flags = flags | libc::MAP_FIXED | libc::MAP_NORESERVE;
        // SAFETY: The range is within one region of whole pages that `self` keeps mapped, and it
        // stays readable and writable. Guest memory is volatile, so its content may change.
        match unsafe { libc::mmap(at.cast(), length, rights, flags, file, offset.cast_signed()) } {
            libc::MAP_FAILED => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use guest_boot::kernel::allocate_shared_ram;
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn lazily_shared_chunk_contains_snapshot_data_and_later_writes() {
        let ram = allocate_shared_ram(4 * CHUNK).unwrap();
        let snapshot = File::from(memfd_create("snapshot", MemfdFlags::CLOEXEC).unwrap());
        snapshot.write_all_at(&[7; 8192], 4096).unwrap();
        let ranges = [(CHUNK - 4096..CHUNK + 4096, 4096)];
        let mut lazy = LazyMemory::new(&ram, &snapshot, &ranges).unwrap();
        let byte = |file: &File, at| {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            byte[0]
        };
        let file = ram.iter().next().unwrap().file_offset().unwrap();
        let places = [CHUNK - 1, CHUNK, CHUNK + 1, CHUNK + 4096];
        let in_file = || places.map(|gpa| byte(file.file(), file.start() + gpa));
        ram.write_obj(8_u8, GuestAddress(CHUNK + 1)).unwrap();
        ram.write_obj(9_u8, GuestAddress(CHUNK + 4096)).unwrap();
        lazy.share_next(lazy.created);
        assert_eq!(in_file(), [0; 4]);
        lazy.share_chunk(CHUNK + 5);
        assert_eq!(in_file(), [0, 7, 8, 9]);
        lazy.share_next(lazy.created + 2 * MOVE_ALL_AFTER);
        ram.write_obj(6_u8, GuestAddress(CHUNK)).unwrap();
        assert_eq!(in_file(), [7, 6, 8, 9]);
        assert_eq!(byte(&snapshot, 8193), 7);
        let outside = [(4 * CHUNK - 4096..4 * CHUNK + 4096, 0)];
        assert!(LazyMemory::new(&ram, &snapshot, &outside).is_err());
    }
}
