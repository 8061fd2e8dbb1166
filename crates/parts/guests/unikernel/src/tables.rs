//! Static page tables that are linked into the image. The CPU uses them as they are, so nothing has
//! to be filled in at boot.
//!
//! | address range | mapping |
//! |---|---|
//! | 0 to 2 MiB | unmapped, so null pointers and stack overflows fault |
//! | 2 MiB to 1022 MiB | identity-mapped RAM |
//! | 1022 MiB to 1 GiB | the first 2 MiB of RAM, where the VMM leaves boot data |
//! | 1 GiB to 2 GiB | what the application maps there, with the feature `paging` |
//! | 3 GiB to 4 GiB | devices, with the feature `interrupts` |
//! | 4 GiB to 128 TiB | memory of programs, with the feature `linux` |
#![expect(
    unsafe_code,
    reason = "the tables are in a section of their own, and hold addresses"
)]

use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU64};

/// One page of entries.
#[repr(C, align(4096))]
#[derive(Debug)]
pub struct Table<T>(pub(crate) [T; 512]);

/// An entry that points to another table. The linker adds the flag bits to that table's address.
#[repr(transparent)]
#[derive(Debug)]
pub struct Entry(AtomicPtr<u8>);

/// The top-level page table (PML4), which the boot code loads into CR3.
#[unsafe(link_section = ".tables")]
pub static ROOT: Table<Entry> = Table::new([(0, (&raw const PDPT).cast())]);

#[unsafe(link_section = ".tables")]
static PDPT: Table<Entry> = Table::new([
    (0, (&raw const MEMORY).cast()),
    #[cfg(feature = "paging")]
    (1, (&raw const PAGED).cast()),
    #[cfg(feature = "interrupts")]
    (3, (&raw const DEVICES).cast()),
]);

#[unsafe(link_section = ".tables")]
pub(crate) static MEMORY: Table<AtomicU64> = {
    let pages = identity_page_directory(0, PRESENT | WRITABLE | LARGE);
    let mut table = Table([const { AtomicU64::new(0) }; 512]);
    let mut at = 1;
    while at < 511 {
        table.0[at] = AtomicU64::new(pages.0[at]);
        at += 1;
    }
    table.0[511] = AtomicU64::new(PRESENT | WRITABLE | LARGE);
    table
};

#[cfg(feature = "interrupts")]
#[unsafe(link_section = ".tables")]
static DEVICES: Table<u64> =
    identity_page_directory(3 << 30, PRESENT | WRITABLE | LARGE | UNCACHED);

/// The page directory for 1 GiB to 2 GiB. It is empty until the application maps pages there.
#[cfg(feature = "paging")]
#[unsafe(link_section = ".tables")]
pub(crate) static PAGED: Table<AtomicU64> = Table([const { AtomicU64::new(0) }; 512]);

/// The address at which the low 2 MiB of memory are mapped.
pub(crate) const LOW_MEMORY: u64 = 511 * LARGE_PAGE;
/// The end of identity-mapped memory.
#[cfg(feature = "alloc")]
pub(crate) const MEMORY_END: u64 = LOW_MEMORY;

impl Table<Entry> {
    const fn new<const N: usize>(entries: [(usize, *const u8); N]) -> Self {
        let mut table = [const { Entry(AtomicPtr::new(null_mut())) }; 512];
        let mut at = 0;
        while at < N {
            let (index, next) = entries[at];
            let entry = next.wrapping_add((PRESENT | WRITABLE) as usize);
            table[index] = Entry(AtomicPtr::new(entry.cast_mut()));
            at += 1;
        }
        Self(table)
    }
}

/// Builds a page directory that identity-maps 1 GiB with 2 MiB pages.
const fn identity_page_directory(start: u64, bits: u64) -> Table<u64> {
    let mut table = [0; 512];
    let mut at = 0;
    while at < 512 {
        table[at] = (start + at as u64 * LARGE_PAGE) | bits;
        at += 1;
    }
    Table(table)
}

pub(crate) const LARGE_PAGE: u64 = 2 << 20;
// Bits of an entry. Intel SDM volume 3, tables 5-15 to 5-18.
pub(crate) const PRESENT: u64 = 1 << 0;
pub(crate) const WRITABLE: u64 = 1 << 1;
#[cfg(feature = "interrupts")]
const UNCACHED: u64 = 1 << 3 | 1 << 4;
pub(crate) const LARGE: u64 = 1 << 7;
