//! Huge pages for file-backed guest memory. Unlike anonymous memory, files get transparent huge
//! pages only if the administrator enables them. Without them, host TLB misses slow translated
//! code.
#![expect(
    unsafe_code,
    reason = "asking for pages and giving advice about them have no safe interface"
)]

use std::any::Any;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::fs::{SeekFrom, seek};
use vm_memory::bitmap::Bitmap;
use vm_memory::{
    FileOffset, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, GuestRegionMmap,
};

/// Collapses the memory that the guest uses into huge pages, one at a time to keep pauses short.
#[derive(Debug)]
pub struct HugePages {
    /// Keeps the memory mapped.
    _memory: Box<dyn Any + Send>,
    regions: Vec<Region>,
    /// The scan position: a region index and a file offset.
    next: (usize, usize),
    /// The delay after a full scan. It doubles while the guest uses no new memory.
    pause: Duration,
    due: Instant,
}

/// A range of guest memory backed by one file.
#[derive(Debug)]
struct Region {
    /// The guest-physical address.
    start: u64,
    length: u64,
    file: FileOffset,
    /// The host address that corresponds to file offset 0, which need not be mapped.
    base: usize,
    /// The file offsets of aligned 2 MiB ranges that are not huge pages yet.
    small: BTreeSet<usize>,
    /// The file offsets covered by the most recent run of consecutive huge pages, which were
    /// created in ascending order.
    sequence: Range<usize>,
}

impl Region {
    /// Describes a region. Returns `None` if it has no file, or is misaligned for huge pages.
    fn new(region: &GuestRegionMmap<impl Bitmap>) -> Option<Self> {
        let file = region.file_offset()?.clone();
        let (start, length) = (region.as_ptr().addr(), region.len());
        let first = usize::try_from(file.start()).ok()?;
        let end = first + usize::try_from(length).ok()?;
        let base = start.checked_sub(first)?;
        let pages = (first.next_multiple_of(HUGE)..end).step_by(HUGE);
        base.is_multiple_of(HUGE).then(|| Self {
            start: region.start_addr().0,
            length,
            file,
            base,
            small: pages.take_while(|page| page + HUGE <= end).collect(),
            sequence: 0..0,
        })
    }

    /// Allocates the huge pages that overlap `offsets`.
    fn prepare(&mut self, offsets: Range<usize>) {
        let first = offsets.start - offsets.start % HUGE;
        let pages: Vec<_> = self.small.range(first..offsets.end).copied().collect();
        for page in pages {
            // `MADV_COLLAPSE` needs at least one populated page.
            let is_used = self.advise(page, 4096, libc::MADV_POPULATE_WRITE);
            if is_used.and_then(|()| self.collapse(page)).is_ok() {
                self.small.remove(&page);
            }
        }
    }

    /// Preallocates the huge pages after `page` while they are still empty, since Linux allocates
    /// in ascending order. As in readahead, their number grows with the length of the sequence.
    fn prepare_after(&mut self, page: usize) {
        if page != self.sequence.end {
            self.sequence.start = page;
        }
        let ahead = ((page - self.sequence.start) / HUGE / 8).clamp(1, AHEAD_MAX);
        self.sequence.end = page + (1 + ahead) * HUGE;
        self.prepare(page + HUGE..self.sequence.end);
    }

    fn collapse(&self, page: usize) -> Result<(), i32> {
        self.advise(page, HUGE, libc::MADV_COLLAPSE)
    }

    fn advise(&self, page: usize, length: usize, advice: i32) -> Result<(), i32> {
        let at = std::ptr::without_provenance_mut(self.base + page);
        // SAFETY: `HugePages` keeps the memory mapped, and this advice preserves its contents.
        let failed = unsafe { libc::madvise(at, length, advice) };
        let error = || std::io::Error::last_os_error().raw_os_error().unwrap_or(0);
        if failed == 0 { Ok(()) } else { Err(error()) }
    }
}

/// Allocates huge pages for the `ranges` of file-backed memory into which a guest will be loaded.
pub fn prepare_memory(memory: &GuestMemoryMmap, ranges: &[Range<u64>]) {
    let mut pages = HugePages::new(memory, Instant::now());
    ranges.iter().for_each(|range| pages.prepare(range));
}

impl HugePages {
    /// Allocates huge pages for a range of guest-physical addresses that is about to be written.
    pub fn prepare(&mut self, range: &Range<u64>) {
        for region in &mut self.regions {
            let offset = |gpa: u64| {
                let inside = gpa.clamp(region.start, region.start + region.length) - region.start;
                usize::try_from(region.file.start() + inside).unwrap_or(usize::MAX)
            };
            let offsets = offset(range.start)..offset(range.end);
            if !offsets.is_empty() {
                region.prepare(offsets);
            }
        }
    }

    /// Tracks the file-backed regions of `memory`.
    #[must_use]
    pub fn new<B>(memory: &GuestMemoryMmap<B>, now: Instant) -> Self
    where
        B: Bitmap + Send + Sync + 'static,
    {
        Self {
            _memory: Box::new(memory.clone()),
            regions: memory.iter().filter_map(Region::new).collect(),
            next: (0, 0),
            pause: PAUSE,
            due: now,
        }
    }

    /// Collapses the next used range into a huge page, unless the last attempt was too recent.
    pub fn gather(&mut self, now: Instant) {
        if now < self.due {
            return;
        }
        for _ in 0..PROBES_MAX {
            let (at, from) = self.next;
            let Some(region) = self.regions.get_mut(at) else {
                (self.next, self.due) = ((0, 0), now + self.pause);
                self.pause = LONG_PAUSE.min(2 * self.pause);
                return;
            };
            let page = region.small.range(from..).next().copied();
            // `SEEK_DATA` fails if the rest of the file is a hole.
            let used = page.and_then(|page| {
                let used = seek(region.file.file(), SeekFrom::Data(page as u64)).ok()?;
                let used = usize::try_from(used).ok()?;
                Some((page, used - used % HUGE))
            });
            match used {
                None => self.next = (at + 1, 0),
                Some((page, used)) if used > page => self.next = (at, used),
                Some((page, _)) => {
                    match region.collapse(page) {
                        Ok(()) => {
                            region.small.remove(&page);
                            self.pause = PAUSE;
                            region.prepare_after(page);
                        }
                        // The host kernel is older than Linux 6.1 or lacks huge pages, so stop
                        // trying.
                        Err(libc::EINVAL) => self.regions.clear(),
                        Err(_) => {}
                    }
                    self.next = (at, page + HUGE);
                    self.due = now + PAUSE;
                    return;
                }
            }
        }
    }
}

const HUGE: usize = 2 << 20;
/// The delay between collapses. One takes 0.1 ms for a mostly empty range, otherwise 0.3 ms.
const PAUSE: Duration = Duration::from_micros(500);
const LONG_PAUSE: Duration = Duration::from_millis(100);
/// The largest number of huge pages that are allocated before the guest uses them.
const AHEAD_MAX: usize = 8;
const PROBES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use guest_boot::kernel::allocate_shared_ram;
    use vm_memory::{Bytes, GuestAddress};

    use super::*;

    #[test]
    fn huge_page_readahead_grows_only_for_sequential_access() {
        let ram = allocate_shared_ram(4 << 20).unwrap();
        let mut pages = HugePages::new(&ram, Instant::now());
        let region = &mut pages.regions[0];
        for (length, page, ahead) in [(4, 4, 1), (24, 24, 3), (500, 500, 8), (500, 501, 1)] {
            region.sequence = 0..length * HUGE;
            region.prepare_after(page * HUGE);
            assert_eq!(region.sequence.end / HUGE, page + 1 + ahead);
        }
    }

    #[test]
    fn collapsing_used_pages_preserves_contents() {
        let ram = allocate_shared_ram(16 << 20).unwrap();
        let mut now = Instant::now();
        let mut pages = HugePages::new(&ram, now);
        let small = |pages: &HugePages| pages.regions.first().map_or(0, |all| all.small.len());
        let all = small(&pages);
        assert!(all >= 7, "memory is where huge pages can be");
        // The alignment depends on the host. Fill exactly three host huge pages.
        let region = &pages.regions[0];
        let first = *region.small.first().unwrap() as u64 - region.file.start();
        let first = GuestAddress(first);
        let used: Vec<u8> = (0..=250).cycle().take(3 * HUGE).collect();
        ram.write_slice(&used, first).unwrap();
        for _ in 0..2 * all {
            now += LONG_PAUSE;
            pages.gather(now);
        }
        if small(&pages) == 0 || small(&pages) == all {
            test_support::skip("huge-pages", "the kernel collapsed no pages");
        } else {
            assert_eq!(all - small(&pages), 4, "they and the next, and no others");
        }
        let mut found = vec![0; used.len()];
        ram.read_slice(&mut found, first).unwrap();
        assert!(found == used);
    }
}
