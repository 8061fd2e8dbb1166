//! Detects code changes in memory that is written without notifying the vCPU, for example by a
//! VMM's devices.
//!
//! The vCPU keeps a copy of the bytes of all decoded code. In each epoch, a page is compared with
//! its copy before any of its code runs. A page is also compared when a page walk resolves to it.
//!
//! A new epoch starts whenever the guest could learn of a device's write: at the start of a run, on
//! an interrupt, on CPUID, and on an IRET within one ring. Software uses the last two as
//! serializing instructions (Intel SDM volume 3, "Handling Self- and Cross-Modifying Code").

use super::Block;
use super::cache::{LINE_BYTES, lines};
use crate::exec::Cpu;
use crate::exec::events::EVENT_BREAK;
use crate::exec::views::Mmu;
use crate::memory::pages::{PAGE, PAGE_MASK};
use crate::memory::ram::HostPage;

type Line = [u8; LINE_BYTES as usize];

/// A copy of a page's code. Only cache lines that contain code are copied, because most pages have
/// few such lines and the comparison runs at every task switch.
#[derive(Default)]
pub(super) struct CodeCopy {
    /// Bitmap of the cache lines that are copied.
    lines: u64,
    /// The contents of the copied lines, in ascending order.
    bytes: Vec<Line>,
    /// A block was decoded from bytes that differ from this copy, so the entire page must be
    /// invalidated.
    is_inconsistent: bool,
}

impl CodeCopy {
    /// Returns the index in `bytes` of the line at `offset`.
    fn index(&self, offset: u64) -> usize {
        (self.lines & !(u64::MAX << (offset / LINE_BYTES))).count_ones() as usize
    }

    /// Copies each line in the bitmap `lines` from `host`, unless it was copied earlier.
    fn extend(&mut self, host: HostPage, lines: u64) {
        for offset in offsets(lines & !self.lines) {
            self.bytes.insert(self.index(offset), read(host, offset));
            self.lines |= 1 << (offset / LINE_BYTES);
        }
    }

    /// Iterates over the copy of the `len` bytes at `start`. Yields a page offset and a slice for
    /// each cache line.
    fn parts(&mut self, start: u64, len: u64) -> impl Iterator<Item = (u64, &mut [u8])> {
        let first = self.index(start);
        let copied = offsets(self.lines & lines(start, len)).zip(&mut self.bytes[first..]);
        copied.map(move |(offset, line)| {
            let (from, to) = (start.max(offset), (start + len).min(offset + LINE_BYTES));
            (
                from,
                &mut line[(from - offset) as usize..(to - offset) as usize],
            )
        })
    }

    /// Refreshes exactly `len` bytes at `start`. Refreshing more could hide an undetected change.
    fn refresh(&mut self, host: HostPage, start: u64, len: u64) {
        for (from, part) in self.parts(start, len) {
            host.read(from, part);
        }
    }

    /// Marks the copy as inconsistent if it differs from `code`, the bytes of a new block at page
    /// offset `start`.
    fn check(&mut self, start: u64, code: &[u8]) {
        let is_equal = (self.parts(start, code.len() as u64))
            .all(|(from, part)| code[(from - start) as usize..].starts_with(part));
        self.is_inconsistent |= !is_equal;
    }

    /// Returns the offset and length of each run of changed bytes. The code between two changed
    /// variables stays valid.
    fn differences(&self, host: HostPage) -> Vec<(u64, u64)> {
        if self.is_inconsistent {
            return vec![(0, PAGE)];
        }
        let mut changed = Vec::new();
        for (offset, copy) in offsets(self.lines).zip(&self.bytes) {
            let line = read(host, offset);
            // An inlined, branch-free comparison of the line.
            if line.iter().zip(copy).fold(0, |all, (a, b)| all | a ^ b) == 0 {
                continue;
            }
            for at in (0..LINE_BYTES).filter(|&at| line[at as usize] != copy[at as usize]) {
                match changed.last_mut() {
                    Some((start, len)) if *start + *len == offset + at => *len += 1,
                    _ => changed.push((offset + at, 1)),
                }
            }
        }
        changed
    }
}

/// Yields the page offset of each cache line in the bitmap `lines`.
fn offsets(mut lines: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let lowest = lines.trailing_zeros();
        lines &= lines.checked_sub(1)?;
        Some(u64::from(lowest) * LINE_BYTES)
    })
}

fn read(host: HostPage, offset: u64) -> Line {
    let mut line = [0; size_of::<Line>()];
    host.read(offset, &mut line);
    line
}

/// The code pages that were compared in the current epoch. Comparing a few pages again is cheaper
/// than starting a new epoch, which helps when a guest polls a device.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Epoch {
    number: u64,
    pages: [u64; 4],
    /// Number of pages compared in this epoch. A value above `pages.len()` means overflow.
    count: usize,
}

impl Epoch {
    fn add(&mut self, gpa: u64) {
        if self.all().is_some_and(|pages| !pages.contains(&gpa)) {
            if let Some(free) = self.pages.get_mut(self.count) {
                *free = gpa;
            }
            self.count += 1;
        }
    }

    /// Returns the pages compared in this epoch, or `None` if there were too many to record.
    fn all(&self) -> Option<&[u64]> {
        self.pages.get(..self.count)
    }
}

impl Mmu {
    /// Checks cached code for changes in [externally written
    /// memory](crate::Ram::with_outside_writes). Call this before a run if a device may have
    /// written to memory since the previous run.
    pub fn revalidate_code(&mut self) {
        if !self.0.ram.is_code_compared() {
            return;
        }
        self.0.blocks.outside_write_events += u64::from(self.0.ram.has_external_writers());
        self.0.revalidate_pages();
    }

    /// Compares each page of code with [externally written memory](crate::Ram::with_outside_writes)
    /// before it runs again, and flushes the TLB.
    pub fn revalidate_all_code(&mut self) {
        self.0.blocks.outside_write_events += 1;
        self.0.start_epoch();
        self.flush_tlb();
    }

    /// Returns the number of events through which the guest may have learned of an [outside
    /// write](crate::Ram::with_outside_writes). A caller that runs its own copy of guest code must
    /// compare that copy with memory whenever the number changes.
    #[must_use]
    pub fn outside_write_events(&self) -> u64 {
        self.0.blocks.outside_write_events
    }
}

impl Cpu {
    /// Compares decoded code with memory in each run from now on, as with a plain `Ram::new`.
    pub(crate) fn detect_outside_writes(&mut self) {
        if !self.ram.is_code_compared() {
            // The existing blocks have no copies.
            self.flush_code();
        }
        self.ram.is_compared_each_run = true;
    }

    /// Makes sure that each page is compared with its copy before its code runs again.
    pub(super) fn revalidate_pages(&mut self) {
        let epoch = self.blocks.epoch;
        match epoch.all() {
            Some(pages) => pages.iter().for_each(|&gpa| self.revalidate_page(gpa)),
            None => self.start_epoch(),
        }
    }

    /// Copies the code of a new block, if it may change without notification.
    pub(super) fn copy_code(&mut self, block: &Block) {
        if !self.ram.is_code_compared() {
            return;
        }
        let mut rest = block.bytes();
        for (start, len) in block.ranges() {
            let (code, after) = rest.split_at(len as usize);
            self.copy_range(block.page.gpa() + start, code);
            rest = after;
        }
        if let Some(second) = block.second_page() {
            self.copy_range(second, rest);
        }
    }

    fn copy_range(&mut self, gpa: u64, code: &[u8]) {
        if let Some(page_entry) = self.blocks.pages.get_mut(&(gpa / PAGE))
            && let Some(host) = self.ram.page(gpa)
        {
            page_entry.copy.extend(host, page_entry.lines);
            page_entry.copy.check(gpa % PAGE, code);
            self.blocks.epoch.add(gpa & PAGE_MASK);
        }
    }

    /// Checks the pages of `block` for external writes, at most once per epoch. Returns `true` if
    /// the block was stale and has been dropped.
    #[inline]
    pub(super) fn drop_if_stale(&mut self, block: &Block) -> bool {
        if !self.ram.is_code_compared() || !block.is_valid() {
            return false;
        }
        let epoch = Some(self.blocks.epoch.number);
        for page in std::iter::once(&block.page).chain(&block.second_page) {
            if page.validated_epoch.replace(epoch) != epoch {
                self.revalidate_page(page.gpa());
            }
        }
        !block.is_valid()
    }

    /// Refreshes the copy of decoded code after a reported write of `len` bytes at `gpa`, all on
    /// one page.
    pub(super) fn refresh_copy(&mut self, gpa: u64, len: u64) {
        if self.ram.is_code_compared()
            && let Some(page_entry) = self.blocks.pages.get_mut(&(gpa / PAGE))
            && let Some(host) = self.ram.page(gpa)
        {
            page_entry.copy.refresh(host, gpa % PAGE, len);
        }
    }

    /// Drops any code on the page of `gpa` that has changed since it was decoded. Call this after
    /// each page walk that resolves to a code page.
    #[inline]
    pub(crate) fn compare_code(&mut self, gpa: u64) {
        if self.ram.is_code_compared() {
            self.revalidate_page(gpa & PAGE_MASK);
        }
    }

    #[inline(never)]
    fn revalidate_page(&mut self, gpa: u64) {
        let Some(page_entry) = self.blocks.pages.get(&(gpa / PAGE)) else {
            return;
        };
        self.blocks.epoch.add(gpa);
        let Some(host) = self.ram.page(gpa) else {
            return;
        };
        for (start, len) in page_entry.copy.differences(host) {
            self.drop_code(gpa + start, len);
        }
    }

    fn start_epoch(&mut self) {
        self.blocks.epoch = Epoch {
            number: self.blocks.epoch.number + 1,
            ..Epoch::default()
        };
        // Force translated code to reenter each page through `Cpu::block`, which validates the
        // page.
        self.tlb.revoke_fetch_pages();
    }

    /// Revalidates code for a serializing instruction, and ends the current block.
    pub(crate) fn refetch_code(&mut self) {
        if self.ram.is_code_compared() {
            self.mmu_mut().revalidate_code();
            self.tlb.epoch += 1;
            self.events |= EVENT_BREAK;
        }
    }
}
