//! Saving and restoring a machine.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use pc_board::Section;
use serde_bytes::ByteBuf;

use super::Machine;
use crate::dbt::HotCode;
use crate::engine::MachineEngine;
use crate::snapshot::{
    KeptMemory, MachineStateError, SavedMachine, SavedState, Snapshot, SparseWriter,
};
use crate::stop::EngineError;

impl Machine {
    /// Returns a hash of the vCPUs, devices and memory. Machines in the same state have equal
    /// digests.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save).
    pub fn digest(&mut self) -> Result<u64, MachineStateError> {
        SavedMachine::digest_live_machine(&mut self.engine, &mut self.board)
    }
}

impl<E: MachineEngine> Machine<E> {
    /// Takes a snapshot, including a copy of memory. The guest is unaffected.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved, such as one in another process.
    pub fn save(&mut self) -> Result<SavedMachine, MachineStateError> {
        let mut saved = SavedMachine::capture(&mut self.engine, &mut self.board)?;
        self.add_run_state(&mut saved);
        Ok(saved)
    }

    /// Like [`SavedMachine::write`], but streams guest memory through a buffer of a few MiB.
    /// `program` is the caller's metadata, which [`SavedMachine::open`] returns.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save), or if writing fails.
    pub fn save_to<W: Write>(&mut self, out: W, program: &Section) -> Result<W, MachineStateError> {
        let mut saved = SavedMachine::without_memory(&mut self.engine, &mut self.board)?;
        self.add_run_state(&mut saved);
        saved.write_with_ram(self.engine.guest_ram()?, out, program)
    }

    /// Like [`save_to`](Self::save_to), but stores memory contiguously, so that
    /// [`ForkPoint::open`](crate::snapshot::ForkPoint::open) can map it without reading it. `file`
    /// must be empty; zero pages become holes.
    ///
    /// ```
    /// use machine::snapshot::ForkPoint;
    /// use machine::{Machine, greeting};
    /// use machine::devices::Section;
    ///
    /// let describe = || Machine::builder(greeting("one two"));
    /// let mut machine = describe().build()?;
    /// machine.run_until("one")?;
    /// let file = machine.save_to_map(tempfile::tempfile()?, &Section::new(1, &"mine"))?;
    ///
    /// let (point, program) = ForkPoint::open(file)?;
    /// assert_eq!(program.get::<String>(1)?, "mine");
    /// let mut machine = describe().fork(&point)?;
    /// machine.run_until("two")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`save_to`](Self::save_to).
    pub fn save_to_map(
        &mut self,
        file: File,
        program: &Section,
    ) -> Result<File, MachineStateError> {
        let mut saved = SavedMachine::without_memory(&mut self.engine, &mut self.board)?;
        self.add_run_state(&mut saved);
        let out = saved.write_mappable(self.engine.guest_ram()?, SparseWriter(file), program)?;
        Ok(out.0)
    }

    /// Saves vCPU and device state, without guest memory.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save).
    pub fn save_state(&mut self) -> Result<SavedState, MachineStateError> {
        self.engine.save_state(&mut self.board)
    }

    /// Restores vCPU and device state. Guest memory must already be restored.
    ///
    /// # Errors
    ///
    /// As [`restore`](Self::restore).
    pub fn restore_state(&mut self, saved: &SavedState) -> Result<(), MachineStateError> {
        (self.ended, self.failure) = (None, None);
        self.engine.restore_state(&mut self.board, saved)
    }

    /// Lists the frequently executed blocks, for another machine to pre-translate.
    #[must_use]
    pub fn hot_code(&self) -> HotCode {
        self.engine.hot_code()
    }

    /// Starts tracking executed blocks for [`recent_code`](Self::recent_code). This costs a few
    /// milliseconds once and does not affect guest behaviour.
    pub fn watch_code(&mut self) {
        self.engine.watch_code();
    }

    /// Lists the [hot blocks](Self::hot_code) executed since [`watch_code`](Self::watch_code),
    /// which a resuming machine needs first.
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        self.engine.recent_code()
    }

    /// Removes up to `max_blocks` blocks per vCPU from `code` and translates them, so that the
    /// guest runs at full speed once [restored](Self::restore_state). Returns the number of newly
    /// translated blocks. Memory may change until the restore; modified code is translated on
    /// demand or by another call.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        self.engine.translate_ahead(code, max_blocks)
    }

    /// Preallocates the host memory, about 30 MiB per vCPU, that a [restored](Self::restore_state)
    /// guest needs in its first milliseconds.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    pub fn expect_guest(&mut self) -> Result<(), EngineError> {
        self.engine.expect_guest()
    }

    /// Adds the console output, search offset and stop reason to a snapshot.
    pub(super) fn add_run_state<M>(&self, saved: &mut Snapshot<M>) {
        let (output, read) = self.output.retained_bytes_and_offset(self.read);
        (saved.output, saved.read) = (ByteBuf::from(output), read);
        saved.ended = self.ended;
    }

    /// Restores a snapshot and resets the time limit. The memory size, vCPUs and devices must
    /// match.
    ///
    /// # Errors
    ///
    /// If the snapshot is invalid or does not match. The machine is then unusable.
    pub fn restore<M: KeptMemory>(&mut self, saved: &Snapshot<M>) -> Result<(), MachineStateError> {
        saved.restore_into(&mut self.engine, &mut self.board)?;
        self.output.replace(&saved.output);
        self.read = saved.read.min(saved.output.len());
        self.ended = saved.ended;
        self.failure = None;
        self.spent = Duration::ZERO;
        Ok(())
    }
}
