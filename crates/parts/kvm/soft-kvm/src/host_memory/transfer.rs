//! Moves memory between a private anonymous mapping and a memfd, at unchanged addresses.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::FileExt;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use soft_kvm_core::maps::{Mapping, READ_WRITE};
use soft_kvm_core::{Backing, MappedFile};

use crate::errno;

const PAGE: usize = 4096;
/// The chunk size for copying memory out of the memfd, to limit the peak memory use.
const CHUNK: u64 = 2 << 20;

/// The sparse memfd that holds one VM's moved memory. A page's offset is its host address, which
/// also aligns huge pages.
#[derive(Clone, Debug)]
pub(super) struct MemoryFile(pub(super) Arc<File>);

fn pointer(address: u64) -> *mut c_void {
    ptr::with_exposed_provenance_mut(address as usize)
}

fn range_length(range: &Range<u64>) -> usize {
    (range.end - range.start) as usize
}

fn check_mmap_result(result: *mut c_void) -> Result<*mut c_void, c_int> {
    if result == libc::MAP_FAILED {
        Err(errno())
    } else {
        Ok(result)
    }
}

/// Applies the `madvise` and `mlock` settings of `old` to the mapping that replaced it.
fn restore_properties(old: &Mapping) {
    let (start, length) = (pointer(old.range.start), range_length(&old.range));
    for advice in old.advice() {
        // SAFETY: none of this advice changes the content.
        unsafe { libc::madvise(start, length, advice) };
    }
    if old.is_locked() {
        // SAFETY: `mlock` does not change the contents of memory.
        unsafe { libc::mlock(start, length) };
    }
}

impl MemoryFile {
    pub(crate) fn new() -> Option<Self> {
        /// The size of the user address space with five-level paging.
        const LENGTH: u64 = 1 << 56;
        // SAFETY: the name is a C string.
        let fd = unsafe { libc::memfd_create(c"guest-memory".as_ptr(), libc::MFD_CLOEXEC) };
        // SAFETY: the descriptor was just created, and has no other owner.
        let file = (fd >= 0).then(|| unsafe { File::from_raw_fd(fd) })?;
        file.set_len(LENGTH).ok()?;
        Some(Self(Arc::new(file)))
    }

    pub(super) fn backing(&self) -> Backing {
        Backing::File(MappedFile::new(Arc::clone(&self.0), 0, 0))
    }

    pub(super) fn discard(&self, range: &Range<u64>) -> Result<(), c_int> {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let (start, end) = (range.start.cast_signed(), range.end.cast_signed());
        // SAFETY: the file is open.
        match unsafe { libc::fallocate(self.0.as_raw_fd(), mode, start, end - start) } {
            0 => Ok(()),
            _ => Err(errno()),
        }
    }

    /// Copies a private anonymous mapping to the file, and maps the file in its place.
    pub(super) fn move_in(&self, mapping: &Mapping) -> Result<(), c_int> {
        let range = &mapping.range;
        self.discard(range)?;
        if mapping.is_resident || mapping.is_swapped {
            self.copy_used_pages(mapping)?;
        }
        let (flags, fd) = (libc::MAP_SHARED | libc::MAP_FIXED, self.0.as_raw_fd());
        let (start, offset) = (pointer(range.start), range.start.cast_signed());
        // SAFETY: the VMM's mapping is replaced by one with the same content and protection.
        check_mmap_result(unsafe {
            libc::mmap(start, range_length(range), READ_WRITE, flags, fd, offset)
        })?;
        restore_properties(mapping);
        Ok(())
    }

    fn copy_used_pages(&self, mapping: &Mapping) -> Result<(), c_int> {
        let (mut at, length) = (mapping.range.start, range_length(&mapping.range));
        let mut used = vec![1_u8; length / PAGE];
        // Skip `mincore` if any page is swapped out, because it would report that page as unused.
        if !mapping.is_swapped {
            // SAFETY: the memory is mapped, and there is a byte for each of its pages.
            unsafe { libc::mincore(pointer(at), length, used.as_mut_ptr()) };
        }
        for pages in used.chunk_by(|a, b| a & 1 == b & 1) {
            if pages[0] & 1 != 0 {
                // SAFETY: the memory is mapped, and no guest or device has it yet.
                let bytes =
                    unsafe { std::slice::from_raw_parts(pointer(at).cast(), pages.len() * PAGE) };
                self.0.write_all_at(bytes, at).map_err(|_| libc::ENOMEM)?;
            }
            at += (pages.len() * PAGE) as u64;
        }
        Ok(())
    }

    /// Replaces a mapping of the file with private anonymous memory, chunk by chunk, and calls
    /// `done` for each replaced chunk. Holes stay unpopulated, because userfaultfd can observe the
    /// difference.
    pub(super) fn move_out(
        &self,
        mapping: &Mapping,
        mut done: impl FnMut(Range<u64>),
    ) -> Result<(), c_int> {
        let range = &mapping.range;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: this creates a new mapping, which affects no existing memory. Its chunks merge
        // again at their destination.
        let mut new = check_mmap_result(unsafe {
            libc::mmap(
                ptr::null_mut(),
                range_length(range),
                READ_WRITE,
                flags,
                -1,
                0,
            )
        })?;
        // SAFETY: this function owns the mapping. Huge pages are disabled because they would
        // populate holes.
        unsafe { libc::madvise(new, range_length(range), libc::MADV_NOHUGEPAGE) };
        for start in range.clone().step_by(CHUNK as usize) {
            let chunk = start..range.end.min(start + CHUNK);
            if let Err(errno) = self.move_chunk(&chunk, new, &mut done) {
                // SAFETY: this function still owns the part of the new mapping that follows this
                // chunk.
                unsafe {
                    libc::munmap(
                        new.wrapping_byte_add(range_length(&chunk)),
                        range_length(&(chunk.end..range.end)),
                    )
                };
                return Err(errno);
            }
            new = new.wrapping_byte_add(range_length(&chunk));
        }
        restore_properties(mapping);
        Ok(())
    }

    /// Fills the memory at `new`, and moves it to `chunk`.
    fn move_chunk(
        &self,
        chunk: &Range<u64>,
        new: *mut c_void,
        done: impl FnOnce(Range<u64>),
    ) -> Result<(), c_int> {
        let before = self.read_allocated_pages(chunk)?;
        for (address, page) in &before {
            let to = new.wrapping_byte_add((address - chunk.start) as usize);
            // SAFETY: `new` has the length of the chunk.
            unsafe { to.cast::<[u8; PAGE]>().write(*page) };
        }
        let (flags, length) = (
            libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED,
            range_length(chunk),
        );
        // SAFETY: the VMM's mapping is replaced by one with the same content and protection.
        check_mmap_result(unsafe {
            libc::mremap(new, length, length, flags, pointer(chunk.start))
        })?;
        done(chunk.clone());
        // The vCPUs are stopped, but other threads of the VMM may have written during the copy.
        for (address, page) in &self.read_allocated_pages(chunk)? {
            let found = before.binary_search_by_key(address, |(address, _)| *address);
            let copied = found.map_or(&[0; PAGE], |index| &before[index].1);
            if copied != page {
                replay_writes(*address, copied, page);
            }
        }
        self.discard(chunk)
    }

    /// The allocated pages in `range`, with their addresses.
    fn read_allocated_pages(&self, range: &Range<u64>) -> Result<Vec<(u64, [u8; PAGE])>, c_int> {
        let (mut pages, mut next) = (Vec::new(), range.start);
        loop {
            // SAFETY: the file is open, and nothing depends on its position.
            let data =
                unsafe { libc::lseek(self.0.as_raw_fd(), next.cast_signed(), libc::SEEK_DATA) };
            let address = match u64::try_from(data) {
                Ok(address) if address < range.end => address,
                Err(_) if errno() != libc::ENXIO => return Err(errno()),
                _ => return Ok(pages),
            };
            let mut page = [0; PAGE];
            self.0
                .read_exact_at(&mut page, address)
                .map_err(|_| libc::EIO)?;
            pages.push((address, page));
            next = address + PAGE as u64;
        }
    }
}

/// Applies the difference between `old` and `new` to the page at `address`, except to bytes that
/// have changed there since.
fn replay_writes(address: u64, old: &[u8; PAGE], new: &[u8; PAGE]) {
    for (address, (&old, &new)) in (address..).zip(old.iter().zip(new)) {
        // SAFETY: the page is mapped, and guest memory is never behind a plain reference.
        let byte = unsafe { AtomicU8::from_ptr(pointer(address).cast()) };
        let _ = byte.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
    }
}
