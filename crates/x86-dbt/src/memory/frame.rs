//! The frame: the per-vCPU memory that translated code addresses through RSP. See
//! [`layout`](super::layout) for its contents.
//!
//! The frame is mapped once for each recently used guest address space, and each mapping is called
//! a view. Every view has its own pins and TLB entries. All other memory is shared between the
//! views.

mod pins;
mod shared;
mod windows;

use std::io;
use std::sync::Arc;

use super::entry_point::EntryPoint;
use super::kick::Kicker;
use super::layout::{
    BYTES, EDGE_COUNTS, EDGES, ENTRIES, Entry, FETCH_PAGES, FETCH_PAGES_MAX, Header,
    JUMP_CACHE_BYTES, JUMP_CACHE_COUNT, JUMP_CACHE_ENTRIES, JUMP_CACHES, Jump, MODE_COUNT,
    RETURN_CACHES, ReturnCache, SIGNAL_STACK, TLB, TLB_PAGE, WAYS, call_cache,
};
use super::pages::PAGE;
use crate::host::arena::{HUGE_PAGE, Mapping};
use shared::SharedMemory;

/// Number of insertions into a pair of jump caches after which they and the TLB get huge pages.
/// Short-lived guests would not recoup the cost.
const HUGE_PAGE_THRESHOLD: u16 = 512;

const JUMPS_IN_PAGE: usize = PAGE as usize / size_of::<Jump>();

pub(crate) struct Frame {
    /// `None` for a [private](Self::private) frame.
    memory: Option<SharedMemory>,
    views: Vec<Arc<Mapping>>,
    view: usize,
    kicker: Kicker,
    /// The base of the current view.
    base: *mut u8,
    /// Whether each mode's caches are initialized. Unused caches are never touched, so they take no
    /// host memory.
    initialized_modes: [bool; MODE_COUNT],
    /// For each jump cache, a bitmap of the host pages that contain entries. Reading any other page
    /// would make the host allocate it.
    populated_pages: [[u64; JUMP_CACHE_BYTES / PAGE as usize / 64]; JUMP_CACHE_COUNT],
    /// The number of insertions into each pair of jump caches, or `None` once the pair is backed by
    /// a huge page.
    insert_counts: [Option<u16>; JUMP_CACHE_COUNT / 2],
    /// Whether the TLB entries are backed by huge pages.
    has_huge_pages: bool,
    has_windows: bool,
}

impl Frame {
    /// Creates a frame with one view.
    ///
    /// # Errors
    ///
    /// If the host cannot allocate the memory.
    pub(crate) fn new() -> io::Result<Self> {
        shared::handle_forks()?;
        let (memory, first) = SharedMemory::new()?;
        Ok(Self::with_view(Some(memory), first))
    }

    /// Creates a frame that cannot get a second view. It needs no descriptor, and the kernel copies
    /// it on demand after a fork.
    pub(crate) fn private() -> io::Result<Self> {
        shared::handle_forks()?;
        let view = Mapping::reserve(BYTES)?;
        view.allocate(0, BYTES)?;
        Ok(Self::with_view(None, Arc::new(view)))
    }

    fn with_view(memory: Option<SharedMemory>, first: Arc<Mapping>) -> Self {
        let mut frame = Self {
            memory,
            kicker: Kicker::new(Arc::clone(&first)),
            views: vec![first],
            view: 0,
            base: std::ptr::null_mut(),
            initialized_modes: [false; MODE_COUNT],
            populated_pages: [Default::default(); JUMP_CACHE_COUNT],
            insert_counts: [Some(0); JUMP_CACHE_COUNT / 2],
            has_huge_pages: false,
            has_windows: false,
        };
        frame.select_view(0);
        frame
    }

    /// Initializes the mode's caches. Call before any code of `mode` is translated.
    pub(crate) fn init_mode_caches(&mut self, mode: usize) {
        if !std::mem::replace(&mut self.initialized_modes[mode], true) {
            // A zeroed slot would match guest address 0, so invalidate the slot for that address.
            self.mark_slot_populated(mode, 0);
            self.mark_slot_populated(call_cache(mode), 0);
            self.invalidate_jump(mode, 0);
            self.flush_return_caches(1 << mode);
        }
    }

    /// Creates a view and selects it. Its TLB entries are zeroed, so the caller must invalidate the
    /// entries that would match page 0.
    ///
    /// # Errors
    ///
    /// If the host cannot allocate the memory.
    pub(crate) fn add_view(&mut self) -> io::Result<()> {
        let memory = self.memory.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        self.views.push(memory.add_view()?);
        self.select_view(self.views.len() - 1);
        if self.has_huge_pages {
            // Touch the memory first, so that the host has existing pages to collapse into a huge
            // page.
            self.entries_mut()[0] = Entry::empty(0);
            self.views[self.view].collapse(TLB_PAGE);
        }
        Ok(())
    }

    /// Selects the view that translated code uses the next time it is entered or resumed.
    pub(crate) fn select_view(&mut self, view: usize) {
        self.view = view;
        self.base = self.views[view].inner().wrapping_add(SIGNAL_STACK);
        self.header().base = self.base;
        // All views share the write windows, so each switch invalidates them.
        self.close_windows();
    }

    pub(crate) fn view(&self) -> usize {
        self.view
    }

    /// Returns the handle with which other threads interrupt a run.
    pub(crate) fn kicker(&self) -> &Kicker {
        &self.kicker
    }

    /// Returns the value of RSP in translated code.
    pub(crate) fn base(&self) -> *mut u8 {
        self.base
    }

    pub(crate) fn header(&mut self) -> &mut Header {
        let at = self.base().cast::<Header>();
        // SAFETY: the header lies in this frame's own memory, page-aligned, and every bit pattern
        // is a `Header`; the borrow of `self` keeps translated code, which also writes it, from
        // running meanwhile.
        unsafe { &mut *at }
    }

    /// Returns a shared reference to the header, for hooks that are called from translated code.
    #[inline(always)]
    pub(crate) fn shared_header(&self) -> &Header {
        // SAFETY: as for `header`; translated code does not run while `self` is borrowed.
        unsafe { &*self.base.cast() }
    }

    #[inline(always)]
    pub(crate) fn entries(&self) -> &[Entry; WAYS * ENTRIES] {
        let at = self
            .base()
            .wrapping_add(TLB)
            .cast::<[Entry; WAYS * ENTRIES]>();
        // SAFETY: the table lies in this frame's own memory, page-aligned, and every bit pattern is
        // an `Entry`.
        unsafe { &*at }
    }

    #[inline(always)]
    pub(crate) fn entries_mut(&mut self) -> &mut [Entry; WAYS * ENTRIES] {
        let at = self
            .base()
            .wrapping_add(TLB)
            .cast::<[Entry; WAYS * ENTRIES]>();
        // SAFETY: as in `entries`, and `&mut self` guarantees exclusive access.
        unsafe { &mut *at }
    }

    pub(crate) fn fetch_pages_mut(&mut self) -> &mut [u8; FETCH_PAGES_MAX] {
        let at = self
            .base()
            .wrapping_add(FETCH_PAGES)
            .cast::<[u8; FETCH_PAGES_MAX]>();
        // SAFETY: the bytes lie in this frame's own memory, and `&mut self` guarantees exclusive
        // access.
        unsafe { &mut *at }
    }

    pub(crate) fn edges(&self) -> &[u8; EDGES] {
        let at = self.base().wrapping_add(EDGE_COUNTS).cast::<[u8; EDGES]>();
        // SAFETY: the bytes lie in this frame's own memory.
        unsafe { &*at }
    }

    pub(crate) fn edges_mut(&mut self) -> &mut [u8; EDGES] {
        let at = self.base().wrapping_add(EDGE_COUNTS).cast::<[u8; EDGES]>();
        // SAFETY: as in `edges`, and `&mut self` guarantees exclusive access.
        unsafe { &mut *at }
    }

    fn jumps(&mut self, cache: usize) -> &mut [Jump; JUMP_CACHE_ENTRIES] {
        assert!(cache < JUMP_CACHE_COUNT);
        let offset = JUMP_CACHES + cache * JUMP_CACHE_BYTES;
        let at = self
            .base()
            .wrapping_add(offset)
            .cast::<[Jump; JUMP_CACHE_ENTRIES]>();
        // SAFETY: as in `entries_mut`; `cache` was checked.
        unsafe { &mut *at }
    }

    /// Looks up the host entry point for guest address `linear` in the jump or call cache of
    /// `mode`.
    #[inline]
    pub(crate) fn jump<const IS_CALLED: bool>(
        &mut self,
        mode: usize,
        linear: u64,
    ) -> Option<EntryPoint<IS_CALLED>> {
        let cache = EntryPoint::<IS_CALLED>::cache(mode);
        for slot in jump_slots(linear) {
            let is_populated = is_populated(&self.populated_pages[cache], slot);
            let jump = is_populated.then(|| self.jumps(cache)[slot])?;
            if jump.linear == linear {
                // SAFETY: `insert_jump` stores only entry points of this type in this cache.
                return Some(unsafe { EntryPoint::new(jump.code) });
            }
            // The second slot only receives entries evicted from the first. Skipping it saves a
            // host cache miss.
            if jump.code.is_null() {
                break;
            }
        }
        None
    }

    /// Records that the page of the cache that contains `slot` holds an entry.
    fn mark_slot_populated(&mut self, cache: usize, slot: usize) {
        let page = slot / JUMPS_IN_PAGE;
        self.populated_pages[cache][page / 64] |= 1 << (page % 64);
    }

    /// Caches `code` as the entry point for guest address `linear`. The new entry goes into its
    /// first slot. Any entry that it displaces moves to its own second slot.
    pub(crate) fn insert_jump<const IS_CALLED: bool>(
        &mut self,
        mode: usize,
        linear: u64,
        code: EntryPoint<IS_CALLED>,
    ) {
        let (cache, code) = (EntryPoint::<IS_CALLED>::cache(mode), code.address());
        let [slot, _] = jump_slots(linear);
        self.mark_slot_populated(cache, slot);
        let old = self.jumps(cache)[slot];
        if old.linear != linear && !old.code.is_null() {
            let second = jump_slots(old.linear)[1];
            self.mark_slot_populated(cache, second);
            self.jumps(cache)[second] = old;
        }
        self.jumps(cache)[slot] = Jump { linear, code };
        let insert_counts = &mut self.insert_counts[cache / 2];
        *insert_counts = insert_counts.map(|count| count.saturating_add(1));
    }

    /// Backs heavily used jump caches with huge pages. Call periodically during long runs; for a
    /// short run, zeroing the pages costs more than it saves.
    pub(crate) fn use_huge_pages_if_busy(&mut self) {
        for pair in 0..JUMP_CACHE_COUNT / 2 {
            if self.insert_counts[pair].is_some_and(|count| count >= HUGE_PAGE_THRESHOLD) {
                self.use_huge_pages(2 * pair);
            }
        }
    }

    /// Makes the host use huge pages for the TLB, and for `cache` and its neighbour.
    pub(crate) fn use_huge_pages(&mut self, cache: usize) {
        self.init_mode_caches(cache % MODE_COUNT);
        self.insert_counts[cache / 2] = None;
        let caches = SIGNAL_STACK + JUMP_CACHES + cache / 2 * HUGE_PAGE;
        self.views[self.view].collapse(caches);
        if !std::mem::replace(&mut self.has_huge_pages, true) {
            for view in &self.views {
                view.collapse(TLB_PAGE);
            }
        }
    }

    /// Invalidates the jump and call cache entries for `linear`. Returns whether a jump entry
    /// existed.
    pub(crate) fn invalidate_jump(&mut self, mode: usize, linear: u64) -> bool {
        self.invalidate_in_cache(call_cache(mode), linear);
        self.invalidate_in_cache(mode, linear)
    }

    fn invalidate_in_cache(&mut self, cache: usize, linear: u64) -> bool {
        let mut was_cached = false;
        let populated = self.populated_pages[cache];
        let jumps = self.jumps(cache);
        for slot in jump_slots(linear) {
            if is_populated(&populated, slot) && jumps[slot].linear == linear {
                jumps[slot] = Jump {
                    linear: empty_slot_key(slot),
                    code: std::ptr::null(),
                };
                was_cached = true;
            }
        }
        was_cached
    }

    /// Flushes the return cache of each mode in the bitmap `modes`.
    pub(crate) fn flush_return_caches(&mut self, modes: u32) {
        let at = self.base().wrapping_add(RETURN_CACHES);
        // SAFETY: as in `entries_mut`.
        let caches = unsafe { &mut *at.cast::<[ReturnCache; MODE_COUNT]>() };
        let initialized_modes = caches.iter_mut().zip(self.initialized_modes).enumerate();
        let chosen = initialized_modes
            .filter(|(mode, (_, is_initialized))| *is_initialized && modes >> mode & 1 != 0);
        for (_, (cache, _)) in chosen {
            for (slot, linear) in cache.linear.iter_mut().enumerate() {
                // Mark the slot as empty with a key that maps to a different slot.
                *linear = slot as u64 ^ 1;
            }
        }
    }
}

/// Returns whether the page of a jump cache that contains `slot` holds an entry.
fn is_populated(populated: &[u64], slot: usize) -> bool {
    let page = slot / JUMPS_IN_PAGE;
    populated[page / 64] >> (page % 64) & 1 != 0
}

/// Returns the two jump cache slots for `linear`. The second separates targets that are less than
/// 16 bytes apart, as in bytecode interpreters.
fn jump_slots(linear: u64) -> [usize; 2] {
    [linear >> 4, linear].map(|bits| bits as usize & (JUMP_CACHE_ENTRIES - 1))
}

/// Returns a key that marks `slot` as empty, because it never maps to that slot.
fn empty_slot_key(slot: usize) -> u64 {
    let [first, other] = [2, 4].map(|bit| (slot as u64 ^ bit) << 4);
    if jump_slots(first).contains(&slot) {
        other
    } else {
        first
    }
}

// SAFETY: the frame is plain process memory; the pointers in it are set again before each use.
unsafe impl Send for Frame {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::entry_point::{CallEntry, JumpEntry};

    #[test]
    fn empty_jump_slot_tag_never_matches() {
        for slot in 0..JUMP_CACHE_ENTRIES {
            assert!(!jump_slots(empty_slot_key(slot)).contains(&slot), "{slot}");
        }
    }

    #[test]
    fn nearby_jumps_are_cached_and_evicted() {
        let mut frame = Frame::new().unwrap();
        // SAFETY: no code runs.
        let code = |linear: u64| unsafe {
            JumpEntry::new(std::ptr::without_provenance(linear as usize + 1))
        };
        let near = || (0x1_2340..0x1_234f).step_by(3);
        for linear in near() {
            frame.insert_jump(0, linear, code(linear));
        }
        for linear in near() {
            assert_eq!(frame.jump(0, linear), Some(code(linear)));
            assert_eq!(frame.jump(0, linear), None::<CallEntry>);
            frame.invalidate_jump(0, linear);
            assert_eq!(frame.jump(0, linear), None::<JumpEntry>);
        }
    }
}
