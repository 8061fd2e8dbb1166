//! The areas of an address space, and its page tables, which are filled at page faults.

use alloc::sync::Arc;
use core::ops::Range;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::PROT_WRITE;
use syscalls::Errno;

use super::super::areas::{Areas, Stretch};
use super::super::contents::Contents;
use super::super::frames::{self, PAGE};
use super::super::{Result, pages};
use super::{BREAK, PLACES};
use crate::tables::{PRESENT, WRITABLE};

/// The source of a range's pages.
#[derive(Clone, Debug)]
pub(in crate::linux) enum Backing {
    /// Anonymous, zero-filled memory.
    Anonymous,
    /// Memory that is always mapped.
    Fixed,
    File {
        file: Arc<Contents>,
        offset: usize,
        is_shared: bool,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Area {
    pub(super) protection: u32,
    pub(super) backing: Backing,
}

impl Stretch for Area {
    fn skip(&self, skipped: usize) -> Self {
        let mut rest = self.clone();
        if let Backing::File { offset, .. } = &mut rest.backing {
            *offset += skipped;
        }
        rest
    }

    fn goes_on(&self, _: usize, next: &Self) -> bool {
        let are_zeros = matches!(
            (&self.backing, &next.backing),
            (Backing::Anonymous, Backing::Anonymous)
        );
        are_zeros && self.protection == next.protection
    }
}

/// The contents of an address space.
pub(super) struct Map {
    pub(super) areas: Areas<Area>,
    /// The root of the address space's page tables.
    pub(super) root: usize,
    /// The end of the program's data segment, as set by `brk`.
    pub(super) break_end: usize,
    /// A range that was found to be readable, and one that was found to be writable.
    pub(super) checked: [Range<usize>; 2],
}

impl Drop for Map {
    fn drop(&mut self) {
        self.unmap(&(0..PLACES.end));
        pages::free_root(self.root);
    }
}

impl Map {
    pub(super) const fn new(root: usize) -> Self {
        Self {
            areas: Areas::new(),
            root,
            break_end: BREAK,
            checked: [0..0, 0..0],
        }
    }

    /// Checks the areas of a range, and keeps the last one for later checks.
    #[cold]
    pub(super) fn check(&mut self, range: Range<usize>, is_write: bool) -> Result<()> {
        let mut at = range.start;
        while at < range.end {
            let (range, area) = self.areas.at(at).ok_or(Errno::EFAULT)?;
            if area.protection & if is_write { PROT_WRITE } else { !0 } == 0 {
                return Err(Errno::EFAULT);
            }
            at = range.end;
            self.checked[usize::from(is_write)] = range;
        }
        Ok(())
    }

    /// Maps the page of an address, and some around it. `None` if the program may not access it, or
    /// if there is no memory.
    pub(super) fn bring(&mut self, address: usize, is_write: bool) -> Option<()> {
        let (range, area) = self.areas.at(address)?;
        let is_allowed = area.protection & if is_write { PROT_WRITE } else { !0 } != 0;
        if !is_allowed || matches!(area.backing, Backing::Fixed) {
            return None;
        }
        let page = address & !(PAGE - 1);
        bring(self.root, page, &range, area, is_write)?;
        // A program that accesses a page is likely to access the next ones, too.
        let around = match &area.backing {
            Backing::Anonymous => ZEROED_AT_ONCE,
            _ if is_write => 1,
            _ => MAPPED_AT_ONCE,
        };
        let first = page & !(around * PAGE - 1);
        for other in (first..first + around * PAGE).step_by(PAGE) {
            if other != page && range.contains(&other) {
                let is_new = pages::entry(self.root, other)?.load(Ordering::Relaxed) == 0;
                if is_new && bring(self.root, other, &range, area, is_write).is_none() {
                    break;
                }
            }
        }
        Some(())
    }

    pub(super) fn unmap(&mut self, range: &Range<usize>) {
        self.checked = [0..0, 0..0];
        for (range, area) in self.areas.take(range) {
            if !matches!(area.backing, Backing::Fixed) {
                self.free(&range);
            }
        }
    }

    /// Frees the pages of a range, which stays mapped.
    pub(super) fn free(&mut self, range: &Range<usize>) {
        if range.start < PLACES.start {
            return;
        }
        pages::for_each(self.root, range, |address, entry| {
            let old = entry.swap(0, Ordering::Relaxed);
            pages::forget(address);
            if old & OWN != 0 {
                frames::give(old as usize & !(PAGE - 1));
            }
        });
    }
}

/// Fills the entry of a page, as its area requires.
fn bring(
    root: usize,
    page: usize,
    range: &Range<usize>,
    area: &Area,
    is_write: bool,
) -> Option<()> {
    let entry = pages::entry(root, page)?;
    let old = entry.load(Ordering::Relaxed);
    let frame = old as usize & !(PAGE - 1);
    let (frame, own) = match &area.backing {
        _ if old & OWN != 0 && is_write && frames::is_shared(frame) => {
            let copy = frames::take()?;
            frames::copy(frame, copy);
            frames::give(frame);
            (copy, OWN)
        }
        _ if old & OWN != 0 => (frame, OWN),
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
                let copy = frames::take()?;
                frames::copy(from, copy);
                (copy, OWN)
            } else {
                (from, 0)
            }
        }
        _ => (frames::take_zeroed()?, OWN),
    };
    let is_shared = matches!(
        area.backing,
        Backing::File {
            is_shared: true,
            ..
        }
    );
    let is_alone = own != 0 && !frames::is_shared(frame);
    let writable = if area.protection & PROT_WRITE != 0 && (is_alone || is_shared) {
        WRITABLE
    } else {
        0
    };
    entry.store(frame as u64 | own | writable | PRESENT, Ordering::Relaxed);
    if old != 0 {
        pages::forget(page);
    }
    Some(())
}

/// The entry's page belongs to this mapping alone. This is one of the bits that processors ignore.
pub(super) const OWN: u64 = 1 << 9;
/// Number of pages that are allocated together at an access: a power of two.
const ZEROED_AT_ONCE: usize = 4;
const MAPPED_AT_ONCE: usize = 16;
