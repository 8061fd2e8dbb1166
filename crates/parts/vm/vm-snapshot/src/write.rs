//! Writing a snapshot sequentially.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::error::WriteError;
use crate::format::{HEADER, Header, PAGE, SnapshotId, Trailer};
use crate::run::{PAGES_END, Pages, RUN_PAGES, Run};
use crate::section::{SECTIONS_MAX, Section, StoredSection};

/// Writes a snapshot sequentially to a file, a pipe or a socket, without seeking.
///
/// It keeps only the index in memory: 40 bytes per run of pages. If it is dropped before
/// [`finish`](Self::finish), the file is incomplete, and readers reject it.
///
/// # The file, version 1.0
///
/// Numbers are little endian.
///
/// ```text
///  0                                                                  size-48
///  +--------+---------+-------+- - -+-------+-------+----------+------+---------+
///  | header | section | zeros | ... | pages | pages | sections | runs | trailer |
///  |  64 B  |         |       |     | at 4096 x n   |      index      |  48 B   |
///  +--------+---------+-------+- - -+-------+-------+----------+------+---------+
/// ```
///
/// | header at | bytes | contents |
/// |---|---|---|
/// | 0 | 8 | `89 56 4d 53 4e 41 50 0a` |
/// | 8 | 2 | major version: 1; readers reject others |
/// | 10 | 2 | minor version: 0; readers accept all |
/// | 12 | 4 | 0 |
/// | 16 | 8 | required features: bit 0, LZ4 |
/// | 24 | 16 | hash of the configuration |
/// | 40 | 16 | the parent's id, or 0 |
/// | 56 | 8 | XXH3 of the 56 bytes before |
///
/// | section at | bytes | contents |
/// |---|---|---|
/// | 0 | 8, 8, 8 | offset, length, XXH3 |
/// | 24 | 4, 4, 4 | instance, version, oldest reader |
/// | 36 | 1 | bit 0: required |
/// | 37 | 1 | length of the name, which follows in UTF-8 |
///
/// | run of pages at | bytes | contents |
/// |---|---|---|
/// | 0 | 8, 8 | first page (address / 4096), number of pages |
/// | 16 | 8, 8 | offset, XXH3 |
/// | 32 | 4 | 0: all zero; 1: as in the parent; 2: raw, aligned; 3: one LZ4 block |
/// | 36 | 4 | length of the LZ4 block |
///
/// Runs are sorted and do not overlap. Those with data have at most 512 pages.
///
/// | trailer at | bytes | contents |
/// |---|---|---|
/// | 0 | 8 | offset of the index |
/// | 8 | 8 | number of runs |
/// | 16 | 4, 4 | number of sections, 0 |
/// | 24 | 16 | the snapshot's id: XXH3-128 of header, index, and the 24 bytes before |
/// | 40 | 8 | `0a 50 41 4e 53 4d 56 89` |
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    /// Number of bytes written.
    at: u64,
    /// Whether an earlier write failed, so that the state of the output is unknown.
    failed: bool,
    header: Header,
    sections: Vec<StoredSection>,
    runs: BTreeMap<u64, Run>,
}

/// The content of pages that were not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// The pages read as zeros.
    Zero,
    /// The pages are unchanged from the parent snapshot.
    Parent,
}

impl<W: Write> Writer<W> {
    /// Starts a snapshot. `configuration` is a hash of the machine's configuration, such as its
    /// devices and disk images; `parent` is the snapshot that contains the unchanged pages.
    ///
    /// # Errors
    ///
    /// Returns any error from writing to the output.
    pub fn new(
        out: W,
        configuration: [u8; 16],
        parent: Option<SnapshotId>,
    ) -> Result<Self, WriteError> {
        Self::with_features(out, configuration, parent, 0)
    }

    /// Like [`new`](Self::new), but compresses pages if that makes them shorter. They cannot be
    /// mapped, and only readers with the feature `lz4` can open the file.
    ///
    /// # Errors
    ///
    /// Returns any error from writing to the output.
    #[cfg(feature = "lz4")]
    pub fn with_lz4(
        out: W,
        configuration: [u8; 16],
        parent: Option<SnapshotId>,
    ) -> Result<Self, WriteError> {
        Self::with_features(out, configuration, parent, crate::format::FEATURE_LZ4)
    }

    fn with_features(
        out: W,
        configuration: [u8; 16],
        parent: Option<SnapshotId>,
        features: u64,
    ) -> Result<Self, WriteError> {
        let header = Header {
            features,
            configuration,
            parent,
        };
        let bytes = header.to_bytes();
        let mut writer = Self {
            out,
            at: 0,
            failed: false,
            header,
            sections: Vec::new(),
            runs: BTreeMap::new(),
        };
        writer.write_bytes(&bytes)?;
        Ok(writer)
    }

    /// Writes a section.
    ///
    /// # Errors
    ///
    /// If writing fails, the name is too long, or the section already exists.
    pub fn section(&mut self, section: Section, bytes: &[u8]) -> Result<(), WriteError> {
        if section.name.is_empty() || section.name.len() > usize::from(u8::MAX) {
            return Err(WriteError::Name(section.name));
        }
        let same = |other: &StoredSection| {
            (&other.section.name, other.section.instance) == (&section.name, section.instance)
        };
        if self.sections.iter().any(same) {
            return Err(WriteError::TwoSections {
                name: section.name,
                instance: section.instance,
            });
        }
        if self.sections.len() == SECTIONS_MAX {
            return Err(WriteError::TooManySections);
        }
        let offset = self.at;
        self.write_bytes(bytes)?;
        self.sections.push(StoredSection {
            section,
            offset,
            length: bytes.len() as u64,
            checksum: XxHash3_64::oneshot(bytes),
        });
        Ok(())
    }

    /// Writes pages, starting with number `first`. Zero pages take no space. Each call begins a new
    /// run, so pass as many pages as possible at once.
    ///
    /// # Errors
    ///
    /// If writing fails, a page was already written, or the data does not consist of whole pages.
    pub fn pages(&mut self, first: u64, bytes: &[u8]) -> Result<(), WriteError> {
        let (mut rest, part) = bytes.as_chunks::<PAGE>();
        if !part.is_empty() {
            return Err(WriteError::NotWholePages(bytes.len()));
        }
        self.check_free(first, rest.len() as u64)?;
        let mut first = first;
        while let Some(page) = rest.first() {
            let zero = is_zero(page);
            let most = if zero { usize::MAX } else { RUN_LENGTH };
            let alike = rest.iter().take(most);
            let count = alike.take_while(|page| is_zero(page) == zero).count();
            let (run, after) = rest.split_at(count);
            let pages = if zero {
                Pages::Zero
            } else {
                self.put_run(run.as_flattened())?
            };
            let count = count as u64;
            self.insert(first, count, pages);
            first += count;
            rest = after;
        }
        Ok(())
    }

    /// Like [`pages`](Self::pages), but writes zero pages like any other data. Pages that are
    /// passed in order are then contiguous in the file, so a single mapping covers them all. Such a
    /// file uses little disk space if the output turns zeros into holes. Compressed pages cannot be
    /// mapped.
    ///
    /// # Errors
    ///
    /// Like [`pages`](Self::pages).
    pub fn pages_to_map(&mut self, first: u64, bytes: &[u8]) -> Result<(), WriteError> {
        let (pages, part) = bytes.as_chunks::<PAGE>();
        if !part.is_empty() {
            return Err(WriteError::NotWholePages(bytes.len()));
        }
        self.check_free(first, pages.len() as u64)?;
        let mut first = first;
        for run in pages.chunks(RUN_LENGTH) {
            let written = self.put_run(run.as_flattened())?;
            let count = run.len() as u64;
            self.insert(first, count, written);
            first += count;
        }
        Ok(())
    }

    /// Sets the content of all pages in `pages` that have not been written yet. Every page of a
    /// machine must be either written or filled, or readers treat it as nonexistent.
    ///
    /// # Errors
    ///
    /// If pages refer to a parent, but there is none.
    pub fn fill(&mut self, pages: Range<u64>, with: Fill) -> Result<(), WriteError> {
        let with = match with {
            Fill::Zero => Pages::Zero,
            Fill::Parent if self.header.parent.is_none() => return Err(WriteError::NoParent),
            Fill::Parent => Pages::Parent,
        };
        if pages.end > PAGES_END {
            return Err(WriteError::NoSuchPage(PAGES_END));
        }
        let before = self.runs.range(..pages.start).next_back();
        let mut at = before.map_or(0, |(_, run)| run.end()).max(pages.start);
        while at < pages.end {
            let next = self.runs.range(at..pages.end).next();
            let (gap_end, next_at) =
                next.map_or((pages.end, pages.end), |(&first, run)| (first, run.end()));
            if gap_end > at {
                self.insert(at, gap_end - at, with);
            }
            at = next_at;
        }
        Ok(())
    }

    /// Writes the index, and returns the output with the snapshot's id. The caller must make a file
    /// durable.
    ///
    /// # Errors
    ///
    /// Returns any error from writing to the output.
    pub fn finish(mut self) -> Result<(SnapshotId, W), WriteError> {
        let mut index = Vec::with_capacity(self.runs.len() * Run::ENTRY);
        for section in &self.sections {
            section.encode(&mut index);
        }
        for run in self.runs.values() {
            run.encode(&mut index);
        }
        let trailer = Trailer {
            index: self.at,
            runs: self.runs.len() as u64,
            sections: u32::try_from(self.sections.len()).map_err(io::Error::other)?,
        };
        let trailer = trailer.to_bytes(&self.header.to_bytes(), &index);
        self.write_bytes(&index)?;
        self.write_bytes(&trailer)?;
        self.out.flush()?;
        Ok((crate::format::stated_id(&trailer), self.out))
    }

    fn check_free(&self, first: u64, count: u64) -> Result<(), WriteError> {
        let end = first.checked_add(count).filter(|&end| end <= PAGES_END);
        let end = end.ok_or_else(|| WriteError::NoSuchPage(first.max(PAGES_END)))?;
        // Runs do not overlap, so only the last run that starts before `end` needs checking.
        match self.runs.range(..end).next_back() {
            Some((&other, run)) if run.end() > first && count > 0 => {
                Err(WriteError::TwoPages(other.max(first)))
            }
            _ => Ok(()),
        }
    }

    fn insert(&mut self, first: u64, count: u64, pages: Pages) {
        let run = Run {
            first,
            count,
            pages,
        };
        self.runs.insert(first, run);
    }

    fn put_run(&mut self, bytes: &[u8]) -> Result<Pages, WriteError> {
        #[cfg(feature = "lz4")]
        if self.header.features & crate::format::FEATURE_LZ4 != 0
            && let Some(block) = crate::lz4::compress(bytes)
        {
            let offset = self.at;
            self.write_bytes(&block)?;
            return Ok(Pages::Lz4 {
                offset,
                length: u32::try_from(block.len()).map_err(io::Error::other)?,
                checksum: XxHash3_64::oneshot(&block),
            });
        }
        let padding = self.at.next_multiple_of(PAGE as u64) - self.at;
        self.write_bytes(&ZEROS[..usize::try_from(padding).map_err(io::Error::other)?])?;
        let offset = self.at;
        self.write_bytes(bytes)?;
        let checksum = XxHash3_64::oneshot(bytes);
        Ok(Pages::Raw { offset, checksum })
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other("an earlier write failed"));
        }
        self.failed = true;
        self.out.write_all(bytes)?;
        self.failed = false;
        self.at += bytes.len() as u64;
        Ok(())
    }
}

const RUN_LENGTH: usize = 512;
const _: () = assert!(RUN_LENGTH as u64 == RUN_PAGES && HEADER < PAGE);

static ZEROS: [u8; PAGE] = [0; PAGE];

fn is_zero(page: &[u8; PAGE]) -> bool {
    page == &ZEROS
}
