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
    /// A number that two machines share if nothing could tell their guests apart, and hardly
    /// otherwise: of processors, devices and memory.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save).
    pub fn digest(&mut self) -> Result<u64, MachineStateError> {
        SavedMachine::digest_of(&mut self.engine, &mut self.board)
    }
}

impl<E: MachineEngine> Machine<E> {
    /// A copy of the whole machine. The guest does not notice, and continues.
    ///
    /// # Errors
    ///
    /// Names a device that cannot be saved, such as one that another process has.
    pub fn save(&mut self) -> Result<SavedMachine, MachineStateError> {
        let mut saved = SavedMachine::take(&mut self.engine, &mut self.board)?;
        self.add_run_state(&mut saved);
        Ok(saved)
    }

    /// Writes the machine to a file, as [`SavedMachine::write`] does, without a copy of its memory:
    /// it takes a few MiB, however large the guest is. [`SavedMachine::open`] reads it again, and
    /// `program`, which is the caller's.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save), and what the host says.
    pub fn save_to<W: Write>(&mut self, out: W, program: &Section) -> Result<W, MachineStateError> {
        let mut saved = SavedMachine::without_memory(&mut self.engine, &mut self.board)?;
        self.add_run_state(&mut saved);
        saved.write_with_ram(self.engine.guest_ram()?, out, program)
    }

    /// The same to an empty file, with memory in one piece, so that
    /// [`ForkPoint::open`](crate::ForkPoint::open) maps it: a machine resumes from there at once,
    /// however large it is. What is zero is a hole in the file.
    ///
    /// ```
    /// use machine::{ForkPoint, Machine, Section, greeting};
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
        let out = saved.write_to_map(self.engine.guest_ram()?, SparseWriter(file), program)?;
        Ok(out.0)
    }

    /// A copy of processors and devices; memory is copied separately.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save).
    pub fn save_state(&mut self) -> Result<SavedState, MachineStateError> {
        self.engine.save_state(&mut self.board)
    }

    /// Goes on from a state, over memory that is what it was then.
    ///
    /// # Errors
    ///
    /// As [`restore`](Self::restore).
    pub fn restore_state(&mut self, saved: &SavedState) -> Result<(), MachineStateError> {
        (self.ended, self.failure) = (None, None);
        self.engine.restore_state(&mut self.board, saved)
    }

    /// Which code the guest runs often, for another machine that will resume it.
    #[must_use]
    pub fn hot_code(&self) -> HotCode {
        self.engine.hot_code()
    }

    /// [`recent_code`](Self::recent_code) tells of what the guest runs from now on. It does the
    /// same, and is a few milliseconds later once.
    pub fn watch_code(&mut self) {
        self.engine.watch_code();
    }

    /// Of the code that the guest runs [often](Self::hot_code), what it has run since
    /// [`watch_code`](Self::watch_code): what another machine needs first.
    #[must_use]
    pub fn recent_code(&self) -> HotCode {
        self.engine.recent_code()
    }

    /// Takes `max_blocks` blocks off `code` and translates them for a guest that is still on its way
    /// here; how many were not yet. It goes on with them when its state is
    /// [restored](Self::restore_state), and then runs as fast as where it was. Until then its
    /// memory may change: what did is translated as usual, or by another call.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        self.engine.translate_ahead(code, max_blocks)
    }

    /// Gets some 30 MiB from the host for each processor, which a guest wants within its first
    /// milliseconds: for a machine that waits for one whose state is to be
    /// [restored](Self::restore_state).
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    pub fn expect_guest(&mut self) -> Result<(), EngineError> {
        self.engine.expect_guest()
    }

    /// Adds what is the machine's beside its engine and its board.
    pub(super) fn add_run_state<M>(&self, saved: &mut Snapshot<M>) {
        let (output, read) = self.output.since(self.read);
        (saved.output, saved.read) = (ByteBuf::from(output), read);
        saved.ended = self.ended;
    }

    /// Goes on from a saved machine, in place of what this one was doing. It must have been built
    /// alike: memory, processors, devices. Its time limit begins anew.
    ///
    /// # Errors
    ///
    /// Names what differs, or what is not valid. The machine is of no use then.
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
