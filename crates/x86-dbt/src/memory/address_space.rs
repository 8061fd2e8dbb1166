//! An emulator's physical address space: its mapped regions and what backs them.
//!
//! Ranges are given in page numbers, so that a region at the very top of the address space does not
//! overflow.

mod free_ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::pages::PAGE;
use super::ram::HostPage;
use super::target::Kind;
use free_ranges::FreeRanges;

bitflags::bitflags! {
    /// The accesses that guest code may make to a page. As on real hardware, a writable page is
    /// also readable. Use [`empty`](Self::empty) for a guard page.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct Protection: u8 {
        /// `PROT_READ`.
        const READ = 1;
        /// `PROT_WRITE`.
        const WRITE = 2;
        /// `PROT_EXEC`.
        const EXECUTE = 4;
    }
}

impl Protection {
    pub(crate) fn permits(self, kind: Kind) -> bool {
        self.intersects(match kind {
            Kind::Read => Self::READ | Self::WRITE,
            Kind::Write => Self::WRITE,
            Kind::Fetch => Self::EXECUTE,
        })
    }
}

/// Adjacent mapped pages with the same protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Region {
    /// The first address.
    pub address: u64,
    /// The size in bytes.
    pub size: u64,
    /// The accesses that guest code may make to the region.
    pub protection: Protection,
}

/// What a page consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backing {
    Ram {
        frame: u64,
    },
    /// The user's memory. The frame of RAM is not used, and only gives the page a number.
    Host {
        frame: u64,
        host: HostPage,
    },
    Mmio,
}

impl Backing {
    /// Returns the backing of a later page in the same extent.
    fn after(self, pages: u64) -> Self {
        match self {
            Self::Ram { frame } => Self::Ram {
                frame: frame + pages,
            },
            Self::Host { frame, host } => Self::Host {
                frame: frame + pages,
                host: host.after(pages),
            },
            Self::Mmio => Self::Mmio,
        }
    }
}

/// Pages with consecutive backing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) pages: u64,
    pub(crate) backing: Backing,
    protection: Protection,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AddressSpace {
    /// The mapped extents, keyed by their first page.
    extents: BTreeMap<u64, Extent>,
    /// The keys of the extents of host memory.
    host_extents: BTreeSet<u64>,
    /// The unused frames of RAM, which contain only zeros.
    frames: FreeRanges,
    /// The unmapped pages below `gaps_end`.
    gaps: FreeRanges,
    gaps_end: u64,
}

impl AddressSpace {
    /// Creates an empty space, in which [`find_gap`](Self::find_gap) searches below `gaps_end`.
    pub(crate) fn new(frames: Range<u64>, gaps_end: u64) -> Self {
        Self {
            frames: FreeRanges::new(frames),
            gaps: FreeRanges::new(0..gaps_end),
            gaps_end,
            ..Self::default()
        }
    }

    pub(crate) fn free_frames(&self) -> u64 {
        self.frames.pages()
    }

    /// Yields each extent of host memory with its first page.
    pub(crate) fn host_extents(&self) -> impl Iterator<Item = (u64, Extent)> {
        (self.host_extents.iter()).map(|first| (*first, self.extents[first]))
    }

    /// Returns the extent that contains `page`, with its first page.
    pub(crate) fn extent(&self, page: u64) -> Option<(u64, Extent)> {
        let (&first, &extent) = self.extents.range(..=page).next_back()?;
        (page < first + extent.pages).then_some((first, extent))
    }

    pub(crate) fn page(&self, page: u64) -> Option<(Backing, Protection)> {
        let (first, extent) = self.extent(page)?;
        Some((extent.backing.after(page - first), extent.protection))
    }

    pub(crate) fn first_mapped(&self, pages: Range<u64>) -> Option<u64> {
        match self.extent(pages.start) {
            Some(_) => Some(pages.start),
            None => self.extents.range(pages).next().map(|(&first, _)| first),
        }
    }

    /// Returns the first page that is unmapped, or whose backing `accepts` rejects.
    pub(crate) fn first_missing(
        &self,
        mut pages: Range<u64>,
        accepts: impl Fn(Backing) -> bool,
    ) -> Option<u64> {
        while !pages.is_empty() {
            match self.extent(pages.start) {
                Some((first, it)) if accepts(it.backing) => pages.start = first + it.pages,
                _ => return Some(pages.start),
            }
        }
        None
    }

    /// Finds the highest run of `count` unmapped pages, and returns its first page.
    pub(crate) fn find_gap(&self, count: u64) -> Option<u64> {
        self.gaps.highest_fit(count)
    }

    /// Maps `pages` to RAM, or to the memory that starts at `host`. The caller must check that they
    /// are unmapped and that enough frames are free.
    pub(crate) fn map(
        &mut self,
        pages: Range<u64>,
        protection: Protection,
        host: Option<HostPage>,
    ) {
        let mut first = pages.start;
        while first < pages.end {
            // Take the lowest free frames first. A fragmented free list yields several extents.
            let free = self.frames.lowest().expect("the caller has checked");
            let (frame, count) = (free.start, (free.end - free.start).min(pages.end - first));
            self.frames.remove(frame..frame + count);
            let backing = match host.map(|host| host.after(first - pages.start)) {
                Some(host) => Backing::Host { frame, host },
                None => Backing::Ram { frame },
            };
            self.insert(first..first + count, backing, protection);
            first += count;
        }
        self.gaps.remove(self.below_gaps_end(pages));
    }

    /// Maps unmapped `pages` as MMIO.
    pub(crate) fn map_mmio(&mut self, pages: Range<u64>, protection: Protection) {
        self.insert(pages.clone(), Backing::Mmio, protection);
        self.gaps.remove(self.below_gaps_end(pages));
    }

    fn insert(&mut self, pages: Range<u64>, backing: Backing, protection: Protection) {
        let extent = Extent {
            pages: pages.end - pages.start,
            backing,
            protection,
        };
        self.extents.insert(pages.start, extent);
        if matches!(backing, Backing::Host { .. }) {
            self.host_extents.insert(pages.start);
        }
    }

    fn below_gaps_end(&self, pages: Range<u64>) -> Range<u64> {
        pages.start.min(self.gaps_end)..pages.end.min(self.gaps_end)
    }

    pub(crate) fn protect(&mut self, pages: Range<u64>, protection: Protection) {
        self.split_around(&pages);
        for (_, extent) in self.extents.range_mut(pages) {
            extent.protection = protection;
        }
    }

    /// Unmaps `pages`, and returns what was mapped there. The caller must zero the freed RAM.
    pub(crate) fn unmap(&mut self, pages: Range<u64>) -> Vec<Extent> {
        self.split_around(&pages);
        let mut removed = Vec::new();
        while let Some((&first, &extent)) = self.extents.range(pages.clone()).next() {
            self.extents.remove(&first);
            self.host_extents.remove(&first);
            self.gaps
                .insert(self.below_gaps_end(first..first + extent.pages));
            if let Backing::Ram { frame } | Backing::Host { frame, .. } = extent.backing {
                self.frames.insert(frame..frame + extent.pages);
            }
            removed.push(extent);
        }
        removed
    }

    /// Splits any extent that straddles the start or the end of `pages`.
    fn split_around(&mut self, pages: &Range<u64>) {
        for page in [pages.start, pages.end] {
            if let Some((first, extent)) = self.extent(page).filter(|(first, _)| *first < page) {
                let rest = extent.backing.after(page - first);
                self.insert(first..page, extent.backing, extent.protection);
                self.insert(page..first + extent.pages, rest, extent.protection);
            }
        }
    }

    pub(crate) fn regions(&self) -> Vec<Region> {
        let mut regions: Vec<Region> = Vec::new();
        for (
            first,
            &Extent {
                pages, protection, ..
            },
        ) in &self.extents
        {
            let (address, size) = (first * PAGE, pages * PAGE);
            match regions.last_mut() {
                Some(last)
                    if (last.address + last.size, last.protection) == (address, protection) =>
                {
                    last.size += size;
                }
                _ => regions.push(Region {
                    address,
                    size,
                    protection,
                }),
            }
        }
        regions
    }
}
