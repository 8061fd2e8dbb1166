//! Code in memory that others write without notice, as the devices of a VMM do.
//!
//! An operating system remaps a page before it runs other code there. So there is a copy of all
//! decoded code, which is compared with memory when a page walk finds its page.

use super::cache::{LINE, lines};
use crate::cpu::Cpu;
use crate::cpu::control::CR0_PG;
use crate::cpu::events::EVENT_BREAK;
use crate::memory::pages::{PAGE, PAGE_MASK};
use crate::memory::ram::HostPage;

type Line = [u8; LINE as usize];

/// A copy of the cache lines of a page that have code. Most pages have few, and are compared at
/// each task switch.
#[derive(Default)]
pub(super) struct CodeCopy {
    /// Bitmap of the cache lines that are copied.
    lines: u64,
    /// The contents of the copied lines, in ascending order.
    bytes: Vec<Line>,
}

impl CodeCopy {
    /// The index in `bytes` of the line at `offset`.
    fn index(&self, offset: u64) -> usize {
        (self.lines & !(u64::MAX << (offset / LINE))).count_ones() as usize
    }

    /// Copies those of `lines` that are not copied yet.
    fn extend(&mut self, host: HostPage, lines: u64) {
        for offset in offsets(lines & !self.lines) {
            self.bytes.insert(self.index(offset), read(host, offset));
            self.lines |= 1 << (offset / LINE);
        }
    }

    /// Copies exactly `len` bytes at `start` again: their neighbours may have unseen changes.
    fn renew(&mut self, host: HostPage, start: u64, len: u64) {
        for offset in offsets(self.lines & lines(start, len)) {
            let (from, to) = (start.max(offset), (start + len).min(offset + LINE));
            let index = self.index(offset);
            let part = (from - offset) as usize..(to - offset) as usize;
            host.read(from, &mut self.bytes[index][part]);
        }
    }

    /// The offset of the first byte that has changed, and the length from there to the last.
    fn difference(&self, host: HostPage) -> Option<(u64, u64)> {
        let mut changed = None;
        for (offset, copy) in offsets(self.lines).zip(&self.bytes) {
            let line = read(host, offset);
            // Without a branch for each byte, and without a call.
            if line.iter().zip(copy).fold(0, |all, (a, b)| all | a ^ b) == 0 {
                continue;
            }
            for at in (0..LINE).filter(|&at| line[at as usize] != copy[at as usize]) {
                let first = changed.map_or(offset + at, |(first, _)| first);
                changed = Some((first, offset + at + 1 - first));
            }
        }
        changed
    }
}

/// The offsets in their page of `lines`, which has a bit for each.
fn offsets(mut lines: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let lowest = lines.trailing_zeros();
        lines &= lines.checked_sub(1)?;
        Some(u64::from(lowest) * LINE)
    })
}

fn read(host: HostPage, offset: u64) -> Line {
    let mut line = [0; size_of::<Line>()];
    host.read(offset, &mut line);
    line
}

/// The pages with code that may be in the TLB, as long as comparing them all is cheaper than
/// flushing it: a guest that polls a device runs on one or two.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reached {
    pages: [u64; 4],
    /// Number of code pages reached; may exceed the length of `pages`.
    count: usize,
    /// A device may have written, and there were too many pages to compare.
    is_postponed: bool,
}

impl Reached {
    fn add(&mut self, gpa: u64) {
        if self.all().is_some_and(|pages| !pages.contains(&gpa)) {
            if let Some(free) = self.pages.get_mut(self.count) {
                *free = gpa;
            }
            self.count += 1;
        }
    }

    /// The code pages reached; `None` if there are too many.
    fn all(&self) -> Option<&[u64]> {
        self.pages.get(..self.count)
    }
}

impl Cpu {
    /// Copies the code that was decoded on the page of `gpa`, if it may change without notice.
    pub(super) fn copy_code(&mut self, gpa: u64) {
        if self.ram.is_written_outside()
            && let Some(here) = self.blocks.pages.get_mut(&(gpa / PAGE))
            && let Some(host) = self.ram.page(gpa)
        {
            here.copy.extend(host, here.lines);
            self.blocks.reached.add(gpa & PAGE_MASK);
        }
    }

    /// Refreshes the copy of decoded code after a reported write of `len` bytes at `gpa`, all on
    /// one page.
    pub(super) fn copy_again(&mut self, gpa: u64, len: u64) {
        if self.ram.is_written_outside()
            && let Some(here) = self.blocks.pages.get_mut(&(gpa / PAGE))
            && let Some(host) = self.ram.page(gpa)
        {
            here.copy.renew(host, gpa % PAGE, len);
        }
    }

    /// Drops code on the page of `gpa` that has changed since it was decoded. Must follow each page
    /// walk that finds code there.
    #[inline]
    pub(crate) fn compare_code(&mut self, gpa: u64) {
        if self.ram.is_written_outside() {
            self.compare_copy(gpa & PAGE_MASK);
        }
    }

    #[inline(never)]
    fn compare_copy(&mut self, gpa: u64) {
        let Some(here) = self.blocks.pages.get(&(gpa / PAGE)) else {
            return;
        };
        self.blocks.reached.add(gpa);
        let host = self.ram.page(gpa);
        if let Some((start, len)) = host.and_then(|host| here.copy.difference(host)) {
            self.drop_code(gpa + start, len);
        }
    }

    /// Compares code with [memory that others write](crate::Ram::with_outside_writes). Call this
    /// before a run if a device may have written since the latest one.
    ///
    /// With paging and more than a few pages of code, a page is compared only once the guest maps
    /// it anew, or its kernel serializes with CPUID.
    pub fn expect_outside_writes(&mut self) {
        if !self.ram.is_written_outside() {
            return;
        }
        let reached = self.blocks.reached;
        match reached.all() {
            Some(pages) => pages.iter().for_each(|&gpa| self.compare_copy(gpa)),
            None if self.system.cr0 & CR0_PG == 0 => self.compare_all_code(),
            None => self.blocks.reached.is_postponed = true,
        }
    }

    /// Compares each page of code with [memory that others
    /// write](crate::Ram::with_outside_writes) before it runs again, at the cost of a TLB flush.
    pub fn compare_all_code(&mut self) {
        self.blocks.reached = Reached::default();
        self.flush_tlb();
    }

    /// Runs the deferred check for modified code when the guest executes CPUID. User mode is
    /// exempt, as each program executes CPUID when it starts.
    pub(crate) fn compare_postponed_code(&mut self) {
        if self.blocks.reached.is_postponed && self.cpl == 0 {
            self.compare_all_code();
            self.events |= EVENT_BREAK;
        }
    }
}
