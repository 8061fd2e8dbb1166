//! Address ranges with guard pages, and memory that can be mapped at several of them.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::ptr;

use super::{HUGE_PAGE, PAGE};

/// A reserved address range: an inaccessible page, `len` bytes that start at a huge page boundary,
/// and another inaccessible page.
#[derive(Debug)]
pub(crate) struct Mapping {
    base: *mut u8,
    pub(super) len: usize,
}

// SAFETY: the mapping is plain process memory that only its owner reaches; nothing in it is tied to
// a thread.
unsafe impl Send for Mapping {}
// SAFETY: shared references only compute addresses (`inner`); writing needs `&mut Arena`.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Reserves the range. It is not accessible yet.
    pub(crate) fn reserve(len: usize) -> io::Result<Self> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let reserved = len + HUGE_PAGE + 2 * PAGE;
        // SAFETY: no address is asked for, so the kernel picks a range that nothing else uses.
        let found = unsafe { libc::mmap(ptr::null_mut(), reserved, libc::PROT_NONE, flags, -1, 0) };
        check_mmap_result(found)?;
        let before = (found.addr() + PAGE).next_multiple_of(HUGE_PAGE) - PAGE - found.addr();
        let base = found.wrapping_byte_add(before);
        let next = base.wrapping_byte_add(len + 2 * PAGE);
        for (at, surplus) in [(found, before), (next, HUGE_PAGE - before)] {
            // SAFETY: this is an unused part of the range that was just reserved.
            unsafe { libc::munmap(at, surplus) };
        }
        Ok(Self {
            base: base.cast(),
            len,
        })
    }

    /// Asks the host to use a huge page for the bytes from `from` on. If the host cannot, nothing
    /// changes.
    pub(crate) fn collapse(&self, from: usize) {
        assert!(from + HUGE_PAGE <= self.len);
        let at = self.inner().wrapping_add(from);
        // SAFETY: the range lies inside this mapping, and the advice does not change its contents.
        unsafe { libc::madvise(at.cast(), HUGE_PAGE, libc::MADV_COLLAPSE) };
    }

    /// Maps all of `memory` to the range. It may also be mapped elsewhere.
    pub(crate) fn map(&self, memory: &OwnedFd, protection: libc::c_int) -> io::Result<()> {
        self.map_part(0..self.len, memory, 0, protection)
    }

    /// Maps the bytes of `memory` from `offset` on to `part`, which must be whole pages of the
    /// range.
    pub(crate) fn map_part(
        &self,
        part: Range<usize>,
        memory: &OwnedFd,
        offset: usize,
        protection: libc::c_int,
    ) -> io::Result<()> {
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        let (at, fd) = (self.start_of(&part), memory.as_raw_fd());
        let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        // SAFETY: MAP_FIXED replaces only pages inside the range that `reserve` obtained for this
        // value.
        check_mmap_result(unsafe { libc::mmap(at, part.len(), protection, flags, fd, offset) })
    }

    fn start_of(&self, part: &Range<usize>) -> *mut libc::c_void {
        assert!(part.start <= part.end && part.end <= self.len);
        self.inner().wrapping_add(part.start).cast()
    }

    /// Maps a new memfd at `part`, for writing here, and for execution in `executable`.
    pub(super) fn map_code(&self, executable: &Self, part: Range<usize>) -> io::Result<()> {
        let memory = match memfd(part.len()) {
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                return self.map_anonymous_code(executable, part);
            }
            memory => memory?,
        };
        self.map_part(part.clone(), &memory, 0, libc::PROT_READ | libc::PROT_WRITE)?;
        executable.map_part(part, &memory, 0, libc::PROT_READ | libc::PROT_EXEC)
    }

    /// Like `map_code`, with anonymous memory.
    pub(super) fn map_anonymous_code(
        &self,
        executable: &Self,
        part: Range<usize>,
    ) -> io::Result<()> {
        let (from, to, len) = (self.start_of(&part), executable.start_of(&part), part.len());
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: MAP_FIXED replaces only the range that `reserve` obtained for this value.
        check_mmap_result(unsafe { libc::mmap(from, len, protection, flags, -1, 0) })?;
        let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
        // SAFETY: an old size of 0 duplicates the mapping, into the other reserved range.
        check_mmap_result(unsafe { libc::mremap(from, 0, len, flags, to) })?;
        // SAFETY: that range holds no Rust values.
        match unsafe { libc::mprotect(to, len, libc::PROT_READ | libc::PROT_EXEC) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Allocates zeroed memory for `len` bytes at `from`. Both must be multiples of the page size
    /// and inside the range.
    pub(crate) fn allocate(&self, from: usize, len: usize) -> io::Result<()> {
        assert!(from.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) && from + len <= self.len);
        let at = self.inner().wrapping_add(from);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: MAP_FIXED replaces only pages inside the range that `reserve` obtained for this
        // value.
        check_mmap_result(unsafe { libc::mmap(at.cast(), len, protection, flags, -1, 0) })
    }

    /// The first byte after the inaccessible page at the start.
    #[inline]
    pub(crate) fn inner(&self) -> *mut u8 {
        self.base.wrapping_add(PAGE)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `base` and the length are those of `reserve`, and no stub runs while the owner is
        // dropped.
        unsafe { libc::munmap(self.base.cast(), self.len + 2 * PAGE) };
    }
}

fn check_mmap_result(mapped: *mut libc::c_void) -> io::Result<()> {
    if mapped == libc::MAP_FAILED {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Creates memory that can be mapped at several addresses.
pub(crate) fn memfd(len: usize) -> io::Result<OwnedFd> {
    if len as u64 > file_size_limit() {
        return Err(io::Error::from_raw_os_error(libc::EFBIG));
    }
    // MFD_EXEC is tried first, for hosts with vm.memfd_noexec; kernels before 6.3 do not support
    // it.
    let fd = memfd_create(libc::MFD_CLOEXEC | libc::MFD_EXEC)
        .or_else(|_| memfd_create(libc::MFD_CLOEXEC))?;
    let len = libc::off_t::try_from(len).map_err(io::Error::other)?;
    // SAFETY: `ftruncate` takes only integers and accesses no memory of this process.
    if unsafe { libc::ftruncate(fd.as_raw_fd(), len) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd)
}

/// Returns the size beyond which growing a file, even a memfd, kills the process with SIGXFSZ.
#[must_use]
pub(crate) fn file_size_limit() -> u64 {
    let mut limit = libc::rlimit {
        rlim_cur: libc::RLIM_INFINITY,
        rlim_max: libc::RLIM_INFINITY,
    };
    // SAFETY: the call only writes `limit`.
    unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) };
    limit.rlim_cur
}

fn memfd_create(flags: libc::c_uint) -> io::Result<OwnedFd> {
    // SAFETY: the name is a NUL-terminated literal.
    let fd = unsafe { libc::memfd_create(c"x86-dbt code".as_ptr(), flags) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, so nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
