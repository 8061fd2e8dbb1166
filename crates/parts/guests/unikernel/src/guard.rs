//! Memory with a guard page in front of it, so that an overflow causes a fault.
#![expect(
    unsafe_code,
    reason = "allocates, and changes the tables that all memory is seen through"
)]

use alloc::alloc::{Layout, alloc, alloc_zeroed, dealloc};
use core::arch::asm;
use core::ptr::{NonNull, with_exposed_provenance};
use core::sync::atomic::{AtomicU64, Ordering};

use crate::tables::{LARGE, LARGE_PAGE, MEMORY, MEMORY_END, PRESENT, WRITABLE};

/// A page-aligned allocation with an unmapped guard page below it.
#[derive(Debug)]
pub(crate) struct GuardedPages {
    guard: NonNull<u8>,
    layout: Layout,
}

impl GuardedPages {
    /// Allocates `size` bytes, rounded up to pages. `None` if there is not enough memory.
    pub(crate) fn new(size: usize) -> Option<Self> {
        let size = size.checked_next_multiple_of(PAGE)?.checked_add(PAGE)?;
        let layout = Layout::from_size_align(size, PAGE).ok()?;
        // SAFETY: the size is at least one page.
        let guard = NonNull::new(unsafe { alloc(layout) })?;
        let guarded = Self { guard, layout };
        set_mapped(guard.as_ptr().expose_provenance(), false)?;
        Some(guarded)
    }

    /// Returns the address just past the last byte.
    pub(crate) fn end(&self) -> *mut u8 {
        self.guard.as_ptr().wrapping_add(self.layout.size())
    }
}

impl Drop for GuardedPages {
    fn drop(&mut self) {
        // Map the guard page again. Ignore errors, which can occur only if the page was never
        // unmapped.
        let _ = set_mapped(self.guard.addr().get(), true);
        // SAFETY: the memory was allocated with this layout, and is mapped again.
        unsafe { dealloc(self.guard.as_ptr(), self.layout) };
    }
}

/// Returns whether an access to this address failed because of a guard page.
pub(crate) fn is_guard(address: u64) -> bool {
    if address >= MEMORY_END {
        return false;
    }
    let table = page_table(address as usize);
    table
        .is_some_and(|table| table[page_table_index(address as usize)].load(Ordering::Relaxed) == 0)
}

/// Identity-maps or unmaps a page. Returns `None` if a page table cannot be allocated.
fn set_mapped(page: usize, is_present: bool) -> Option<()> {
    let table = page_table(page).or_else(|| split_large_page(page))?;
    let entry = if is_present {
        page as u64 | PRESENT | WRITABLE
    } else {
        0
    };
    table[page_table_index(page)].store(entry, Ordering::Relaxed);
    // SAFETY: INVLPG only drops the TLB entry for the page, or for the large page that contained
    // it.
    unsafe { asm!("invlpg [{}]", in(reg) page, options(nostack, preserves_flags)) };
    Some(())
}

/// Returns the page table that covers `address`, or `None` if a large page maps the address.
fn page_table(address: usize) -> Option<&'static [AtomicU64; 512]> {
    let entry = MEMORY.0[address / LARGE_PAGE as usize].load(Ordering::Relaxed);
    if entry & LARGE != 0 || entry & PRESENT == 0 {
        return None;
    }
    let table = with_exposed_provenance::<[AtomicU64; 512]>(entry as usize & !(PAGE - 1));
    // SAFETY: `split_large_page` has created the table, and it is never freed.
    Some(unsafe { &*table })
}

/// Splits a large page into 4 KiB pages that map the same memory.
fn split_large_page(address: usize) -> Option<&'static [AtomicU64; 512]> {
    let layout = Layout::new::<crate::tables::Table<u64>>();
    // SAFETY: the layout is one page long, so its size is not zero.
    let table = NonNull::new(unsafe { alloc_zeroed(layout) })?;
    let table_address = table.as_ptr().expose_provenance() as u64;
    // SAFETY: zeroed memory is a valid page table, and the table is never freed.
    let table = unsafe { table.cast::<[AtomicU64; 512]>().as_ref() };
    let first = address as u64 & !(LARGE_PAGE - 1);
    for (entry, page) in table.iter().zip((first..).step_by(PAGE)) {
        entry.store(page | PRESENT | WRITABLE, Ordering::Relaxed);
    }
    let entry = &MEMORY.0[address / LARGE_PAGE as usize];
    entry.store(table_address | PRESENT | WRITABLE, Ordering::Relaxed);
    Some(table)
}

fn page_table_index(address: usize) -> usize {
    address / PAGE % 512
}

const PAGE: usize = 4096;
