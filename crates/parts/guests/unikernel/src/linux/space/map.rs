//! The areas of an address space, and its page tables, which are filled at page faults.

use alloc::sync::Arc;
use core::ops::Range;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::PROT_WRITE;
use syscalls::Errno;

use super::super::areas::{AreaValue, Areas};
use super::super::contents::FileContents;
use super::super::frames::{self, PAGE};
use super::super::{Result, pages};
use super::{BRK_START, USER_RANGE};
use crate::tables::{PRESENT, WRITABLE};

/// The source of a range's pages.
#[derive(Clone, Debug)]
pub(in crate::linux) enum Backing {
    /// Anonymous, zero-filled memory.
    Anonymous,
    /// Identity-mapped memory that holds a non-PIE executable. It is always present.
    Fixed,
    File {
        file: Arc<FileContents>,
        offset: usize,
        is_shared: bool,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Area {
    pub(super) protection: u32,
    pub(super) backing: Backing,
}

impl AreaValue for Area {
    fn advanced_by(&self, skipped: usize) -> Self {
        let mut rest = self.clone();
        if let Backing::File { offset, .. } = &mut rest.backing {
            *offset += skipped;
        }
        rest
    }

    fn can_merge(&self, _: usize, next: &Self) -> bool {
        let are_anonymous = matches!(
            (&self.backing, &next.backing),
            (Backing::Anonymous, Backing::Anonymous)
        );
        are_anonymous && self.protection == next.protection
    }
}

/// The contents of an address space.
pub(super) struct MemoryMap {
    pub(super) areas: Areas<Area>,
    /// The root of the address space's page tables.
    pub(super) root: usize,
    /// The end of the program's data segment, as set by `brk`.
    pub(super) break_end: usize,
    /// A cache of the last areas found readable (index 0) and writable (index 1).
    pub(super) access_cache: [Range<usize>; 2],
}

impl Drop for MemoryMap {
    fn drop(&mut self) {
        self.unmap(&(0..USER_RANGE.end));
        pages::free_root(self.root);
    }
}

impl MemoryMap {
    pub(super) const fn new(root: usize) -> Self {
        Self {
            areas: Areas::new(),
            root,
            break_end: BRK_START,
            access_cache: [0..0, 0..0],
        }
    }

    /// Checks that every area in `range` allows the access, and caches the last area to speed up
    /// later checks.
    #[cold]
    pub(super) fn check(&mut self, range: Range<usize>, is_write: bool) -> Result<()> {
        let mut at = range.start;
        while at < range.end {
            let (range, area) = self.areas.at(at).ok_or(Errno::EFAULT)?;
            if area.protection & if is_write { PROT_WRITE } else { !0 } == 0 {
                return Err(Errno::EFAULT);
            }
            at = range.end;
            self.access_cache[usize::from(is_write)] = range;
        }
        Ok(())
    }

    /// Maps the page that contains `address`, and some neighbouring pages. Returns `None` if the
    /// access is not allowed, or if memory is exhausted.
    pub(super) fn fault_in(&mut self, address: usize, is_write: bool) -> Option<()> {
        let (range, area) = self.areas.at(address)?;
        let is_allowed = area.protection & if is_write { PROT_WRITE } else { !0 } != 0;
        if !is_allowed || matches!(area.backing, Backing::Fixed) {
            return None;
        }
        let page = address & !(PAGE - 1);
        fault_in(self.root, page, &range, area, is_write)?;
        // Fault-around: map neighbouring pages too, to save later faults.
        let around = match &area.backing {
            Backing::Anonymous => ANONYMOUS_FAULT_AROUND,
            _ if is_write => 1,
            _ => FILE_FAULT_AROUND,
        };
        let first = page & !(around * PAGE - 1);
        for other in (first..first + around * PAGE).step_by(PAGE) {
            if other != page && range.contains(&other) {
                let is_new = pages::entry(self.root, other)?.load(Ordering::Relaxed) == 0;
                if is_new && fault_in(self.root, other, &range, area, is_write).is_none() {
                    break;
                }
            }
        }
        Some(())
    }

    pub(super) fn unmap(&mut self, range: &Range<usize>) {
        self.access_cache = [0..0, 0..0];
        for (range, area) in self.areas.remove_range(range) {
            if !matches!(area.backing, Backing::Fixed) {
                self.free_pages(&range);
            }
        }
    }

    /// Frees the pages in `range`. The areas remain, so a later access faults the pages in again.
    pub(super) fn free_pages(&mut self, range: &Range<usize>) {
        if range.start < USER_RANGE.start {
            return;
        }
        pages::for_each(self.root, range, |address, entry| {
            let old = entry.swap(0, Ordering::Relaxed);
            pages::flush_tlb_page(address);
            if old & PTE_ANONYMOUS != 0 {
                frames::release(old as usize & !(PAGE - 1));
            }
        });
    }
}

/// Sets the page table entry for `page` according to the backing and protection of `area`.
fn fault_in(
    root: usize,
    page: usize,
    range: &Range<usize>,
    area: &Area,
    is_write: bool,
) -> Option<()> {
    let entry = pages::entry(root, page)?;
    let old = entry.load(Ordering::Relaxed);
    let frame = old as usize & !(PAGE - 1);
    let (frame, anonymous) = match &area.backing {
        // Copy the page on the first write if it is still shared after `fork`.
        _ if old & PTE_ANONYMOUS != 0 && is_write && frames::is_shared(frame) => {
            let copy = frames::allocate()?;
            frames::copy_page(frame, copy);
            frames::release(frame);
            (copy, PTE_ANONYMOUS)
        }
        _ if old & PTE_ANONYMOUS != 0 => (frame, PTE_ANONYMOUS),
        Backing::File {
            file,
            offset,
            is_shared,
        } => {
            let index = (offset + (page - range.start)) / PAGE;
            let from = if old == 0 {
                file.page(index, *is_shared)?
            } else {
                frame
            };
            if is_write && !is_shared {
                let copy = frames::allocate()?;
                frames::copy_page(from, copy);
                (copy, PTE_ANONYMOUS)
            } else {
                (from, 0)
            }
        }
        _ => (frames::allocate_zeroed()?, PTE_ANONYMOUS),
    };
    let is_shared = matches!(
        area.backing,
        Backing::File {
            is_shared: true,
            ..
        }
    );
    // Pages that still need copy-on-write stay read-only, even in a writable area.
    let is_exclusive = anonymous != 0 && !frames::is_shared(frame);
    let writable = if area.protection & PROT_WRITE != 0 && (is_exclusive || is_shared) {
        WRITABLE
    } else {
        0
    };
    entry.store(
        frame as u64 | anonymous | writable | PRESENT,
        Ordering::Relaxed,
    );
    // An empty entry cannot be in the TLB, so it needs no flush.
    if old != 0 {
        pages::flush_tlb_page(page);
    }
    Some(())
}

/// A software PTE bit: the entry holds a reference to an anonymous frame, not to a file's page.
pub(super) const PTE_ANONYMOUS: u64 = 1 << 9;
/// Number of pages that one fault maps. Must be a power of two.
const ANONYMOUS_FAULT_AROUND: usize = 4;
const FILE_FAULT_AROUND: usize = 16;
