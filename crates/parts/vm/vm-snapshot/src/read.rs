//! Reading the index and the sections of a snapshot.

use std::collections::HashSet;

use twox_hash::XxHash3_64;

use crate::error::{OpenError, ReadError, RefusedSection};
use crate::format::{HEADER, Header, SnapshotId, TRAILER, Trailer, compute_snapshot_id, stated_id};
use crate::run::{Pages, Run};
use crate::section::{SECTIONS_MAX, StoredSection};
use crate::source::ReadAt;

/// Memory limits for reading a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of the index in bytes, including the indexes of all ancestors. In memory, an
    /// index takes several times this size.
    pub index: usize,
    /// Maximum size of a section in bytes.
    pub section: usize,
}

impl Default for Limits {
    /// 64 MiB for the index, enough for 1.6 million runs of pages, and 1 GiB for a section.
    fn default() -> Self {
        Self {
            index: 64 << 20,
            section: 1 << 30,
        }
    }
}

/// A snapshot whose index has been read and verified. Sections are read on request, and pages
/// through [`Memory`](crate::Memory).
#[derive(Clone, Debug)]
pub struct Snapshot<S> {
    source: S,
    id: SnapshotId,
    header: Header,
    sections: Vec<StoredSection>,
    runs: Vec<Run>,
    /// The limits that remain after this index.
    limits: Limits,
}

impl<S: ReadAt> Snapshot<S> {
    /// Opens a snapshot with the default [`Limits`].
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the file.
    pub fn open(source: S) -> Result<Self, OpenError> {
        Self::open_with(source, Limits::default())
    }

    /// Opens a snapshot with these memory limits.
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the file.
    pub fn open_with(source: S, limits: Limits) -> Result<Self, OpenError> {
        let size = source.size()?;
        let Some(end) = size.checked_sub(TRAILER as u64) else {
            return Err(OpenError::NotASnapshot);
        };
        let mut header_bytes = [0; HEADER];
        if size < HEADER as u64 {
            return Err(OpenError::NotASnapshot);
        }
        source.read_at(0, &mut header_bytes)?;
        let header = Header::read(&header_bytes)?;
        if end < HEADER as u64 {
            return Err(OpenError::Incomplete);
        }
        let mut trailer_bytes = [0; TRAILER];
        source.read_at(end, &mut trailer_bytes)?;
        let trailer = Trailer::read(&trailer_bytes)?;
        if !(HEADER as u64..=end).contains(&trailer.index) {
            return Err(OpenError::Damaged("end"));
        }
        let length = end - trailer.index;
        let limit = limits.index;
        let fits = usize::try_from(length).ok().filter(|&fits| fits <= limit);
        let mut index = vec![0; fits.ok_or(OpenError::TooLarge { length, limit })?];
        source.read_at(trailer.index, &mut index)?;
        let id = compute_snapshot_id(&header_bytes, &index, &trailer_bytes);
        if id != stated_id(&trailer_bytes) {
            return Err(OpenError::Damaged("index"));
        }
        let (sections, runs) = read_index(&index, trailer, header.parent.is_some())?;
        let limits = Limits {
            index: limit - index.len(),
            ..limits
        };
        Ok(Self {
            source,
            id,
            header,
            sections,
            runs,
            limits,
        })
    }

    /// The id of the snapshot, which is also used to refer to it as a parent.
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// The hash of the machine's configuration, as given by the writer. Compare it before
    /// restoring.
    pub fn configuration(&self) -> [u8; 16] {
        self.header.configuration
    }

    /// The snapshot that contains the pages which are missing here.
    pub fn parent(&self) -> Option<SnapshotId> {
        self.header.parent
    }

    /// All sections, in the order in which they were written.
    pub fn sections(&self) -> &[StoredSection] {
        &self.sections
    }

    /// All runs of pages, by number.
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// The source of the data.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// Compares the snapshot's sections with those that the reader supports, given with their
    /// versions. Returns the optional sections that will be ignored.
    ///
    /// # Errors
    ///
    /// Returns the first required section that is unknown, or too new.
    pub fn accept(&self, known: &[(&str, u32)]) -> Result<Vec<&StoredSection>, RefusedSection> {
        let mut left_out = Vec::new();
        for stored in &self.sections {
            let section = &stored.section;
            let version = known.iter().find(|(name, _)| *name == section.name);
            let refused = match version {
                Some((_, version)) if *version >= section.oldest_reader => continue,
                Some(&(_, known)) => RefusedSection::TooNew {
                    name: section.name.clone(),
                    instance: section.instance,
                    needs: section.oldest_reader,
                    known,
                },
                None => RefusedSection::Unknown {
                    name: section.name.clone(),
                    instance: section.instance,
                },
            };
            if section.required {
                return Err(refused);
            }
            left_out.push(stored);
        }
        Ok(left_out)
    }

    /// Returns the section with this name and number.
    pub fn find(&self, name: &str, instance: u32) -> Option<&StoredSection> {
        let mut sections = self.sections.iter();
        sections.find(|stored| (&*stored.section.name, stored.section.instance) == (name, instance))
    }

    /// Reads a section.
    ///
    /// # Errors
    ///
    /// If it does not exist, exceeds the limit, or is damaged or not readable.
    pub fn section(&self, name: &str, instance: u32) -> Result<Vec<u8>, ReadError> {
        let Some(stored) = self.find(name, instance) else {
            let name = name.to_owned();
            return Err(ReadError::NoSection { name, instance });
        };
        let limit = self.limits.section;
        let length = usize::try_from(stored.length).ok();
        let Some(length) = length.filter(|&length| length <= limit) else {
            return Err(ReadError::TooLarge {
                name: name.to_owned(),
                length: stored.length,
                limit,
            });
        };
        let mut bytes = vec![0; length];
        self.source.read_at(stored.offset, &mut bytes)?;
        if XxHash3_64::oneshot(&bytes) != stored.checksum {
            let name = name.to_owned();
            return Err(ReadError::DamagedSection { name, instance });
        }
        Ok(bytes)
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the run that contains a page.
    pub(crate) fn run_containing_page(&self, page: u64) -> Option<&Run> {
        let after = self.runs.partition_point(|run| run.first <= page);
        let run = self.runs.get(after.checked_sub(1)?)?;
        (page < run.end()).then_some(run)
    }

    /// Returns whether all pages from number `first` to before `end` are stored here or refer to
    /// the parent.
    pub fn covers(&self, first: u64, end: u64) -> bool {
        let mut at = first;
        while at < end {
            match self.run_containing_page(at) {
                Some(run) => at = run.end(),
                None => return false,
            }
        }
        true
    }
}

type Index = (Vec<StoredSection>, Vec<Run>);

fn read_index(mut index: &[u8], trailer: Trailer, has_parent: bool) -> Result<Index, OpenError> {
    let index = &mut index;
    let mut sections = Vec::new();
    let mut names = HashSet::new();
    if trailer.sections as usize > SECTIONS_MAX {
        return Err(OpenError::Invalid("it has too many sections"));
    }
    for _ in 0..trailer.sections {
        let stored = StoredSection::decode(index, trailer.index)?;
        if !names.insert((stored.section.name.clone(), stored.section.instance)) {
            return Err(OpenError::Invalid("a section is there twice"));
        }
        sections.push(stored);
    }
    let length = usize::try_from(trailer.runs).ok();
    if length.and_then(|runs| runs.checked_mul(Run::ENTRY)) != Some(index.len()) {
        return Err(OpenError::Invalid("its length does not fit"));
    }
    let mut runs: Vec<Run> = Vec::with_capacity(index.len() / Run::ENTRY);
    while !index.is_empty() {
        let run = Run::decode(index, trailer.index)?;
        if runs.last().is_some_and(|last| last.end() > run.first) {
            return Err(OpenError::Invalid("runs are not in order"));
        }
        if run.pages == Pages::Parent && !has_parent {
            return Err(OpenError::Invalid("pages are left to no parent"));
        }
        runs.push(run);
    }
    Ok((sections, runs))
}
