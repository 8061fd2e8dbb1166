//! Releases ballooned pages to the host. They read as zero afterwards.
#![expect(
    unsafe_code,
    reason = "madvise and fixed mappings have no safe interface"
)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::memory::Ram;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};
use vm_memory::{
    FileOffset, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion, GuestRegionMmap,
};

use super::{PAGE, clear, is_zero};

/// Releases one VM's pages to the host, through
/// [`BusMemory::give_back`](crate::BusMemory::give_back).
#[derive(Debug, Default)]
pub struct PageReclaimer {
    /// Ranges of a forked VM that were replaced by anonymous mappings; sorted and coalesced.
    own: Vec<Range<u64>>,
}

impl PageReclaimer {
    /// Zeroes whole pages by releasing them or, if that fails, by writing zeros.
    pub(crate) fn add(
        &mut self,
        ram: &Ram,
        start: u64,
        length: u64,
    ) -> Result<(), GuestMemoryError> {
        for region in ram.iter() {
            let first = region.start_addr().0;
            let pages = start.max(first)..(start + length).min(first + region.len());
            if !pages.is_empty() && self.discard(region, pages.clone()).is_err() {
                clear(ram, pages)?;
            }
        }
        Ok(())
    }

    /// Releases pages of one region. After an error, some may already be released and zero.
    fn discard(&mut self, region: &GuestRegionMmap, pages: Range<u64>) -> io::Result<()> {
        let is_shared = region.flags() & libc::MAP_SHARED != 0;
        match region.file_offset() {
            _ if is_shared => advise(region, &pages, Advice::LinuxRemove),
            None => advise(region, &pages, Advice::LinuxDontNeed),
            Some(file) => self.discard_private(region, file, pages),
        }
    }

    /// Releases pages of a private file mapping (a forked VM). `MADV_DONTNEED` exposes the file's
    /// contents again, which is correct only where they are zero. Other ranges get an anonymous
    /// mapping if they justify one.
    fn discard_private(
        &mut self,
        region: &GuestRegionMmap,
        origin: &FileOffset,
        pages: Range<u64>,
    ) -> io::Result<()> {
        let first = region.start_addr().0;
        let mut at = pages.start;
        while at < pages.end {
            let (is_own, end) = self.next_mapping_run(at, pages.end);
            let (is_zero, end) = match is_own {
                true => (true, end),
                false => {
                    let moved = origin.start();
                    let range = at - first + moved..end - first + moved;
                    let (is_zero, end) = zero_run(origin.file(), range)?;
                    (is_zero, first + end - moved)
                }
            };
            if is_zero {
                advise(region, &(at..end), Advice::LinuxDontNeed)?;
            } else {
                self.record_anonymous(at..end)?;
                replace_with_anonymous(region, &(at..end))?;
            }
            at = end;
        }
        Ok(())
    }

    /// Whether `at` is anonymously mapped, and where that changes, capped at `end`.
    fn next_mapping_run(&self, at: u64, end: u64) -> (bool, u64) {
        let next = self.own.iter().find(|own| own.end > at);
        match next {
            Some(own) if own.start <= at => (true, own.end.min(end)),
            Some(own) => (false, own.start.min(end)),
            None => (false, end),
        }
    }

    /// Records a new anonymous range. If it does not touch an existing one, this fails when the
    /// range is too small or the limit on mappings has been reached.
    fn record_anonymous(&mut self, range: Range<u64>) -> io::Result<()> {
        let at = self.own.partition_point(|own| own.end < range.start);
        let joins = |own: &&Range<u64>| own.start <= range.end;
        let joined = self.own[at..].iter().take_while(joins).count();
        let is_worth_it =
            range.end - range.start >= MIN_MAPPING_BYTES && self.own.len() < MAX_MAPPINGS;
        if joined == 0 && !is_worth_it {
            return Err(ErrorKind::OutOfMemory.into());
        }
        let joined = at..at + joined;
        let start = self.own[joined.clone()]
            .first()
            .map_or(range.start, |own| own.start);
        let end = self.own[joined.clone()]
            .last()
            .map_or(range.end, |own| own.end);
        let whole = start.min(range.start)..end.max(range.end);
        self.own.splice(joined, [whole]);
        Ok(())
    }
}

/// Finds the run of zero or nonzero pages at the start of a file range. Returns whether the run is
/// zero, and the offset at which it ends.
fn zero_run(file: &File, pages: Range<u64>) -> io::Result<(bool, u64)> {
    let mut first = None;
    for at in pages.clone().step_by(PAGE) {
        let mut page = [0; PAGE];
        file.read_exact_at(&mut page, at)?;
        let is_zero = is_zero(&page);
        if *first.get_or_insert(is_zero) != is_zero {
            return Ok((!is_zero, at));
        }
    }
    Ok((first.unwrap_or(true), pages.end))
}

fn advise(region: &GuestRegionMmap, pages: &Range<u64>, advice: Advice) -> io::Result<()> {
    let (at, length) = host_range(region, pages);
    // SAFETY: `host_range` checked that these are whole pages of the region's mapping. Guest memory
    // is never behind a Rust reference.
    unsafe { madvise(at.cast(), length, advice) }?;
    Ok(())
}

/// Replaces `pages` with a zeroed anonymous mapping.
fn replace_with_anonymous(region: &GuestRegionMmap, pages: &Range<u64>) -> io::Result<()> {
    let (at, length) = host_range(region, pages);
    let flags = MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE;
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: as in `advise`. Dropping the region unmaps its entire address range, including this
    // mapping.
    unsafe { mmap_anonymous(at.cast(), length, access, flags) }?;
    Ok(())
}

/// The host address and length of `pages`.
fn host_range(region: &GuestRegionMmap, pages: &Range<u64>) -> (*mut u8, usize) {
    let first = region.start_addr().0;
    assert!(first <= pages.start && pages.end <= first + region.len());
    assert!(
        [pages.start, pages.end]
            .iter()
            .all(|at| at.is_multiple_of(PAGE as u64))
    );
    let [offset, length] = [pages.start - first, pages.end - pages.start]
        .map(|bytes| usize::try_from(bytes).expect("the region is mapped"));
    (region.as_ptr().wrapping_add(offset), length)
}

/// The smallest range that justifies a separate mapping.
const MIN_MAPPING_BYTES: u64 = 64 << 10;
/// Maximum number of extra mappings per VM. All VMs in a process share Linux's default limit of
/// 65,530.
const MAX_MAPPINGS: usize = 64;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use guest_boot::kernel::{allocate_ram, allocate_shared_ram};
    use vm_memory::mmap::MmapRegionBuilder;
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::memory::ResidentMemory;

    const SIZE: u64 = 4 << 20;

    fn write(ram: &Ram, at: u64, bytes: &[u8]) {
        ram.write_slice(bytes, GuestAddress(at)).unwrap();
    }

    /// A copy-on-write mapping of `file`.
    fn fork(file: &File, size: u64) -> Ram {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let region = MmapRegionBuilder::new(usize::try_from(size).unwrap())
            .with_file_offset(FileOffset::new(file.try_clone().unwrap(), 0))
            .with_mmap_prot(access)
            .with_mmap_flags(libc::MAP_PRIVATE | libc::MAP_NORESERVE)
            .build();
        let region = GuestRegionMmap::new(region.unwrap(), GuestAddress(0)).unwrap();
        Ram::from_regions(vec![region]).unwrap()
    }

    fn byte(ram: &Ram, at: u64) -> u8 {
        ram.read_obj(GuestAddress(at)).unwrap()
    }

    /// Fills all pages, releases some, and checks the contents and resident size.
    fn assert_pages_are_released(ram: &Ram, mut reclaimer: PageReclaimer) {
        for at in (0..SIZE).step_by(PAGE) {
            write(ram, at, &[1; PAGE]);
        }
        let before = ResidentMemory::of(ram).unwrap().own;
        reclaimer.add(ram, 0x1000, 0x1000).unwrap();
        reclaimer.add(ram, 0x20_0000, 0x10_0000).unwrap();
        // Measure first: reading a released page may allocate it again.
        assert!(ResidentMemory::of(ram).unwrap().own <= before - 0x10_0000);
        for at in (0..SIZE).step_by(PAGE) {
            let is_gone = at == 0x1000 || (0x20_0000..0x30_0000).contains(&at);
            assert_eq!(byte(ram, at), u8::from(!is_gone), "{at:#x}");
        }
        write(ram, 0x20_0000, &[3]);
        assert_eq!((byte(ram, 0x20_0000), byte(ram, 0x20_0001)), (3, 0));
    }

    #[test]
    fn released_pages_are_zero_and_not_resident() {
        assert_pages_are_released(&allocate_ram(SIZE).unwrap(), PageReclaimer::default());
        assert_pages_are_released(
            &allocate_shared_ram(SIZE).unwrap(),
            PageReclaimer::default(),
        );
    }

    #[test]
    fn forked_vm_releases_file_backed_pages() {
        let mut file = tempfile::tempfile().unwrap();
        let mut contents = vec![0; 8 << 20];
        contents[0x40_0000..0x50_0000].fill(1);
        file.write_all(&contents).unwrap();
        let forks = [(); 2].map(|()| fork(&file, 8 << 20));
        let [ram, other] = [&forks[0], &forks[1]];
        let mut reclaimer = PageReclaimer::default();
        // Cover zero and nonzero file pages, with a large and a small range.
        reclaimer.add(ram, 0x3f_0000, 0x4_0000).unwrap();
        reclaimer.add(ram, 0x48_0000, 0x1000).unwrap();
        assert_eq!(
            (reclaimer.own.len(), &reclaimer.own[0]),
            (1, &(0x40_0000..0x43_0000))
        );
        write(ram, 0x41_0000, &[2]);
        reclaimer.add(ram, 0x41_0000, 0x1000).unwrap();
        for at in (0x3f_0000..0x51_0000).step_by(PAGE) {
            let was = u8::from((0x40_0000..0x50_0000).contains(&at));
            let is_given = at < 0x43_0000 || at == 0x48_0000;
            assert_eq!(byte(ram, at), if is_given { 0 } else { was }, "{at:#x}");
            assert_eq!(byte(other, at), was, "{at:#x}");
        }
    }

    #[test]
    fn adjacent_anonymous_memory_ranges_are_merged() {
        let mut reclaimer = PageReclaimer::default();
        let mapped = MIN_MAPPING_BYTES;
        reclaimer.record_anonymous(4 * mapped..5 * mapped).unwrap();
        reclaimer.record_anonymous(0..mapped).unwrap();
        reclaimer.record_anonymous(8 * mapped..9 * mapped).unwrap();
        assert!(
            reclaimer
                .record_anonymous(2 * mapped..2 * mapped + 4096)
                .is_err(),
            "too small"
        );
        reclaimer.record_anonymous(mapped..mapped + 4096).unwrap();
        reclaimer.record_anonymous(5 * mapped..8 * mapped).unwrap();
        assert_eq!(reclaimer.own, [0..mapped + 4096, 4 * mapped..9 * mapped]);
        assert_eq!(reclaimer.next_mapping_run(0, mapped), (true, mapped));
        assert_eq!(
            reclaimer.next_mapping_run(2 * mapped, 9 * mapped),
            (false, 4 * mapped)
        );
        assert_eq!(
            reclaimer.next_mapping_run(4 * mapped, 10 * mapped),
            (true, 9 * mapped)
        );
        assert_eq!(
            reclaimer.next_mapping_run(9 * mapped, 10 * mapped),
            (false, 10 * mapped)
        );
    }
}
