//! Caches the scans of code pages by content. Builds and test suites start the same programs many
//! times, and each new stub maps their pages again.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;

use crate::code_page::{CodePage, Mask};
use crate::sensitive::Traps;

/// The cache is cleared when the number of results plus the number of masked bytes reaches this
/// limit.
const SIZE_MAX: usize = 1 << 17;

/// The reason why a page is mapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PageUse {
    /// The next instruction lies in the page. Holds its offset, or `None` if it begins in the
    /// previous page.
    Running(Option<usize>),
    /// The page is mapped ahead of use, because it is near the page of the next instruction.
    Neighbour,
}

/// The result of a scan.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    Harmless,
    /// The page needs a full decode, which is postponed until it runs. Most neighbouring pages
    /// never run.
    Postponed,
    /// The page has sensitive instructions. Holds the mask that replaces them with HLT, if masking
    /// is possible.
    Sensitive(Option<Mask>),
}

/// The scans of all stubs of one vCPU.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    results: HashMap<(u64, PageUse, Traps), Scan>,
    harmless: HashSet<(u64, Traps)>,
    size: usize,
}

impl Scans {
    pub(crate) fn scan(&mut self, code: &CodePage, page_use: PageUse, traps: Traps) -> &Scan {
        if self.size >= SIZE_MAX {
            *self = Self::default();
        }
        // The seed is random, so a hash collision does not recur in every run.
        let hash = code.hash(self.results.hasher().hash_one(0));
        // Reuse the result if the page is already known to be harmless. Postponing its scan again
        // would cost a fault and three mappings.
        if page_use == PageUse::Neighbour && self.harmless.contains(&(hash, traps)) {
            return &Scan::Harmless;
        }
        self.results
            .entry((hash, page_use, traps))
            .or_insert_with(|| {
                self.size += 1;
                match page_use {
                    PageUse::Neighbour if code.needs_decoding(traps) => Scan::Postponed,
                    PageUse::Running(start) if code.is_sensitive(start, traps) => {
                        let mask = code.mask(&[]).filter(|mask| !mask.is_empty());
                        self.size += mask.as_ref().map_or(0, Mask::len);
                        Scan::Sensitive(mask)
                    }
                    _ => {
                        self.harmless.insert((hash, traps));
                        Scan::Harmless
                    }
                }
            })
    }
}
