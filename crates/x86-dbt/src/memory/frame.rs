//! The memory that translated code addresses through RSP; [`layout`](super::layout) defines it.
//!
//! The frame has several mappings (views), one for each recently used address space: pins and TLB
//! entries belong to a view, and everything else is shared memory.

mod pins;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::entry_point::EntryPoint;
use super::kick::Kicker;
use super::layout::{
    BYTES, CACHES, EDGE_COUNTS, EDGES, ENTRIES, Entry, FETCH_PAGES, FETCH_PAGES_MAX, Header,
    JUMP_CACHE_BYTES, JUMP_CACHES, JUMPS, Jump, MODES, RETURN_CACHES, Returns, SIGNAL_STACK, TLB,
    TLB_PAGE, WAYS, call_cache,
};
use super::pages::PAGE;
use crate::arena::{HUGE_PAGE, Mapping, memfd};

/// Number of jumps recorded in a pair of caches after which they, and the TLB, get huge pages:
/// small guests only run for a moment.
const HUGE_AFTER: u16 = 512;

const JUMPS_IN_PAGE: usize = PAGE as usize / size_of::<Jump>();

pub(crate) struct Frame {
    memory: OwnedFd,
    views: Vec<Arc<Mapping>>,
    view: usize,
    kicker: Kicker,
    /// The base of the current view.
    base: *mut u8,
    /// Modes with translated code. The caches of the others are untouched, as most of them always
    /// are.
    begun: [bool; MODES],
    /// The pages of each jump cache that hold entries, a bit each: reading the others would
    /// make the host allocate them.
    known_jumps: [[u64; JUMP_CACHE_BYTES / PAGE as usize / 64]; CACHES],
    /// Number of recorded jumps for each pair of caches that has no huge page.
    remembered: [Option<u16>; CACHES / 2],
    /// TLB entries are in huge pages.
    is_large: bool,
}

impl Frame {
    /// Creates a frame with one view.
    ///
    /// # Errors
    ///
    /// When the host refuses the memory.
    pub(crate) fn new() -> io::Result<Self> {
        let memory = memfd(BYTES)?;
        let first = Arc::new(map_view(&memory)?);
        let mut frame = Self {
            memory,
            kicker: Kicker::new(Arc::clone(&first)),
            views: vec![first],
            view: 0,
            base: std::ptr::null_mut(),
            begun: [false; MODES],
            known_jumps: [Default::default(); CACHES],
            remembered: [Some(0); CACHES / 2],
            is_large: false,
        };
        frame.show(0);
        Ok(frame)
    }

    /// Initializes the mode's caches. Call before any code of `mode` is translated.
    pub(crate) fn begin_mode(&mut self, mode: usize) {
        if !std::mem::replace(&mut self.begun[mode], true) {
            // Zeroes match only the address zero, which belongs to this slot.
            self.know_jump(mode, 0);
            self.know_jump(call_cache(mode), 0);
            self.forget_jump(mode, 0);
            self.forget_returns(1 << mode);
        }
    }

    /// Creates a view and selects it. Its TLB entries are zeroes, which match the page at 0.
    ///
    /// # Errors
    ///
    /// When the host refuses the memory.
    pub(crate) fn add_view(&mut self) -> io::Result<()> {
        self.views.push(Arc::new(map_view(&self.memory)?));
        self.show(self.views.len() - 1);
        if self.is_large {
            // The host then merges the existing pages into a huge one.
            self.entries_mut()[0] = Entry::empty(0);
            self.views[self.view].collapse(TLB_PAGE);
        }
        Ok(())
    }

    /// Selects a view: translated code uses it when it is entered or resumed.
    pub(crate) fn show(&mut self, view: usize) {
        self.view = view;
        self.base = self.views[view].inner().wrapping_add(SIGNAL_STACK);
        self.header().base = self.base;
        // All views share the stack pins, like the header.
        self.unpin_stacks(|_| true);
    }

    pub(crate) fn view(&self) -> usize {
        self.view
    }

    /// Ends runs from other threads.
    pub(crate) fn kicker(&self) -> &Kicker {
        &self.kicker
    }

    /// The value of RSP in translated code.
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

    /// The header, for hooks that translated code has called.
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
        // SAFETY: as in `entries`, and `&mut self` is the only way to it.
        unsafe { &mut *at }
    }

    pub(crate) fn fetch_pages_mut(&mut self) -> &mut [u8; FETCH_PAGES_MAX] {
        let at = self
            .base()
            .wrapping_add(FETCH_PAGES)
            .cast::<[u8; FETCH_PAGES_MAX]>();
        // SAFETY: the bytes lie in this frame's own memory, and `&mut self` is the only way to
        // them.
        unsafe { &mut *at }
    }

    pub(crate) fn edges(&self) -> &[u8; EDGES] {
        let at = self.base().wrapping_add(EDGE_COUNTS).cast::<[u8; EDGES]>();
        // SAFETY: the bytes lie in this frame's own memory.
        unsafe { &*at }
    }

    pub(crate) fn edges_mut(&mut self) -> &mut [u8; EDGES] {
        let at = self.base().wrapping_add(EDGE_COUNTS).cast::<[u8; EDGES]>();
        // SAFETY: as in `edges`, and `&mut self` is the only way to them.
        unsafe { &mut *at }
    }

    fn jumps(&mut self, cache: usize) -> &mut [Jump; JUMPS] {
        assert!(cache < CACHES);
        let offset = JUMP_CACHES + cache * JUMP_CACHE_BYTES;
        let at = self.base().wrapping_add(offset).cast::<[Jump; JUMPS]>();
        // SAFETY: as in `entries_mut`; `cache` was checked.
        unsafe { &mut *at }
    }

    /// The target in host code of jumps to `linear`, if it is known.
    pub(crate) fn jump<const IS_CALLED: bool>(
        &mut self,
        mode: usize,
        linear: u64,
    ) -> Option<EntryPoint<IS_CALLED>> {
        let cache = EntryPoint::<IS_CALLED>::cache(mode);
        for slot in jump_slots(linear) {
            let is_known = is_known(&self.known_jumps[cache], slot);
            let jump = is_known.then(|| self.jumps(cache)[slot])?;
            if jump.linear == linear {
                // SAFETY: `remember_jump` stores only entry points of this type in this cache.
                return Some(unsafe { EntryPoint::new(jump.code) });
            }
            // Only displaced entries are in the second slot, which the host has rarely cached.
            if jump.code.is_null() {
                break;
            }
        }
        None
    }

    /// Records that the page of the cache that contains `slot` holds an entry.
    fn know_jump(&mut self, cache: usize, slot: usize) {
        let page = slot / JUMPS_IN_PAGE;
        self.known_jumps[cache][page / 64] |= 1 << (page % 64);
    }

    /// Records that jumps to `linear` continue at `code`. The former entry of its first slot moves
    /// to that entry's own second slot.
    pub(crate) fn remember_jump<const IS_CALLED: bool>(
        &mut self,
        mode: usize,
        linear: u64,
        code: EntryPoint<IS_CALLED>,
    ) {
        let (cache, code) = (EntryPoint::<IS_CALLED>::cache(mode), code.address());
        let [slot, _] = jump_slots(linear);
        self.know_jump(cache, slot);
        let old = self.jumps(cache)[slot];
        if old.linear != linear && !old.code.is_null() {
            let second = jump_slots(old.linear)[1];
            self.know_jump(cache, second);
            self.jumps(cache)[second] = old;
        }
        self.jumps(cache)[slot] = Jump { linear, code };
        let remembered = &mut self.remembered[cache / 2];
        *remembered = remembered.map(|count| count.saturating_add(1));
    }

    /// Gives huge pages to the caches with many entries. Call it now and then in a long run:
    /// clearing the pages takes longer than a short one would gain.
    pub(crate) fn enlarge_busy(&mut self) {
        for pair in 0..CACHES / 2 {
            if self.remembered[pair].is_some_and(|count| count >= HUGE_AFTER) {
                self.enlarge(2 * pair);
            }
        }
    }

    /// Makes the host use huge pages for the TLB, and for `cache` and its neighbour.
    pub(crate) fn enlarge(&mut self, cache: usize) {
        self.begin_mode(cache % MODES);
        self.remembered[cache / 2] = None;
        let caches = SIGNAL_STACK + JUMP_CACHES + cache / 2 * HUGE_PAGE;
        self.views[self.view].collapse(caches);
        if !std::mem::replace(&mut self.is_large, true) {
            for view in &self.views {
                view.collapse(TLB_PAGE);
            }
        }
    }

    /// Removes the targets of jumps to `linear` and of calls; returns whether there was one for
    /// jumps.
    pub(crate) fn forget_jump(&mut self, mode: usize, linear: u64) -> bool {
        self.forget_one(call_cache(mode), linear);
        self.forget_one(mode, linear)
    }

    fn forget_one(&mut self, cache: usize, linear: u64) -> bool {
        let mut was_known = false;
        let known = self.known_jumps[cache];
        let jumps = self.jumps(cache);
        for slot in jump_slots(linear) {
            if is_known(&known, slot) && jumps[slot].linear == linear {
                jumps[slot] = Jump {
                    linear: empty_slot_key(slot),
                    code: std::ptr::null(),
                };
                was_known = true;
            }
        }
        was_known
    }

    /// Removes all return addresses in these modes, a bit each.
    pub(crate) fn forget_returns(&mut self, modes: u32) {
        let at = self.base().wrapping_add(RETURN_CACHES);
        // SAFETY: as in `entries_mut`.
        let caches = unsafe { &mut *at.cast::<[Returns; MODES]>() };
        let begun = caches.iter_mut().zip(self.begun).enumerate();
        let chosen = begun.filter(|(mode, (_, has_begun))| *has_begun && modes >> mode & 1 != 0);
        for (_, (cache, _)) in chosen {
            for (slot, linear) in cache.linear.iter_mut().enumerate() {
                // An address that is never looked up in this slot.
                *linear = slot as u64 ^ 1;
            }
        }
    }
}

/// A view of a frame. Its TLB entries are its own.
fn map_view(memory: &OwnedFd) -> io::Result<Mapping> {
    let view = Mapping::reserve(BYTES)?;
    view.map(memory, libc::PROT_READ | libc::PROT_WRITE)?;
    view.allocate(TLB_PAGE, HUGE_PAGE)?;
    Ok(view)
}

/// Whether the page of a jump cache that contains `slot` holds an entry.
fn is_known(known: &[u64], slot: usize) -> bool {
    let page = slot / JUMPS_IN_PAGE;
    known[page / 64] >> (page % 64) & 1 != 0
}

/// The slots of a jump cache that can hold `linear`. Targets within 16 bytes, as in interpreters,
/// differ in the second.
fn jump_slots(linear: u64) -> [usize; 2] {
    [linear >> 4, linear].map(|bits| bits as usize & (JUMPS - 1))
}

/// An address that is never looked up in this slot.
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
        for slot in 0..JUMPS {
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
            frame.remember_jump(0, linear, code(linear));
        }
        for linear in near() {
            assert_eq!(frame.jump(0, linear), Some(code(linear)));
            assert_eq!(frame.jump(0, linear), None::<CallEntry>);
            frame.forget_jump(0, linear);
            assert_eq!(frame.jump(0, linear), None::<JumpEntry>);
        }
    }
}
