//! Restores a snapshot without copying its memory.

use std::fs::File;

use native_programs::LazyMemory;
use pc_board::Board;
use vm_snapshot::{PAGE, Pages, ReadError};

use super::file::allocate_aligned_buffer;
use super::memory::compare_regions;
use super::{FileError, MachineStateError, StoredMachine};
use crate::dbt::DbtEngine;
use crate::engine::MachineEngine;

impl StoredMachine<File> {
    /// Checks all of the memory against its checksums.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or damaged.
    pub fn verify(&self) -> Result<(), FileError> {
        let mut pages = self.memory.pages.borrow_mut();
        let (mut storage, mut from) = (Vec::new(), 0);
        let bytes = allocate_aligned_buffer(&mut storage);
        while let Some(run) = pages.next_data(from) {
            let count = usize::try_from(run.end - run.start).map_err(|_| FileError::Memory)?;
            pages.read(run.start, &mut bytes[..count * PAGE])?;
            from = run.end;
        }
        Ok(())
    }

    /// Like [`put`](Self::put), for an engine with newly allocated memory. If the engine uses
    /// native execution on one thread, each page is loaded from the file only when the guest
    /// accesses it.
    ///
    /// The checksums of pages loaded on demand are not checked, so [verify](Self::verify) the file
    /// first, and replace it only by renaming. The machine must have no balloon, and no device in
    /// another thread or process. It can be saved, but not restored again.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub fn put_on_demand(
        &self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        if !self.map_memory(engine)? {
            return self.put(engine, board);
        }
        engine.restore_state(board, &self.state)?;
        Ok(board.compare_contents(&self.origin.contents)?)
    }

    /// Maps the snapshot's memory on demand. Returns `false` if it must be copied instead.
    fn map_memory(&self, engine: &mut DbtEngine) -> Result<bool, MachineStateError> {
        let ram = engine.ram().clone();
        compare_regions(&ram, &self.memory.regions)?;
        let Some(programs) = engine
            .native_programs()
            .filter(|_| LazyMemory::supports(&ram))
        else {
            return Ok(false);
        };
        let (pages, mut ranges) = (self.memory.pages.borrow(), Vec::new());
        let address = |page: u64| page.saturating_mul(PAGE as u64);
        for run in pages.snapshot().runs() {
            match run.pages {
                Pages::Zero => {}
                Pages::Raw { offset, .. } => {
                    ranges.push((address(run.first)..address(run.range().end), offset));
                }
                _ => return Ok(false),
            }
        }
        let lazy = LazyMemory::new(&ram, pages.snapshot().source(), &ranges);
        programs.set_lazy_memory(lazy.map_err(|error| FileError::from(ReadError::from(error)))?);
        Ok(true)
    }
}
