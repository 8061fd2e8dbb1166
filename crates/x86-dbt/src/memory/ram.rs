//! Guest RAM. Its host addresses never change, so the soft TLB can point into it.
//!
//! This module converts guest addresses to host memory; a wrong pointer here lets a guest escape.

mod checkpoints;
mod host_page;
mod regions;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};

use parking_lot::Mutex;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::code_pages::{CodeHolder, CodePages};
use super::kick::Kicker;
use super::pages::PAGE;
use super::undo::UndoLog;
pub use checkpoints::WriteNotice;
pub(crate) use host_page::HostPage;
pub use regions::RamError;
pub(crate) use regions::Regions;
use regions::advise_huge_pages;

/// The RAM of a machine, at fixed host addresses for as long as this value, or a clone of it,
/// lives.
///
/// Clones refer to the same RAM, and each vCPU of a machine gets a clone. The vCPUs are time-sliced
/// or run [in parallel](Ram::in_parallel). If a vCPU or a device overwrites code, every vCPU that
/// has decoded that code is notified before it runs again.
///
/// ```
/// use x86_dbt::Ram;
/// use x86_dbt::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
///
/// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 1 << 20)])?;
/// let ram = Ram::new(memory.clone())?;
/// let checkpoint = ram.checkpoint();
/// // Devices announce their writes, but vCPUs need not.
/// ram.before_write(0x1000, 1);
/// memory.write_obj(7_u8, GuestAddress(0x1000))?;
/// assert_eq!(ram.changed_since(checkpoint), Some(vec![0x1000]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Ram {
    regions: Regions,
    code: Arc<CodePages>,
    undo: Arc<UndoLog>,
    /// Ranges whose writes are marked in the memory's dirty bitmap.
    tracked: Arc<[Range<u64>]>,
    /// Ranges that the guest can only read.
    read_only: Arc<[Range<u64>]>,
    /// The RAM may be written externally, without notifying the vCPUs.
    has_external_writers: bool,
    /// Decoded code is compared with memory in each run.
    pub(crate) is_compared_each_run: bool,
    is_parallel: bool,
    /// Serializes locked instructions whose operand is on two pages.
    split_lock: Arc<Mutex<()>>,
}

impl Ram {
    /// Creates RAM from `memory`, and keeps all its regions mapped. Requests huge pages for large
    /// regions, because guests access more pages than the host's TLB holds.
    ///
    /// Pages that the guest writes are marked in the memory's dirty bitmap, if it has one, at the
    /// latest when [`Cpu::resume`](crate::Cpu::resume) returns.
    ///
    /// You may write code through a clone of `memory` between runs. Each run compares the decoded
    /// code with memory, unless you [report your writes](Self::with_reported_writes).
    ///
    /// # Errors
    ///
    /// [`RamError`] for a region that does not consist of whole pages, or has no host mapping.
    pub fn new<M>(memory: M) -> Result<Self, RamError>
    where
        M: GuestMemoryBackend + Send + 'static,
    {
        let regions = Regions::pin(memory)?;
        // Memory without a dirty bitmap uses the zero-sized type `()`.
        let has_bitmap = size_of::<<M::R as GuestMemoryRegion>::B>() != 0;
        Ok(Self {
            code: Arc::default(),
            undo: Arc::new(UndoLog::new(regions.clone())),
            regions,
            tracked: has_bitmap.then_some(0..u64::MAX).into_iter().collect(),
            read_only: Arc::default(),
            has_external_writers: false,
            is_compared_each_run: true,
            is_parallel: false,
            split_lock: Arc::default(),
        })
    }

    /// Makes page-aligned ranges read-only, like a ROM. Guest writes to them go to
    /// [`Mmio`](crate::Mmio). Page tables in these ranges still work, but their accessed bits are
    /// not set.
    #[must_use]
    pub fn with_read_only(mut self, ranges: impl IntoIterator<Item = Range<u64>>) -> Self {
        self.read_only = ranges.into_iter().collect();
        self
    }

    /// Limits dirty tracking to these page-aligned ranges, such as a frame buffer. Untracked pages
    /// are faster, because the first write to a tracked page in each run is interpreted.
    #[must_use]
    pub fn with_tracked(mut self, ranges: impl IntoIterator<Item = Range<u64>>) -> Self {
        // A memory without a bitmap has nothing to mark.
        if !self.tracked.is_empty() {
            self.tracked = ranges.into_iter().collect();
        }
        self
    }

    /// Turns off the comparison of decoded code with memory in each run, which makes short runs and
    /// interrupts cheaper.
    ///
    /// Every write to a page that may have held code must then be made by
    /// [`Cpu::write_linear`](crate::Cpu::write_linear), or be reported through
    /// [`Mmio::take_written`](crate::Mmio::take_written) or
    /// [`Cpu::memory_written`](crate::Cpu::memory_written). Together with
    /// [`with_outside_writes`](Self::with_outside_writes), a call of
    /// [`revalidate_code`](crate::internal::mmu::Mmu::revalidate_code) is enough.
    #[must_use]
    pub fn with_reported_writes(mut self) -> Self {
        self.is_compared_each_run = false;
        self
    }

    /// Declares that the memory may be written during a run without notifying the vCPUs, for
    /// example by a VMM's devices.
    ///
    /// Decoded code is then compared with memory before it next runs after an interrupt, CPUID, a
    /// page walk for its page, or [`revalidate_code`](crate::internal::mmu::Mmu::revalidate_code).
    ///
    /// This setting also lets vCPUs walk page tables speculatively, since external writes make runs
    /// nondeterministic anyway.
    #[must_use]
    pub fn with_outside_writes(mut self) -> Self {
        self.has_external_writers = true;
        self
    }

    /// Prepares the RAM for vCPUs that run in parallel, each on its own thread.
    ///
    /// Locked instructions and fences then work across threads. When a vCPU executes a new code
    /// page or overwrites code, it [kicks](crate::Kicker) the other vCPUs and waits for their runs
    /// to end. A [`Platform`](crate::Platform) must therefore never wait for another vCPU's run.
    /// [Checkpoints](Self::checkpoint) require all vCPUs to be stopped.
    #[must_use]
    pub fn in_parallel(mut self) -> Self {
        self.is_parallel = true;
        self
    }

    /// Declares this RAM the successor of `old`, after regions were added, removed or moved. After
    /// [`Cpu::set_ram`](crate::Cpu::set_ram), vCPUs keep the translated code of pages whose host
    /// memory is unchanged. Checkpoints are discarded.
    #[must_use]
    pub fn replacing(mut self, old: &Self) -> Self {
        self.code = Arc::clone(&old.code);
        for gpa in self.code.code_page_addresses() {
            if self.page(gpa) != old.page(gpa) {
                self.code.notify_written(gpa, PAGE);
            }
        }
        self
    }

    /// Requests huge pages from the host for the large regions of `memory`, as [`new`](Self::new)
    /// does. Memory that has already been written stays in small pages, so call this before loading
    /// a kernel and its files.
    pub fn prefer_huge_pages<M: GuestMemoryBackend>(memory: &M) {
        for region in memory.iter() {
            if let Ok(slice) = region.as_volatile_slice() {
                advise_huge_pages(slice.ptr_guard_mut().as_ptr(), region.len());
            }
        }
    }

    /// Reads up to 4,096 bytes from the start of the page at `gpa`. Returns `false` if the page is
    /// not RAM.
    ///
    /// # Panics
    ///
    /// If `bytes` is longer than a page.
    pub fn read_page(&self, gpa: u64, bytes: &mut [u8]) -> bool {
        let page = self.page(gpa);
        if let Some(page) = page {
            page.read(0, bytes);
        }
        page.is_some()
    }

    /// Registers a vCPU for code invalidations. `kicker` interrupts its runs.
    pub(crate) fn holder(&self, kicker: &Kicker) -> CodeHolder {
        let code = Arc::clone(&self.code);
        match self.is_parallel {
            true => CodeHolder::join_parallel(code, kicker.clone()),
            false => CodeHolder::join(code),
        }
    }

    /// Registers a single receiver of code invalidations on behalf of all vCPUs in other processes.
    pub(crate) fn remote_holder(&self) -> CodeHolder {
        CodeHolder::join(Arc::clone(&self.code))
    }

    /// Returns the host page that backs `gpa`.
    #[inline]
    pub(crate) fn page(&self, gpa: u64) -> Option<HostPage> {
        self.regions.page(gpa)
    }

    /// Copies the page of `gpa` if a checkpoint needs it. Call this before any write that does not
    /// go through a writable TLB entry.
    #[inline]
    pub(crate) fn copy_on_write(&self, gpa: u64) {
        self.undo.copy_on_write(gpa);
    }

    /// Returns whether writes to the page of `gpa` must take the slow path, as a checkpoint has no
    /// copy of it.
    #[inline]
    pub(crate) fn needs_checkpoint_copy(&self, gpa: u64) -> bool {
        self.undo.needs_checkpoint_copy(gpa)
    }

    /// Returns whether both RAMs use the same record of decoded code.
    pub(crate) fn shares_code(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.code, &other.code)
    }

    /// Returns whether the guest cannot write to the page of `gpa`.
    #[inline]
    pub(crate) fn is_read_only(&self, gpa: u64) -> bool {
        self.read_only.iter().any(|range| range.contains(&gpa))
    }

    /// Returns whether the vCPUs that use this RAM run in parallel.
    #[inline]
    #[must_use]
    pub fn is_parallel(&self) -> bool {
        self.is_parallel
    }

    /// Returns the mutex for locked instructions whose operand spans two pages, or `None` if the
    /// vCPUs do not run in parallel.
    pub(crate) fn split_lock(&self) -> Option<Arc<Mutex<()>>> {
        self.is_parallel.then(|| Arc::clone(&self.split_lock))
    }

    /// Returns whether the RAM may be written externally, without notifying the vCPUs.
    #[inline]
    pub(crate) fn has_external_writers(&self) -> bool {
        self.has_external_writers
    }

    /// Returns whether vCPUs keep a copy of their decoded code, to compare it with memory.
    #[inline]
    pub(crate) fn is_code_compared(&self) -> bool {
        self.has_external_writers || self.is_compared_each_run
    }

    /// Returns the total size of all regions.
    pub(crate) fn size(&self) -> u64 {
        self.regions.size()
    }

    /// Returns the host addresses of this RAM.
    pub(crate) fn regions(&self) -> &Regions {
        &self.regions
    }

    /// Returns the number of vCPUs and other holders of decoded code that use this RAM.
    pub(crate) fn holders(&self) -> usize {
        self.code.holders()
    }

    /// Returns whether only one vCPU uses this RAM.
    pub(crate) fn has_one_processor(&self) -> bool {
        // Each vCPU has two references: one in its `Ram` and one in its `CodeHolder`.
        Arc::strong_count(&self.code) == 2
    }

    /// Returns whether writes to the page of `gpa` must be reported by [`Self::mark_dirty`].
    #[inline]
    pub(crate) fn is_tracked(&self, gpa: u64) -> bool {
        self.tracked.iter().any(|range| range.contains(&gpa))
    }

    /// Marks the page that starts at `gpa` as written.
    pub(crate) fn mark_dirty(&self, gpa: u64) {
        if self.is_tracked(gpa) {
            self.regions.mark_dirty(gpa);
        }
    }

    /// Returns the naturally aligned 32-bit paging-structure entry at `gpa`.
    pub(crate) fn atomic_u32(&self, gpa: u64) -> Option<&AtomicU32> {
        let page = self.page(gpa)?;
        assert!(gpa.is_multiple_of(4));
        // SAFETY: the page is PAGE bytes of a mapping that `self` keeps alive, so an aligned word
        // at `gpa` is inside it. Guest RAM is never behind a non-atomic Rust reference.
        Some(unsafe { AtomicU32::from_ptr(page.at(gpa % PAGE).cast()) })
    }

    /// Returns the naturally aligned 64-bit paging-structure entry at `gpa`.
    pub(crate) fn atomic_u64(&self, gpa: u64) -> Option<&AtomicU64> {
        let page = self.page(gpa)?;
        assert!(gpa.is_multiple_of(8));
        // SAFETY: the aligned word lies in a page of a mapping that `self` keeps alive, and guest
        // RAM is never behind a non-atomic Rust reference.
        Some(unsafe { AtomicU64::from_ptr(page.at(gpa % PAGE).cast()) })
    }
}

impl fmt::Debug for Ram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.regions.parts(0, u64::MAX))
            .finish()
    }
}
