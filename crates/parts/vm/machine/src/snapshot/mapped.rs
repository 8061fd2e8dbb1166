//! Snapshots whose memory is mapped from a file and paged in on demand.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};

use pc_board::Section;
use vm_memory::GuestAddress;
use vm_snapshot::{PAGE, Pages, Run};

use super::pages::pages_in_byte_range;
use super::{FileError, ForkPoint, SavedMachine, SharedMemory, SharedRegion, Snapshot};
use crate::memory::is_zero;

impl ForkPoint {
    /// Opens a file from [`save_to_map`](crate::Machine::save_to_map), and returns it with the
    /// caller's metadata. Any number of machines can fork from it without modifying the file.
    ///
    /// Memory checksums are not verified, since that would read every page. Do not modify or
    /// truncate the file while forks exist; replace it by renaming instead.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or invalid.
    pub fn open(file: File) -> Result<(Self, Section), FileError> {
        let (stored, program) = SavedMachine::open(file)?;
        let pages = stored.memory.pages.into_inner();
        let snapshot = pages.snapshot();
        let memory = stored.memory.regions.iter().map(|&(start, length)| {
            let offset =
                contiguous_offset(snapshot.runs(), start, length).ok_or(FileError::Scattered)?;
            let file = snapshot.source().try_clone();
            Ok(SharedRegion {
                start: GuestAddress(start),
                length: usize::try_from(length).map_err(|_| FileError::Memory)?,
                file: file.map_err(vm_snapshot::ReadError::from)?,
                offset,
            })
        });
        let memory = memory.collect::<Result<_, FileError>>()?;
        let point = Snapshot {
            state: stored.state,
            memory: SharedMemory(memory),
            output: stored.output,
            read: stored.read,
            ended: stored.ended,
            made_by: stored.made_by,
            origin: stored.origin,
        };
        Ok((point, program))
    }
}

/// The file offset of a guest memory range, if it is stored raw and contiguously.
fn contiguous_offset(runs: &[Run], start: u64, length: u64) -> Option<u64> {
    let pages = pages_in_byte_range(start, length);
    let from = runs.partition_point(|run| run.range().end <= pages.start);
    let mut runs = runs[from..].iter().take_while(|run| run.first < pages.end);
    let place = |run: &Run| match run.pages {
        // Compute the file offset that GPA 0 would have. The runs are contiguous if they all yield
        // the same value.
        Pages::Raw { offset, .. } => Some(offset.wrapping_sub(run.first * PAGE as u64)),
        _ => None,
    };
    let first = place(runs.next()?)?;
    let is_whole = runs.all(|run| place(run) == Some(first));
    is_whole.then(|| first.wrapping_add(start))
}

/// Writes to an initially empty file, leaving holes for zero pages.
#[derive(Debug)]
pub(crate) struct SparseWriter(pub(crate) File);

impl Write for SparseWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_hole = |page: &[u8]| page.len() == PAGE && is_zero(page);
        let mut pages = bytes.chunks(PAGE);
        let begins_with_hole = pages.next().is_some_and(is_hole);
        let alike = pages.take_while(|page| is_hole(page) == begins_with_hole);
        let length = bytes
            .len()
            .min(PAGE + alike.map(<[u8]>::len).sum::<usize>());
        if begins_with_hole {
            // A snapshot never ends with a hole, so a later write extends the file.
            let length = i64::try_from(length).map_err(io::Error::other)?;
            self.0.seek(SeekFrom::Current(length))?;
        } else {
            self.0.write_all(&bytes[..length])?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::{Machine, greeting};

    fn describe() -> crate::MachineBuilder {
        Machine::builder(greeting("one two")).memory(64 << 20)
    }

    #[test]
    fn fork_resumes_from_mapped_file() {
        let mut machine = describe().build().unwrap();
        machine.run_until("one").unwrap();
        let file = tempfile::tempfile().unwrap();
        let program = Section::new(1, &"mine");
        let file = machine.save_to_map(file, &program).unwrap();
        let metadata = file.metadata().unwrap();
        assert!(metadata.len() > 64 << 20);
        assert!(metadata.blocks() * 512 < 8 << 20, "{metadata:?}");

        // The file is also an ordinary snapshot with valid checksums.
        let (read, _) = SavedMachine::read(file.try_clone().unwrap()).unwrap();
        assert!(read == machine.save().unwrap());

        let (point, _) = ForkPoint::open(file).unwrap();
        for _ in 0..2 {
            let mut fork = describe().fork(&point).unwrap();
            assert_eq!(fork.digest().unwrap(), machine.digest().unwrap());
            fork.run_until("two").unwrap();
        }
        let mut other = describe().memory(32 << 20);
        other = other.network();
        assert!(other.fork(&point).is_err());
    }

    #[test]
    fn mapping_rejects_scattered_memory() {
        let mut machine = describe().build().unwrap();
        let file = machine
            .save_to(tempfile::tempfile().unwrap(), &Section::new(1, &()))
            .unwrap();
        let refused = ForkPoint::open(file).unwrap_err();
        assert!(matches!(refused, FileError::Scattered), "{refused}");
    }
}
