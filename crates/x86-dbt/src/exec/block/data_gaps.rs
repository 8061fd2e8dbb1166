//! Stores to the data between the decoded instructions of a page.
//!
//! Such a page has no write tag. Translated code gets a
//! [window](crate::memory::layout::WriteWindow) for each gap instead. Windows are closed whenever
//! blocks come or go, and before each run, since another vCPU may have decoded the gap.

use std::ops::Range;

use super::Block;
use super::cache::{PageBlocks, lines};
use crate::exec::Cpu;
use crate::memory::pages::{PAGE, PAGE_MASK};

/// A bit in a block's bitmap of trapping instructions that belongs to no instruction. It is thereby
/// part of the profile that stored and relocated translations must match.
const STORES_BESIDE_CODE: usize = 63;
const _: () = assert!(super::OPS_MAX <= STORES_BESIDE_CODE);

impl Block {
    /// Returns whether the block often writes to data on a page with code.
    pub(crate) fn stores_beside_code(&self) -> bool {
        self.is_trapping(STORES_BESIDE_CODE)
    }

    pub(crate) fn mark_stores_beside_code(&self) {
        self.set_trapping(STORES_BESIDE_CODE, true);
    }

    /// Yields the offset and length of the block's code on the physical `page`.
    fn ranges_on(&self, page: u64) -> impl Iterator<Item = (u64, u64)> {
        let is_first = self.page.gpa() == page;
        let rest = (self.second_page() == Some(page))
            .then(|| (0, self.len() as u64 - self.len_in_first_page()));
        self.ranges().filter(move |_| is_first).chain(rest)
    }
}

impl PageBlocks {
    /// Returns the page offsets around `gpa` that hold no decoded code.
    fn gap(&self, gpa: u64) -> Option<Range<u64>> {
        let (offset, own) = (gpa % PAGE, lines(gpa % PAGE, 1));
        // Only blocks in this line, or in the nearest used line on either side, can end the gap.
        let used = self.blocks.iter().fold(0, |all, (_, lines)| all | lines);
        let (below, above) = (used & (own - 1), used & !(own | (own - 1)));
        let previous = below.checked_ilog2().map_or(0, |line| 1 << line);
        let near = previous | own | above.isolate_lowest_one();
        let blocks = self.blocks.iter().filter(|(_, lines)| lines & near != 0);
        let mut gap = 0..PAGE;
        for (start, len) in blocks.flat_map(|(block, _)| block.ranges_on(gpa & PAGE_MASK)) {
            match start > offset {
                true => gap.end = gap.end.min(start),
                false => gap.start = gap.start.max(start + len),
            }
        }
        gap.contains(&offset).then_some(gap)
    }
}

impl Cpu {
    /// Returns whether only this vCPU's decoded code needs to learn of writes to the page of `gpa`.
    pub(super) fn permits_windows(&self, gpa: u64) -> bool {
        self.shadow_paging.is_none()
            && !self.is_observed()
            && !self.observers.paging.has(gpa)
            && !self.ram.is_read_only(gpa)
            && !self.blocks.watched.contains(gpa / PAGE)
            && self.blocks.holder.is_only_holder(gpa)
    }

    /// Opens a window for the gap that contains `linear`, which maps to `page`. Returns `false` if
    /// there is none. The caller must have checked everything else that a write tag requires.
    pub(crate) fn open_window(&mut self, linear: u64, page: u64) -> bool {
        if let Some(blocks) = self.blocks.pages.get(&(page / PAGE))
            // The interpreter releases a page that has only stale blocks.
            && blocks.blocks.first().is_some_and(|(block, _)| block.is_valid())
            && self.permits_windows(page)
            && let Some(gap) = blocks.gap(page + linear % PAGE)
            && let Some(host) = self.ram.page(page)
        {
            let bank = self.derived.bank;
            self.tlb
                .frame
                .open_window(bank, linear & PAGE_MASK, host, gap);
            return true;
        }
        false
    }
}
