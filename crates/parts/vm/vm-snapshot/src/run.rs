//! Runs of pages, which record where each page's contents are stored.

use std::ops::Range;

use crate::error::OpenError;
use crate::format::{HEADER, PAGE};
use crate::section::take_array;

/// Maximum number of stored pages in one run: 2 MiB. A run is read and verified as a whole.
pub const RUN_PAGES: u64 = 512;

/// The first page number beyond the 64-bit address space.
pub(crate) const PAGES_END: u64 = 1 << 52;

/// Pages that are consecutive both in the machine and in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The number of the first page: its address divided by [`PAGE`].
    pub first: u64,
    /// Number of pages.
    pub count: u64,
    /// Where the pages' contents are stored.
    pub pages: Pages,
}

/// The content of the pages in a [`Run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pages {
    /// All zeros.
    Zero,
    /// The pages are unchanged from the parent snapshot.
    Parent,
    /// The uncompressed bytes are in the file.
    Raw {
        /// File offset of the pages: a multiple of [`PAGE`], so that they can be mapped.
        offset: u64,
        /// The XXH3 checksum of the pages.
        checksum: u64,
    },
    /// The bytes are in the file as one LZ4 block.
    Lz4 {
        /// Offset of the block.
        offset: u64,
        /// The length of the block.
        length: u32,
        /// XXH3 checksum of the block.
        checksum: u64,
    },
}

const ZERO: u32 = 0;
const PARENT: u32 = 1;
const RAW: u32 = 2;
const LZ4: u32 = 3;

impl Run {
    pub(crate) const ENTRY: usize = 40;

    /// The numbers of the run's pages.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.first..self.end()
    }

    pub(crate) fn end(&self) -> u64 {
        self.first + self.count
    }

    /// Returns the size of the run's pages in bytes, saturating at `usize::MAX`.
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.count).map_or(usize::MAX, |count| count.saturating_mul(PAGE))
    }

    pub(crate) fn encode(&self, index: &mut Vec<u8>) {
        let (kind, offset, length, checksum) = match self.pages {
            Pages::Zero => (ZERO, 0, 0, 0),
            Pages::Parent => (PARENT, 0, 0, 0),
            Pages::Raw { offset, checksum } => (RAW, offset, 0, checksum),
            Pages::Lz4 {
                offset,
                length,
                checksum,
            } => (LZ4, offset, length, checksum),
        };
        for value in [self.first, self.count, offset, checksum] {
            index.extend(value.to_le_bytes());
        }
        for value in [kind, length] {
            index.extend(value.to_le_bytes());
        }
    }

    /// Decodes a run from the front of `index`. Its data must be between the header and `end`.
    pub(crate) fn decode(index: &mut &[u8], end: u64) -> Result<Self, OpenError> {
        const TRUNCATED: OpenError = OpenError::Invalid("a run's entry is truncated");
        let [first, count, offset, checksum] =
            take_array(index).ok_or(TRUNCATED)?.map(u64::from_le_bytes);
        let [kind, length] = take_array(index).ok_or(TRUNCATED)?.map(u32::from_le_bytes);
        let after = first.checked_add(count);
        if count == 0 || after.is_none_or(|after| after > PAGES_END) {
            return Err(OpenError::Invalid("a run has pages that no machine has"));
        }
        let (pages, stored) = match kind {
            ZERO => (Pages::Zero, 0),
            PARENT => (Pages::Parent, 0),
            RAW => (Pages::Raw { offset, checksum }, count * PAGE as u64),
            LZ4 => {
                let pages = Pages::Lz4 {
                    offset,
                    length,
                    checksum,
                };
                (pages, length.into())
            }
            _ => return Err(OpenError::Invalid("a run is of an unknown kind")),
        };
        if matches!(kind, RAW | LZ4) {
            let after = offset.checked_add(stored);
            if offset < HEADER as u64 || after.is_none_or(|after| after > end) {
                return Err(OpenError::Invalid("a run lies outside the file"));
            }
            // Reject oversized runs, to bound the reader's memory use.
            if count > RUN_PAGES || stored > RUN_PAGES * PAGE as u64 {
                return Err(OpenError::Invalid("a run is too long"));
            }
        }
        if kind == RAW && offset % PAGE as u64 != 0 {
            return Err(OpenError::Invalid("a run is not aligned"));
        }
        Ok(Self {
            first,
            count,
            pages,
        })
    }
}
