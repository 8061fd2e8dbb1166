//! Snapshots of registers, mappings and memory.

use std::fmt;
use std::rc::Rc;

use super::memory_history::{MemoryHistory, Version, restore_page};
use super::processor::Processor;
use super::run::Progress;
use super::{Emulator, Error, Guest};
use crate::memory::address_space::{AddressSpace, Backing};
use crate::memory::pages::PAGE;

/// A saved state of a [`Guest`], which can be passed to [`Emulator::restore`].
///
/// Snapshots hold copies of only those pages that the guest has changed, and share them.
pub struct Snapshot {
    history: Rc<MemoryHistory>,
    memory: Version,
    /// The address and the contents of each mapping of host memory.
    host_memory: Vec<(u64, Vec<u8>)>,
    space: Rc<AddressSpace>,
    progress: Progress,
    processor: Processor,
    /// A hook has taken the snapshot in an instruction that cannot be restarted.
    is_partly_done: bool,
}

impl Emulator<'_> {
    /// Saves the registers, the mappings and the memory, but not the hooks. Pages are copied when
    /// they are first written. [Host memory](Guest::map_host_memory) is copied at once.
    #[must_use]
    pub fn snapshot(&mut self) -> Snapshot {
        let guest = &mut self.guest;
        let history = guest.history.upgrade();
        let history = history.unwrap_or_else(|| Rc::new(MemoryHistory::new(&guest.cpu.ram)));
        guest.history = Rc::downgrade(&history);
        let memory = history.save();
        // A hook's instruction may still write, before the next run would protect the pages.
        guest.cpu.apply_pending_invalidations();
        Snapshot {
            history,
            memory,
            host_memory: guest.copy_host_memory(),
            space: Rc::clone(&guest.cpu.observers.hooks.space),
            progress: guest.progress.clone(),
            processor: Processor::save(&guest.cpu),
            is_partly_done: guest.cpu.instruction.is_partly_done,
        }
    }

    /// Restores a snapshot. Snapshots can be restored in any order, and any number of times. Only
    /// pages that differ are copied, and unchanged code keeps its translations.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidSnapshot`] if the snapshot belongs to a different emulator, or
    /// [`Error::PartialInstruction`].
    pub fn restore(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let guest = &mut self.guest;
        guest.cpu.mark_changed();
        // Within a hook, only a snapshot of that same moment lets the instruction continue.
        let is_current = snapshot.processor.ticks == guest.cpu.origin.ticks
            && snapshot.is_partly_done == guest.cpu.instruction.is_partly_done;
        if snapshot.is_partly_done && !is_current {
            return Err(Error::PartialInstruction);
        }
        self.restore_memory(snapshot)?;
        let guest = &mut self.guest;
        guest.progress.restore(&snapshot.progress);
        guest.cpu.origin.has_jumped |= !is_current;
        guest.cpu.origin.has_set_rip = false;
        snapshot.processor.restore(&mut guest.cpu);
        guest.cpu.clear_previous_block();
        Ok(())
    }

    /// Sets whether restoring also undoes the host's direct writes to
    /// [host memory](Guest::map_host_memory), which is the default, and compares all its pages.
    /// Otherwise it restores only those that the guest or [`write`](Guest::write) has ever written.
    pub fn set_direct_write_restoring(&mut self, is_enabled: bool) {
        self.restores_direct_writes = is_enabled;
    }

    /// Restores only the mappings and the memory of a snapshot.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidSnapshot`] if the snapshot belongs to a different emulator.
    pub fn restore_memory(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let guest = &mut self.guest;
        if guest.history.as_ptr() != Rc::as_ptr(&snapshot.history) {
            return Err(Error::InvalidSnapshot);
        }
        snapshot.history.restore(&mut guest.cpu, &snapshot.memory);
        guest.restore_mappings(&snapshot.space);
        guest.restore_host_memory(&snapshot.host_memory, self.restores_direct_writes);
        let cpu = &mut *guest.cpu;
        cpu.apply_pending_invalidations();
        // The page tables may have been restored too.
        if cpu.translates_addresses() {
            cpu.flush_hooked_translations();
        }
        Ok(())
    }
}

impl Guest {
    fn copy_host_memory(&self) -> Vec<(u64, Vec<u8>)> {
        let copies = self.space().host_extents().map(|(first, extent)| {
            let bytes = self.read_vec(first * PAGE, extent.pages * PAGE);
            (first * PAGE, bytes.expect("the extent is mapped"))
        });
        copies.collect()
    }

    fn restore_host_memory(&mut self, copies: &[(u64, Vec<u8>)], includes_direct_writes: bool) {
        for (start, bytes) in copies {
            let (pages, _) = bytes.as_chunks::<{ PAGE as usize }>();
            let (count, regions) = (pages.len() as u64, self.cpu.ram.regions());
            let numbers: Vec<u64> = match self.space().page(start / PAGE) {
                Some((Backing::Host { host, .. }, _)) if !includes_direct_writes => {
                    Vec::from_iter(regions.written_host_pages(host, count))
                }
                _ => Vec::from_iter(0..count),
            };
            for number in numbers {
                let gpa = self.locate(start + number * PAGE);
                restore_page(&mut self.cpu, gpa, &pages[number as usize]);
            }
        }
    }

    fn restore_mappings(&mut self, space: &Rc<AddressSpace>) {
        let old = std::mem::replace(&mut self.cpu.observers.hooks.space, Rc::clone(space));
        if Rc::ptr_eq(&old, space) {
            return;
        }
        for (first, extent) in old.host_extents() {
            if space.extent(first) != Some((first, extent)) {
                self.release(extent);
            }
        }
        self.cpu.tlb.flush();
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("registers", &self.processor.registers)
            .finish_non_exhaustive()
    }
}
