//! Application-controlled paging, for data that is larger than physical memory. The application
//! supplies the contents of each page, chooses which page to evict, and decides whether to save it.
//!
//! An operating system applies one eviction policy to all programs, based on recent accesses. An
//! application that knows its access pattern, such as repeated scans of all its data, can do
//! better.
#![expect(unsafe_code, reason = "page tables, and pages that come and go")]

use alloc::alloc::{Layout, alloc_zeroed, handle_alloc_error};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::arch::{asm, global_asm};
use core::sync::atomic::{AtomicU64, Ordering};

use crate::descriptors::install_handlers;
use crate::shared::Shared;
use crate::tables::PAGED;

/// The page size in bytes.
pub const PAGE: usize = 4096;

/// The application's paging policy. Its methods run inside the page fault handler, so they must not
/// access the paged memory.
pub trait Pager: Send {
    /// Fills `into` with the contents of `page`. Called when a non-resident page is accessed.
    fn load(&mut self, page: usize, into: &mut [u8; PAGE]);

    /// Saves a modified page that is evicted.
    fn save(&mut self, page: usize, from: &[u8; PAGE]);

    /// Chooses one of `resident` to evict. The default is a page that was not accessed recently, as
    /// with most operating systems.
    fn evict(&mut self, resident: &mut Resident<'_>) -> usize {
        resident.not_recently_used()
    }
}

/// The pages that are in memory.
#[derive(Debug)]
pub struct Resident<'a> {
    space: &'a mut Frames,
}

/// A handle to the paged memory region.
#[derive(Clone, Copy, Debug)]
pub struct Paged {
    pages: usize,
}

#[derive(Debug)]
struct Frames {
    /// The page table entries of the paged memory, indexed by page number.
    entries: &'static [AtomicU64],
    /// The address of each frame, and the page that it currently holds.
    frames: Vec<(usize, Option<usize>)>,
    /// The hand of the clock algorithm: the next frame to examine.
    hand: usize,
    faults: u64,
}

struct Space {
    frames: Frames,
    pager: Option<Box<dyn Pager>>,
}

static SPACE: Shared<Option<Space>> = Shared::new(None);

/// Maps `pages` pages at [`Paged::as_ptr`], of which at most `frames` are in memory at a time. An
/// earlier mapping is dropped without saving its pages.
///
/// # Panics
///
/// Panics if `pages` exceeds 1 GiB, if `frames` is 0, or if there is not enough memory for the
/// frames.
pub fn map(pages: usize, frames: usize, pager: impl Pager + 'static) -> Paged {
    assert!(pages <= PAGES_MAX, "{pages} pages are more than a gibibyte");
    assert!(frames > 0, "a page needs a frame");
    let entries: &[AtomicU64] = allocate_zeroed_pages(pages.next_multiple_of(512));
    // SAFETY: there is one entry point, which handles page faults.
    unsafe { install_handlers(PAGE_FAULT, 1, &raw const unikernel_page_fault) };
    for (table, slot) in entries.chunks(512).zip(&PAGED.0) {
        slot.store(
            table.as_ptr() as u64 | PRESENT | WRITABLE,
            Ordering::Relaxed,
        );
    }
    flush_tlb();
    let frames = Frames {
        entries,
        frames: (0..frames)
            .map(|_| (allocate_zeroed_pages::<u8>(PAGE).as_ptr().addr(), None))
            .collect(),
        hand: 0,
        faults: 0,
    };
    let pager: Box<dyn Pager> = Box::new(pager);
    SPACE.with(|space| {
        *space = Some(Space {
            frames,
            pager: Some(pager),
        });
    });
    Paged { pages }
}

impl Paged {
    /// Returns the start of the paged memory. The whole region may be accessed. An access to a
    /// non-resident page calls the pager.
    #[must_use]
    pub fn as_ptr(&self) -> *mut u8 {
        core::ptr::with_exposed_provenance_mut(START)
    }

    /// Returns the size of the paged memory in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.pages * PAGE
    }

    /// Returns the number of page faults so far.
    #[must_use]
    pub fn faults(&self) -> u64 {
        SPACE.with(|space| space.as_ref().map_or(0, |space| space.frames.faults))
    }
}

impl Resident<'_> {
    /// Returns the numbers of the resident pages, in no particular order.
    pub fn pages(&self) -> impl Iterator<Item = usize> {
        self.space.frames.iter().filter_map(|(_, page)| *page)
    }

    /// Returns and clears a page's accessed bit.
    ///
    /// # Panics
    ///
    /// May panic if `page` is outside the mapping.
    pub fn take_accessed(&mut self, page: usize) -> bool {
        let entry = &self.space.entries[page];
        let was_used = entry.fetch_and(!ACCESSED, Ordering::Relaxed) & ACCESSED != 0;
        // Flush the TLB entry. Otherwise the CPU would keep using the cached translation, and would
        // not set the accessed bit again.
        if was_used {
            flush_tlb_page(page);
        }
        was_used
    }

    /// Selects a page to evict with the clock (second-chance) algorithm.
    pub fn not_recently_used(&mut self) -> usize {
        loop {
            let (_, page) = self.space.frames[self.space.hand];
            self.space.hand = (self.space.hand + 1) % self.space.frames.len();
            match page {
                Some(page) if !self.take_accessed(page) => return page,
                _ => {}
            }
        }
    }
}

/// Handles a page fault in paged memory. Loads the page at `address`, after evicting another page
/// if no frame is free.
pub(crate) fn handle_page_fault(address: usize) {
    let page = (address - START) / PAGE;
    // Move the state out of `SPACE`, so that the lock is not held while the pager runs arbitrary
    // code.
    let Some((mut frames, mut pager)) = SPACE.with(|space| {
        let mut taken = space.take()?;
        let pager = taken.pager.take()?;
        Some((taken.frames, pager))
    }) else {
        panic!("a pager accessed paged memory, at {address:#x}");
    };
    assert!(
        page < frames.entries.len(),
        "{address:#x} is behind the paged memory"
    );
    frames.faults += 1;
    let free = frames.frames.iter().position(|(_, page)| page.is_none());
    let index = free.unwrap_or_else(|| {
        let victim = pager.evict(&mut Resident { space: &mut frames });
        let mut slots = frames.frames.iter();
        let index = slots.position(|(_, page)| *page == Some(victim));
        let index = index.unwrap_or_else(|| panic!("page {victim} is not in memory"));
        let old = frames.entries[victim].swap(0, Ordering::Relaxed);
        flush_tlb_page(victim);
        if old & DIRTY != 0 {
            pager.save(victim, frame_bytes(frames.frames[index].0));
        }
        index
    });
    let (frame, slot) = &mut frames.frames[index];
    pager.load(page, frame_bytes(*frame));
    *slot = Some(page);
    let entry = *frame as u64 | PRESENT | WRITABLE | ACCESSED;
    frames.entries[page].store(entry, Ordering::Relaxed);
    SPACE.with(|space| {
        *space = Some(Space {
            frames,
            pager: Some(pager),
        });
    });
}

/// Returns the bytes of a frame. The frame must not be mapped in the paged memory.
fn frame_bytes<'a>(frame: usize) -> &'a mut [u8; PAGE] {
    // SAFETY: frames are never freed, and `handle_page_fault` owns this frame for as long as it
    // uses the reference.
    unsafe { &mut *core::ptr::with_exposed_provenance_mut(frame) }
}

/// Allocates a zeroed, page-aligned slice of `count` elements. The memory is never freed.
fn allocate_zeroed_pages<T>(count: usize) -> &'static [T] {
    let size = (count * size_of::<T>()).max(1).next_multiple_of(PAGE);
    let layout = Layout::from_size_align(size, PAGE).expect("less than a gibibyte");
    // SAFETY: the size is at least one page.
    let memory = unsafe { alloc_zeroed(layout) };
    if memory.is_null() {
        handle_alloc_error(layout);
    }
    memory.expose_provenance();
    // SAFETY: callers use only integer types for `T`, for which zeroed memory is valid.
    unsafe { core::slice::from_raw_parts(memory.cast(), count) }
}

/// Removes a page from the processor's TLB.
fn flush_tlb_page(page: usize) {
    let address = START + page * PAGE;
    // SAFETY: only removes cached translations.
    unsafe { asm!("invlpg [{}]", in(reg) address, options(nostack, preserves_flags)) };
}

fn flush_tlb() {
    // SAFETY: reloading CR3 with the same value only flushes the TLB.
    unsafe { asm!("mov {0}, cr3", "mov cr3, {0}", out(reg) _, options(nostack, preserves_flags)) };
}

// A fault between 1 GiB and 2 GiB goes to the pager through the interrupt path, and the faulting
// code then resumes. Any other page fault is fatal.
global_asm!(
    r#"
    .pushsection .text.unikernel_page_fault, "ax", @progbits
    .balign 16
    .globl unikernel_page_fault
    unikernel_page_fault:
    push rax
    mov rax, cr2
    shr rax, 30
    cmp rax, 1
    pop rax
    jne unikernel_exceptions + 14 * 16
    xchg rax, [rsp]
    mov eax, {paged}
    push rax
    jmp unikernel_interrupted
    .popsection
    "#,
    paged = const PAGED_FAULT,
);

unsafe extern "C" {
    static unikernel_page_fault: u8;
}

/// The pseudo-vector with which a fault in paged memory enters the interrupt handler.
pub(crate) const PAGED_FAULT: u64 = 0x100;
const PAGE_FAULT: usize = 14;
/// The base address of paged memory.
const START: usize = 1 << 30;
const PAGES_MAX: usize = (1 << 30) / PAGE;
// Bits of an entry. Intel SDM volume 3, table 5-20.
const PRESENT: u64 = 1 << 0;
const WRITABLE: u64 = 1 << 1;
const ACCESSED: u64 = 1 << 5;
const DIRTY: u64 = 1 << 6;
