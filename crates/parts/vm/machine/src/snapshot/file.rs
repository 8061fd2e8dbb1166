//! Snapshot files in the `vm-snapshot` format. Memory is streamed in chunks.

use std::cell::RefCell;
use std::io::{self, Write};
use std::iter::successors;

use guest_boot::kernel::Ram;
use pc_board::Section;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use sha2::{Digest, Sha256};
use vm_snapshot::{Limits, Memory, PAGE, ReadAt, Snapshot as File, SnapshotId, WriteError, Writer};

use super::memory::{CopiedMemory, KeptMemory, compare_regions};
use super::pages::{
    mark_unwritten_pages_zero, pad_to_page_boundary, pages_in_byte_range, read_all, write_changes,
    write_chunk,
};
use super::{FileError, MachineStateError, MadeBy, Origin, SavedMachine, SavedState, Snapshot};
use crate::memory::{self, for_each_chunk};

/// A snapshot whose memory stays in its file, and is streamed from there on restore.
pub type StoredMachine<S> = Snapshot<FileMemory<S>>;

/// Memory in a file.
pub struct FileMemory<S> {
    pub(super) regions: Vec<(u64, u64)>,
    pub(super) pages: RefCell<Memory<S>>,
    is_target_zeroed: bool,
}

impl SavedMachine {
    /// Writes the snapshot. `program` is the caller's metadata, which [`read`](Self::read) returns.
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn write<W: Write>(&self, out: W, program: &Section) -> Result<W, WriteError> {
        Ok(self.write_since(out, program, None)?.1)
    }

    /// Like [`write`](Self::write), but also returns the snapshot's ID. Given a parent snapshot and
    /// its ID in `before`, writes only the changed pages; [`read_chain`](Self::read_chain) then
    /// needs both files.
    ///
    /// ```
    /// use machine::{Machine, greeting};
    /// use machine::snapshot::SavedMachine;
    /// use machine::devices::Section;
    ///
    /// let mut machine = Machine::builder(greeting("one two")).build()?;
    /// let program = Section::new(1, &"mine");
    /// let first = machine.save()?;
    /// let (id, whole) = first.write_since(Vec::new(), &program, None)?;
    /// machine.run_until("two")?;
    /// let (_, change) = machine.save()?.write_since(Vec::new(), &program, Some((&first, id)))?;
    ///
    /// let (second, _) = SavedMachine::read_chain(&change[..], |parent| {
    ///     assert_eq!(parent, id);
    ///     Ok(&whole[..])
    /// })?;
    /// machine.restore(&second)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn write_since<W: Write>(
        &self,
        out: W,
        program: &Section,
        before: Option<(&Self, SnapshotId)>,
    ) -> Result<(SnapshotId, W), WriteError> {
        // A snapshot with a different memory layout cannot be the parent.
        let before = before.filter(|(before, _)| before.memory.regions == self.memory.regions);
        let parent = before.map(|(_, id)| id);
        let mut writer = self.begin_file(out, program, parent)?;
        match before {
            None => {
                let mut chunks = self.memory.chunks();
                chunks.try_for_each(|(start, bytes)| write_chunk(&mut writer, start, bytes))?;
                mark_unwritten_pages_zero(&mut writer, &self.memory.regions)?;
            }
            Some((before, _)) => write_changes(&self.memory, &mut writer, &before.memory)?,
        }
        writer.finish()
    }

    /// Writes a snapshot taken [without memory](Self::without_memory), streaming memory from `ram`.
    pub(crate) fn write_with_ram<W: Write>(
        &self,
        ram: &Ram,
        out: W,
        program: &Section,
    ) -> Result<W, MachineStateError> {
        let mut writer = self.begin_file(out, program, None)?;
        for_each_chunk(ram, |start, bytes| {
            write_chunk(&mut writer, start, bytes).map_err(MachineStateError::from)
        })?;
        mark_unwritten_pages_zero(&mut writer, &self.memory.regions)?;
        Ok(writer.finish()?.1)
    }

    /// Like [`write_with_ram`](Self::write_with_ram), but stores memory contiguously for
    /// [`ForkPoint::open`](super::ForkPoint::open).
    pub(crate) fn write_mappable<W: Write>(
        &self,
        ram: &Ram,
        out: W,
        program: &Section,
    ) -> Result<W, MachineStateError> {
        let mut writer = self.begin_file(out, program, None)?;
        for_each_chunk(ram, |start, bytes| {
            let written = writer.pages_to_map(start / PAGE as u64, &pad_to_page_boundary(bytes));
            written.map_err(MachineStateError::from)
        })?;
        Ok(writer.finish()?.1)
    }

    /// Writes all sections except guest memory.
    fn begin_file<W: Write>(
        &self,
        out: W,
        program: &Section,
        parent: Option<SnapshotId>,
    ) -> Result<Writer<W>, WriteError> {
        let mut writer = Writer::new(out, self.configuration(), parent)?;
        write_section(&mut writer, PROGRAM, program)?;
        let SavedState { processors, board } = &self.state;
        write_section(&mut writer, PROCESSORS, &Section::new(1, processors))?;
        write_section(&mut writer, BOARD, &Section::new(1, board))?;
        let run = (&self.memory.regions, &self.output, self.read, self.ended);
        write_section(&mut writer, RUN, &Section::new(1, &run))?;
        // The remaining sections are optional, so that earlier releases skip them.
        if let Some(engine) = self.engine() {
            let named = vm_snapshot::Section::new(ENGINE, 1).optional();
            writer.section(named, engine.as_bytes())?;
        }
        if !self.origin.is_unknown() {
            let origin = Section::new(1, &self.origin);
            let named = vm_snapshot::Section::new(ORIGIN, 1).optional();
            writer.section(named, origin.bytes())?;
        }
        Ok(writer)
    }

    /// Opens a snapshot file and returns it with the caller's metadata. Memory is read on restore.
    ///
    /// ```
    /// use machine::{Machine, greeting};
    /// use machine::snapshot::SavedMachine;
    /// use machine::devices::Section;
    ///
    /// let build = || Machine::builder(greeting("one two")).build();
    /// let mut machine = build()?;
    /// machine.run_until("one")?;
    /// let file = machine.save_to(Vec::new(), &Section::new(1, &"mine"))?;
    ///
    /// let (stored, program) = SavedMachine::open(&file[..])?;
    /// assert_eq!(program.get::<String>(1)?, "mine");
    /// let mut machine = build()?;
    /// machine.restore(&stored)?;
    /// machine.run_until("two")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// If the file is unreadable or invalid.
    pub fn open<S: ReadAt>(file: S) -> Result<(StoredMachine<S>, Section), FileError> {
        Self::open_chain(file, |_| Err(io::ErrorKind::NotFound.into()))
    }

    /// Like [`open`](Self::open), but supports incremental snapshots: `find` opens each ancestor by
    /// ID.
    ///
    /// # Errors
    ///
    /// If a file is missing, unreadable or invalid.
    pub fn open_chain<S: ReadAt>(
        file: S,
        find: impl FnMut(SnapshotId) -> io::Result<S>,
    ) -> Result<(StoredMachine<S>, Section), FileError> {
        // Lift the limit on section size, because sections include the guest's disk writes. The
        // file's length still bounds them.
        let limits = Limits {
            section: usize::MAX,
            ..Limits::default()
        };
        let file = File::open_with(file, limits)?;
        file.accept(&[(PROGRAM, u32::MAX), (PROCESSORS, 1), (BOARD, 1), (RUN, 1)])?;
        let program = read_stored_section(&file, PROGRAM)?;
        let state = SavedState {
            processors: deserialize_section(&file, PROCESSORS)?,
            board: deserialize_section(&file, BOARD)?,
        };
        let (regions, output, read, ended): (Vec<(u64, u64)>, ByteBuf, usize, _) =
            deserialize_section(&file, RUN)?;
        let is_there = |&(start, length): &(u64, u64)| {
            let pages = pages_in_byte_range(start, length);
            file.covers(pages.start, pages.end)
        };
        if !are_sorted_and_disjoint(&regions) || !regions.iter().all(is_there) {
            return Err(FileError::Memory);
        }
        let made_by = match file.find(ENGINE, 0) {
            Some(_) => MadeBy::from_engine_name(&file.section(ENGINE, 0)?),
            None => MadeBy::default(),
        };
        let origin = match file.find(ORIGIN, 0) {
            Some(found) if found.section.version == 1 => deserialize_section(&file, ORIGIN)?,
            _ => Origin::default(),
        };
        let pages = RefCell::new(Memory::open(file, find)?);
        let machine = Snapshot {
            state,
            memory: FileMemory {
                regions,
                pages,
                is_target_zeroed: false,
            },
            output,
            read,
            ended,
            made_by,
            origin,
        };
        Ok((machine, program))
    }

    /// Like [`open`](Self::open), but reads all memory immediately.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or invalid.
    pub fn read(file: impl ReadAt) -> Result<(Self, Section), FileError> {
        let (stored, program) = Self::open(file)?;
        Ok((stored.load()?, program))
    }

    /// Like [`read`](Self::read), but supports incremental snapshots: `find` opens each ancestor by
    /// ID.
    ///
    /// # Errors
    ///
    /// If a file is missing, unreadable or invalid.
    pub fn read_chain<S: ReadAt>(
        file: S,
        find: impl FnMut(SnapshotId) -> io::Result<S>,
    ) -> Result<(Self, Section), FileError> {
        let (stored, program) = Self::open_chain(file, find)?;
        Ok((stored.load()?, program))
    }

    /// Hashes the configuration that must match on restore: memory layout, vCPU count and devices.
    fn configuration(&self) -> [u8; 16] {
        let mut sum = Sha256::new();
        for (start, length) in &self.memory.regions {
            sum.update(start.to_le_bytes());
            sum.update(length.to_le_bytes());
        }
        sum.update([u8::try_from(self.state.processors.len()).unwrap_or(0)]);
        for device in self.devices() {
            sum.update(device);
            sum.update([0]);
        }
        let sum = sum.finalize();
        *sum.first_chunk().expect("32 bytes")
    }
}

impl<S: ReadAt> StoredMachine<S> {
    /// Declares that the snapshot will be restored into newly allocated memory. The restore then
    /// takes time only for the pages that hold data, and does not clear the others.
    #[must_use]
    pub fn for_zeroed_memory(mut self) -> Self {
        self.memory.is_target_zeroed = true;
        self
    }

    /// Reads all memory, so that the file is no longer needed.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or invalid.
    pub fn load(self) -> Result<SavedMachine, FileError> {
        let FileMemory { regions, pages, .. } = self.memory;
        let chunks = read_all(&mut pages.into_inner(), &regions)?;
        Ok(Snapshot {
            state: self.state,
            memory: CopiedMemory { regions, chunks },
            output: self.output,
            read: self.read,
            ended: self.ended,
            made_by: self.made_by,
            origin: self.origin,
        })
    }
}

impl<S: ReadAt> KeptMemory for FileMemory<S> {
    fn regions(&self) -> &[(u64, u64)] {
        &self.regions
    }

    fn put(&self, ram: &Ram) -> Result<(), MachineStateError> {
        compare_regions(ram, &self.regions)?;
        let mut pages = self.pages.borrow_mut();
        if self.is_target_zeroed {
            let runs = successors(pages.next_data(0), |run| pages.next_data(run.end));
            let address = |page: u64| page.saturating_mul(PAGE as u64);
            let ranges = runs.map(|run| address(run.start)..address(run.end));
            crate::engines::prepare_memory(ram, &ranges.collect::<Vec<_>>());
        }
        let mut storage = Vec::new();
        let bytes = allocate_aligned_buffer(&mut storage);
        for &(start, length) in &self.regions {
            let all = pages_in_byte_range(start, length);
            // The last page may be partial.
            let address = |page: u64| start + ((page - all.start) * PAGE as u64).min(length);
            let mut at = all.start;
            while at < all.end {
                let data = pages.next_data(at).unwrap_or(all.end..all.end);
                let [from, to] = [data.start, data.end].map(|page| page.min(all.end));
                if !self.is_target_zeroed {
                    memory::clear(ram, address(at)..address(from))?;
                }
                if from < to {
                    let bytes = &mut bytes[..usize::try_from(to - from).unwrap_or(0) * PAGE];
                    pages.read(from, bytes).map_err(FileError::from)?;
                    let length = usize::try_from(address(to) - address(from)).unwrap_or(0);
                    memory::write(ram, address(from), &bytes[..length])?;
                }
                at = to;
            }
        }
        Ok(())
    }
}

impl<S> std::fmt::Debug for FileMemory<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileMemory")
            .field("regions", &self.regions)
            .finish_non_exhaustive()
    }
}

/// Allocates a page-aligned buffer for one run of pages. On some AMD processors, file reads take
/// four times as long if the buffer has the usual 16-byte offset of a large allocation.
pub(super) fn allocate_aligned_buffer(storage: &mut Vec<u8>) -> &mut [u8] {
    *storage = vec![0; RUN_BYTES + PAGE];
    let start = storage.as_ptr().addr().wrapping_neg() % PAGE;
    &mut storage[start..]
}

/// Whether the regions are sorted and do not overlap. With overlapping regions, a small file could
/// demand unbounded memory.
fn are_sorted_and_disjoint(regions: &[(u64, u64)]) -> bool {
    let mut free = 0;
    regions.iter().all(|&(start, length)| {
        let begins = start >= free && length > 0;
        let end = start.checked_add(length);
        free = end.unwrap_or(u64::MAX);
        begins && end.is_some()
    })
}

fn write_section<W: Write>(
    writer: &mut Writer<W>,
    name: &str,
    section: &Section,
) -> Result<(), WriteError> {
    let named = vm_snapshot::Section::new(name, section.version().into());
    writer.section(named, section.bytes())
}

fn read_stored_section<S: ReadAt>(
    file: &File<S>,
    name: &'static str,
) -> Result<Section, FileError> {
    let version = file.find(name, 0).map_or(0, |found| found.section.version);
    let bytes = file.section(name, 0)?;
    Ok(Section::stored(u16::try_from(version).unwrap_or(0), bytes))
}

fn deserialize_section<S: ReadAt, T: DeserializeOwned>(
    file: &File<S>,
    name: &'static str,
) -> Result<T, FileError> {
    let read = read_stored_section(file, name)?.get_long(1);
    read.map_err(|source| FileError::State { part: name, source })
}

/// The longest range that [`Memory::next_data`] returns.
const RUN_BYTES: usize = 2 << 20;
/// The section with the caller's metadata.
const PROGRAM: &str = "program";
const PROCESSORS: &str = "processors";
const BOARD: &str = "board";
const RUN: &str = "run";
/// The section with the timestamp and disk image hashes.
const ORIGIN: &str = "origin";
/// The section with the engine's name.
const ENGINE: &str = "engine";
