//! Per-process page tables, which extend the kernel's static tables with the program's mappings.
#![expect(unsafe_code, reason = "page tables")]

use core::arch::asm;
use core::ops::Range;
use core::ptr::with_exposed_provenance;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::frames::{self, PAGE};
use crate::tables::{PRESENT, ROOT, WRITABLE};

type Table = [AtomicU64; 512];

/// The number of 1 GiB entries at the start of each address space that map the kernel.
const KERNEL_PDPT_ENTRIES: usize = 4;

/// Stands for the kernel's static page tables, which map no program memory.
pub(super) const KERNEL_ROOT: usize = 0;

/// The root table that is currently loaded in CR3.
static ACTIVE_ROOT: AtomicUsize = AtomicUsize::new(KERNEL_ROOT);

/// Returns the page table entry for `address`, allocating missing tables. Returns `None` if memory
/// is exhausted.
pub(super) fn entry(root: usize, address: usize) -> Option<&'static AtomicU64> {
    let mut table = table_at(root);
    for shift in [39, 30, 21] {
        let entry = &table[address >> shift & 511];
        let mut next = entry.load(Ordering::Relaxed);
        if next == 0 {
            next = frames::allocate_zeroed()? as u64 | PRESENT | WRITABLE;
            entry.store(next, Ordering::Relaxed);
        }
        table = next_table(next);
    }
    Some(&table[address >> 12 & 511])
}

/// Calls `visit` with the address and the entry of each page in `range` whose entry is nonzero.
pub(super) fn for_each(
    root: usize,
    range: &Range<usize>,
    mut visit: impl FnMut(usize, &'static AtomicU64),
) {
    let mut address = range.start;
    'next: while address < range.end {
        let mut table = table_at(root);
        for shift in [39, 30, 21] {
            let next = table[address >> shift & 511].load(Ordering::Relaxed);
            if next == 0 {
                // Skip the entire range that the missing table would map.
                address = ((address >> shift) + 1) << shift;
                continue 'next;
            }
            table = next_table(next);
        }
        let last = ((address >> 21) + 1) << 21;
        while address < last.min(range.end) {
            let entry = &table[address >> 12 & 511];
            if entry.load(Ordering::Relaxed) != 0 {
                visit(address, entry);
            }
            address += PAGE;
        }
    }
}

/// Removes a page from the processor's TLB.
pub(super) fn flush_tlb_page(address: usize) {
    // SAFETY: only removes cached translations.
    unsafe { asm!("invlpg [{}]", in(reg) address, options(nostack, preserves_flags)) };
}

/// Allocates a root table that maps only the kernel. Returns `None` if memory is exhausted.
pub(super) fn new_root() -> Option<usize> {
    let root = frames::allocate_zeroed()?;
    let Some(pdpt) = frames::allocate_zeroed() else {
        frames::release(root);
        return None;
    };
    let first = table_at(KERNEL_ROOT)[0].load(Ordering::Relaxed);
    // Share the kernel's static page directories. They are updated in place, so every address space
    // sees the changes.
    for (from, to) in next_table(first)
        .iter()
        .zip(&table_at(pdpt)[..KERNEL_PDPT_ENTRIES])
    {
        to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
    }
    table_at(root)[0].store(pdpt as u64 | PRESENT | WRITABLE, Ordering::Relaxed);
    Some(root)
}

/// Loads `root` into CR3, unless it is already active. All address spaces map the kernel
/// identically.
pub(super) fn load(root: usize) {
    if ACTIVE_ROOT.swap(root, Ordering::Relaxed) != root {
        flush_tlb();
    }
}

/// Removes all translations from the processor's TLB.
pub(super) fn flush_tlb() {
    let root = &raw const *table_at(ACTIVE_ROOT.load(Ordering::Relaxed));
    // SAFETY: these tables also map the current code, its stack and all data of the kernel.
    unsafe { asm!("mov cr3, {}", in(reg) root, options(nostack, preserves_flags)) };
}

/// Frees a root table and its child tables. They must be inactive, and must no longer map any
/// program pages.
pub(super) fn free_root(root: usize) {
    if root == KERNEL_ROOT {
        return;
    }
    for (index, pdpt) in table_at(root).iter().enumerate() {
        let first_user_entry = if index == 0 { KERNEL_PDPT_ENTRIES } else { 0 };
        free_tables(pdpt, first_user_entry, 2);
    }
    frames::release(root);
}

/// Frees the table that `entry` points to, and its descendants down to `depth` levels. The table's
/// entries before index `first` are skipped.
fn free_tables(entry: &AtomicU64, first: usize, depth: usize) {
    let entry = entry.load(Ordering::Relaxed);
    if entry == 0 {
        return;
    }
    if depth > 0 {
        let entries = &next_table(entry)[first..];
        entries
            .iter()
            .for_each(|entry| free_tables(entry, 0, depth - 1));
    }
    frames::release(entry as usize & !(PAGE - 1));
}

fn table_at(root: usize) -> &'static Table {
    match root {
        // SAFETY: `ROOT` consists of the same number of atomic words as a `Table`.
        KERNEL_ROOT => unsafe { &*(&raw const ROOT).cast::<Table>() },
        root => next_table(root as u64),
    }
}

fn next_table(entry: u64) -> &'static Table {
    let table = with_exposed_provenance::<Table>(entry as usize & !(PAGE - 1));
    // SAFETY: a non-leaf entry points to a table, and a table is freed only when no entry points to
    // it.
    unsafe { &*table }
}
