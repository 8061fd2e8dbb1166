//! The memory of a snapshot, including pages stored in its ancestors.

use std::io;
use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::error::{ParentError, ReadError};
use crate::format::{PAGE, SnapshotId};
use crate::read::Snapshot;
use crate::run::{Pages, Run};
use crate::source::ReadAt;

/// Maximum number of ancestors of a snapshot. Write a full snapshot before reaching it, since a
/// page lookup searches each ancestor.
pub const PARENTS_MAX: usize = 64;

/// Reads a snapshot's pages from its own file or an ancestor's. It caches one run of up to 2 MiB,
/// and verifies each run before returning any of it.
#[derive(Debug)]
pub struct Memory<S> {
    /// The snapshot and its ancestors, newest first.
    snapshots: Vec<Snapshot<S>>,
    /// The most recently read run, as the index of its snapshot and its first page. `bytes` holds
    /// its contents.
    held: Option<(usize, u64)>,
    bytes: Vec<u8>,
}

/// The location of a page.
#[derive(Clone, Copy)]
struct PageLocation {
    /// The index in `snapshots` of the snapshot that holds the page's run.
    level: usize,
    run: Run,
    /// The end of the range of pages that share this location. Pages from here on may be stored
    /// elsewhere.
    end: u64,
}

impl<S: ReadAt> Memory<S> {
    /// Opens the memory of `snapshot`. `find` opens the file of an ancestor; it is not called if
    /// there is none.
    ///
    /// # Errors
    ///
    /// Returns the ancestor that is missing, wrong or incomplete.
    pub fn open(
        snapshot: Snapshot<S>,
        mut find: impl FnMut(SnapshotId) -> io::Result<S>,
    ) -> Result<Self, ParentError> {
        let mut snapshots = vec![snapshot];
        while let Some(newest) = snapshots.last()
            && let Some(id) = newest.parent()
        {
            if snapshots.len() > PARENTS_MAX {
                return Err(ParentError::TooMany(PARENTS_MAX));
            }
            let source = find(id).map_err(|source| ParentError::Missing { id, source })?;
            let parent = Snapshot::open_with(source, newest.limits());
            let parent = parent.map_err(|source| ParentError::Open { id, source })?;
            check_parent(newest, id, &parent)?;
            snapshots.push(parent);
        }
        Ok(Self {
            snapshots,
            held: None,
            bytes: Vec::new(),
        })
    }

    /// The snapshot with this memory.
    pub fn snapshot(&self) -> &Snapshot<S> {
        &self.snapshots[0]
    }

    /// Returns the next range of pages, at or after page `from`, that may contain data. The range
    /// spans at most 2 MiB, and should be read in one call. Returns `None` if there are no more.
    pub fn next_data(&self, from: u64) -> Option<Range<u64>> {
        let runs = self.snapshot().runs();
        let mut at = from;
        loop {
            let next = runs.get(runs.partition_point(|run| run.end() <= at))?;
            at = at.max(next.first);
            let place = self.locate(at)?;
            if place.run.pages != Pages::Zero {
                return Some(at..place.end);
            }
            at = place.end;
        }
    }

    /// Fills `buffer` with pages, starting with number `first`.
    ///
    /// # Errors
    ///
    /// If the machine does not have the pages, or their run is damaged or not readable.
    pub fn read(&mut self, first: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        if !buffer.len().is_multiple_of(PAGE) {
            return Err(ReadError::NotWholePages(buffer.len()));
        }
        let (mut at, mut rest) = (first, buffer);
        while !rest.is_empty() {
            let place = self.locate(at).ok_or(ReadError::NoPage(at))?;
            let wanted = usize::try_from(place.end - at).unwrap_or(usize::MAX);
            let length = wanted.saturating_mul(PAGE).min(rest.len());
            let (part, after) = rest.split_at_mut(length);
            self.read_part(place, at, part)?;
            at += (length / PAGE) as u64;
            rest = after;
        }
        Ok(())
    }

    /// Fills `part` with pages from a single run.
    fn read_part(
        &mut self,
        place: PageLocation,
        at: u64,
        part: &mut [u8],
    ) -> Result<(), ReadError> {
        let PageLocation { level, run, .. } = place;
        if run.pages == Pages::Zero {
            part.fill(0);
            return Ok(());
        }
        let source = self.snapshots[level].source();
        if part.len() == run.bytes() {
            return load(source, &run, part);
        }
        if self.held != Some((level, run.first)) {
            self.held = None;
            self.bytes.resize(run.bytes(), 0);
            load(source, &run, &mut self.bytes)?;
            self.held = Some((level, run.first));
        }
        // The conversion cannot fail, because both page numbers are within one run.
        let skipped = usize::try_from(at - run.first).unwrap_or(usize::MAX) * PAGE;
        part.copy_from_slice(&self.bytes[skipped..][..part.len()]);
        Ok(())
    }

    fn locate(&self, page: u64) -> Option<PageLocation> {
        let mut end = u64::MAX;
        for (level, snapshot) in self.snapshots.iter().enumerate() {
            let run = *snapshot.run_containing_page(page)?;
            end = end.min(run.end());
            if run.pages != Pages::Parent {
                return Some(PageLocation { level, run, end });
            }
        }
        None
    }
}

fn check_parent<S: ReadAt>(
    child: &Snapshot<S>,
    expected: SnapshotId,
    parent: &Snapshot<S>,
) -> Result<(), ParentError> {
    let found = parent.id();
    if found != expected {
        return Err(ParentError::Wrong { expected, found });
    }
    let left = child.runs().iter().filter(|run| run.pages == Pages::Parent);
    for run in left {
        let Range { start: first, end } = run.range();
        if !parent.covers(first, end) {
            return Err(ParentError::NoPages {
                parent: found,
                first,
                end,
            });
        }
    }
    Ok(())
}

/// Reads the bytes of a whole run, and verifies them.
fn load<S: ReadAt>(source: &S, run: &Run, bytes: &mut [u8]) -> Result<(), ReadError> {
    let whole = match run.pages {
        Pages::Zero | Pages::Parent => false,
        Pages::Raw { offset, checksum } => {
            source.read_at(offset, bytes)?;
            XxHash3_64::oneshot(bytes) == checksum
        }
        #[cfg(feature = "lz4")]
        Pages::Lz4 {
            offset,
            length,
            checksum,
        } => {
            let mut block = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            source.read_at(offset, &mut block)?;
            XxHash3_64::oneshot(&block) == checksum && crate::lz4::decompress(&block, bytes)
        }
        // Unreachable in practice: without the `lz4` feature, files with compressed runs are
        // rejected when they are opened.
        #[cfg(not(feature = "lz4"))]
        Pages::Lz4 { .. } => false,
    };
    let Run { first, count, .. } = *run;
    whole
        .then_some(())
        .ok_or(ReadError::DamagedPages { first, count })
}
