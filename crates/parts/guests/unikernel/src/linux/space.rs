//! The address space of a program. Memory is allocated at the first access, so that reserved ranges
//! cost nothing.

mod fork;
mod map;
mod remap;

use alloc::sync::Arc;
use core::ops::Range;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    MAP_ANONYMOUS, MAP_FIXED, MAP_FIXED_NOREPLACE, MAP_NORESERVE, MAP_SHARED, MAP_STACK, PROT_NONE,
    PROT_WRITE,
};
use syscalls::Errno;

use super::contents::FileContents;
use super::frames::{self, PAGE};
use super::{Result, pages};
use crate::shared::Shared;
use crate::tables::{PRESENT, WRITABLE};
use map::{Area, MemoryMap};

pub(super) use map::Backing;

/// A process's address space. After `vfork`, parent and child share it until the child calls
/// `execve`.
///
/// An address space must not be dropped while its page tables are loaded in CR3.
pub(super) struct AddressSpace(Shared<MemoryMap>);

impl AddressSpace {
    /// Creates an empty address space with its own page tables.
    pub(super) fn new() -> Result<Self> {
        let root = pages::new_root().ok_or(Errno::ENOMEM)?;
        Ok(Self(Shared::new(MemoryMap::new(root))))
    }

    /// Returns a placeholder address space without mappings, for a process that has exited.
    pub(super) const fn placeholder() -> Self {
        Self(Shared::new(MemoryMap::new(pages::KERNEL_ROOT)))
    }

    /// Switches the CPU to this address space.
    pub(super) fn load(&self) {
        pages::load(self.0.with(|map| map.root));
    }

    /// Maps a range, and replaces existing mappings.
    pub(super) fn map(&self, range: &Range<usize>, protection: u32, backing: Backing) {
        self.0.with(|map| {
            map.unmap(range);
            let area = Area {
                protection,
                backing,
            };
            map.areas.insert(range.clone(), area);
        });
    }

    /// Finds the highest unmapped range of `length` bytes, and returns its start address.
    pub(super) fn find_free_range(&self, length: usize) -> Result {
        self.0
            .with(|map| map.areas.find_gap(length, &USER_RANGE).ok_or(Errno::ENOMEM))
    }

    /// Handles a page fault at `address`. Returns `false` if the access is not allowed, or if
    /// memory is exhausted.
    pub(super) fn fault(&self, address: usize, is_write: bool) -> bool {
        self.0.with(|map| map.fault_in(address, is_write)).is_some()
    }

    /// Checks that the program may read a range, or write to it.
    pub(super) fn check(&self, address: usize, length: usize, is_write: bool) -> Result<()> {
        let end = address.checked_add(length).ok_or(Errno::EFAULT)?;
        self.0.with(|map| {
            let known = &map.access_cache[usize::from(is_write)];
            if known.start <= address && end <= known.end {
                return Ok(());
            }
            map.check(address..end, is_write)
        })
    }

    pub(super) fn mmap(
        &self,
        [hint, length, protection, flags, ..]: [usize; 6],
        file: Option<(Arc<FileContents>, usize)>,
    ) -> Result {
        let (protection, flags) = (protection as u32, flags as u32);
        let length = page_align(length)?;
        if length == 0 || !hint.is_multiple_of(PAGE) && flags & MAP_FIXED != 0 {
            return Err(Errno::EINVAL);
        }
        // Only `MAP_NORESERVE`, `MAP_STACK` and `PROT_NONE` mappings may overcommit. Other
        // anonymous mappings must fit into free memory.
        let may_overcommit = flags & (MAP_NORESERVE | MAP_STACK) != 0 || protection == PROT_NONE;
        if flags & MAP_ANONYMOUS != 0 && !may_overcommit && length > frames::free_bytes() {
            return Err(Errno::ENOMEM);
        }
        let hint = hint.next_multiple_of(PAGE);
        let wanted = hint..hint.checked_add(length).ok_or(Errno::ENOMEM)?;
        let is_possible = wanted.start >= USER_RANGE.start && wanted.end <= USER_RANGE.end;
        let is_fixed = flags & (MAP_FIXED | MAP_FIXED_NOREPLACE) != 0;
        let is_occupied = |range: &Range<usize>| self.0.with(|map| !map.areas.is_free(range));
        let range = if is_fixed {
            if !is_possible {
                return Err(Errno::ENOMEM);
            }
            if flags & MAP_FIXED_NOREPLACE != 0 && is_occupied(&wanted) {
                return Err(Errno::EEXIST);
            }
            wanted
        } else if is_possible && !is_occupied(&wanted) {
            wanted
        } else {
            let start = self.find_free_range(length)?;
            start..start + length
        };
        let is_shared = flags & MAP_SHARED != 0;
        let file = match file {
            // Back shared anonymous memory with an unnamed file, so that it stays shared after
            // `fork`.
            None if is_shared => {
                let file = FileContents::default();
                file.resize(length)?;
                Some((Arc::new(file), 0))
            }
            file => file,
        };
        let backing = file.map_or(Backing::Anonymous, |(file, offset)| Backing::File {
            file,
            offset,
            is_shared,
        });
        let start = range.start;
        self.map(&range, protection, backing);
        Ok(start)
    }

    pub(super) fn munmap(&self, start: usize, length: usize) -> Result {
        let range = page_range(start, length)?;
        self.0.with(|map| map.unmap(&range));
        Ok(0)
    }

    pub(super) fn mprotect(&self, start: usize, length: usize, protection: usize) -> Result {
        let range = page_range(start, length)?;
        self.0.with(|map| {
            let taken = map.areas.remove_range(&range);
            map.access_cache = [0..0, 0..0];
            let mapped_bytes: usize = taken.iter().map(|(range, _)| range.len()).sum();
            for (range, mut area) in taken {
                area.protection = protection as u32;
                if !matches!(area.backing, Backing::Fixed) {
                    pages::for_each(map.root, &range, |address, entry| {
                        // Make the next access fault, so that it is checked against the new
                        // permissions.
                        entry.fetch_and(!(PRESENT | WRITABLE), Ordering::Relaxed);
                        pages::flush_tlb_page(address);
                    });
                }
                map.areas.insert(range, area);
            }
            if mapped_bytes < range.len() {
                return Err(Errno::ENOMEM);
            }
            Ok(0)
        })
    }

    /// Frees the pages in a range but keeps the range mapped, as `MADV_DONTNEED` does.
    pub(super) fn discard_pages(&self, start: usize, length: usize) -> Result {
        let range = page_range(start, length)?;
        self.0.with(|map| map.free_pages(&range));
        Ok(0)
    }

    /// Moves the program break to `end` if address space and memory allow. Returns the resulting
    /// break.
    pub(super) fn brk(&self, end: usize) -> usize {
        self.0.with(|map| {
            let (old, new) = (
                map.break_end.next_multiple_of(PAGE),
                end.next_multiple_of(PAGE),
            );
            if end < BRK_START || new > BRK_LIMIT || new > old && new - old > frames::free_bytes() {
                return map.break_end;
            }
            if new > old {
                let area = Area {
                    protection: PROT_WRITE | 1,
                    backing: Backing::Anonymous,
                };
                map.areas.insert(old..new, area);
            } else {
                map.unmap(&(new..old));
            }
            map.break_end = end;
            end
        })
    }
}

fn page_align(length: usize) -> Result {
    length
        .checked_next_multiple_of(PAGE)
        .filter(|&length| length <= USER_RANGE.end)
        .ok_or(Errno::ENOMEM)
}

fn page_range(start: usize, length: usize) -> Result<Range<usize>> {
    let end = start.checked_add(page_align(length)?);
    let end = end.filter(|&end| start.is_multiple_of(PAGE) && end <= USER_RANGE.end);
    Ok(start..end.ok_or(Errno::EINVAL)?)
}

/// The addresses available to programs. The range starts above the kernel's mappings and, as on
/// Linux, ends with the lower canonical half.
const USER_RANGE: Range<usize> = 1 << 32..0x7fff_ffff_f000;
/// The load address of dynamically linked PIE executables.
pub(super) const PIE_BASE: usize = 0x5555_5555_4000;
const BRK_START: usize = 0x5655_0000_0000;
const BRK_LIMIT: usize = BRK_START + (1 << 36);
