//! Maps the buffers of a chain to host addresses for vectored I/O.

use std::ffi::c_void;

use vm_memory::bitmap::BitmapSlice;
use vm_memory::volatile_memory::{PtrGuard, PtrGuardMut};
use vm_memory::{Permissions, VolatileSlice};

/// A range of the host's memory, with the layout of POSIX's `struct iovec`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct IoVec {
    /// Start of the range. Write through this pointer only if the buffer is device-writable.
    pub base: *mut c_void,
    /// Length in bytes, never 0.
    pub length: usize,
}

/// A reusable list of buffers for `preadv`, `pwritev` or `io_uring`.
///
/// [`ChainReader::map`](crate::ChainReader::map) and [`ChainWriter::map`](crate::ChainWriter::map)
/// append to the list. The list borrows the memory, and cannot be sent to another thread. For I/O
/// that outlives a call, use a [`KeptRequest`](crate::KeptRequest::map_writable).
///
/// Dropping the list or calling [`clear`](Self::clear) marks the writable buffers as dirty. Do this
/// only after the I/O has finished, or a live migration could copy a page before it is written. The
/// list must be cleared before the chain is completed, and before the final pass of a migration.
///
/// If the memory is behind an IOMMU, invalidations must wait for the I/O to finish. `kvm-host` and
/// a request's memory ensure that. With a plain `DmaMemory` of the `vtd` crate, call `begin_access`
/// before `map` and hold the guard until after `clear`, which delays all of the device's unmaps.
/// [`ChainReader::write_to`](crate::ChainReader::write_to) and
/// [`ChainWriter::read_from`](crate::ChainWriter::read_from) need no guard.
///
/// ```
/// use virtqueue::iovec::IoVecs;
/// use virtqueue::{Chain, testing};
///
/// let memory = testing::memory(0x1_0000);
/// let (mut driver, mut queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
/// driver.add(&[], &[testing::segment(0x8000, 512), testing::segment(0xa000, 1024)])?;
/// let _ = driver.publish()?;
/// let mut chain = Chain::new(queue.config());
/// let head = queue.pop(&mut chain)?.expect("a chain was published");
///
/// let mut iovecs = IoVecs::default();
/// chain.writer(&memory).map(&mut iovecs)?;
/// // `preadv` takes `iovecs.as_slice().as_ptr().cast()`, and at most `IOV_MAX` entries.
/// assert!(iovecs.as_slice().iter().map(|iovec| iovec.length).eq([512, 1024]));
/// iovecs.clear();
/// queue.complete(head, 1536)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct IoVecs<'m, B: BitmapSlice = ()> {
    iovecs: Vec<IoVec>,
    /// The memory slice and mapping guard for each entry of `iovecs`.
    slices: Vec<(VolatileSlice<'m, B>, Guard)>,
}

/// Keeps a slice mapped, for memory that is mapped on demand.
#[derive(Debug)]
enum Guard {
    Read(PtrGuard),
    Write(PtrGuardMut),
}

impl Guard {
    fn map<B: BitmapSlice>(slice: &VolatileSlice<'_, B>, access: Permissions) -> (IoVec, Self) {
        let guard = match access {
            Permissions::Read => Self::Read(slice.ptr_guard()),
            _ => Self::Write(slice.ptr_guard_mut()),
        };
        let base = match &guard {
            Self::Read(guard) => guard.as_ptr().cast_mut().cast(),
            Self::Write(guard) => guard.as_ptr().cast(),
        };
        let length = slice.len();
        (IoVec { base, length }, guard)
    }
}

/// The host address ranges of a request, whose memory the request itself keeps alive.
#[derive(Debug, Default)]
pub(crate) struct OwnedIoVecs {
    iovecs: Vec<IoVec>,
    guards: Vec<Guard>,
}

// SAFETY: The pointers are never dereferenced here, and a mapping of guest memory belongs to the
// process rather than to a thread, so any thread may drop its guard.
unsafe impl Send for OwnedIoVecs {}

// SAFETY: A shared reference only allows copying the pointers.
unsafe impl Sync for OwnedIoVecs {}

impl OwnedIoVecs {
    /// Empties the list, but keeps the earlier ranges mapped.
    pub(crate) fn start_list(&mut self) {
        self.iovecs.clear();
    }

    pub(crate) fn push<B: BitmapSlice>(
        &mut self,
        slice: &VolatileSlice<'_, B>,
        access: Permissions,
    ) {
        let (iovec, guard) = Guard::map(slice, access);
        self.iovecs.push(iovec);
        if std::mem::needs_drop::<Guard>() {
            self.guards.push(guard);
        }
    }

    pub(crate) fn as_slice(&self) -> &[IoVec] {
        &self.iovecs
    }

    pub(crate) fn clear(&mut self) {
        self.iovecs.clear();
        self.guards.clear();
    }
}

impl<'m, B: BitmapSlice> IoVecs<'m, B> {
    /// Returns the host address ranges, which stay valid until the list is cleared or dropped. A
    /// buffer that is not contiguous in host memory yields several ranges.
    #[must_use]
    pub fn as_slice(&self) -> &[IoVec] {
        &self.iovecs
    }

    /// Returns the ranges as volatile slices, which can be accessed without `unsafe`.
    pub fn slices(&self) -> impl Iterator<Item = &VolatileSlice<'m, B>> {
        self.slices.iter().map(|(slice, _)| slice)
    }

    /// Marks the writable ranges as dirty and empties the list.
    pub fn clear(&mut self) {
        for (slice, guard) in &self.slices {
            if matches!(guard, Guard::Write(_)) {
                slice.bitmap().mark_dirty(0, slice.len());
            }
        }
        self.truncate(0);
    }

    pub(crate) fn push(&mut self, slice: VolatileSlice<'m, B>, access: Permissions) {
        let (iovec, guard) = Guard::map(&slice, access);
        self.iovecs.push(iovec);
        self.slices.push((slice, guard));
    }

    /// Shortens the list to `count` ranges, without marking the removed ranges as dirty.
    pub(crate) fn truncate(&mut self, count: usize) {
        self.iovecs.truncate(count);
        self.slices.truncate(count);
    }
}

impl<B: BitmapSlice> Default for IoVecs<'_, B> {
    fn default() -> Self {
        Self {
            iovecs: Vec::new(),
            slices: Vec::new(),
        }
    }
}

impl<B: BitmapSlice> Drop for IoVecs<'_, B> {
    fn drop(&mut self) {
        self.clear();
    }
}
