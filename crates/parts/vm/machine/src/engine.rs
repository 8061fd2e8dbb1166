//! Engines: the backends that execute vCPUs.

mod common;

use std::io::Write;
use std::time::Duration;

use guest_boot::kernel::Ram;
use pc_board::{Board, Section};

use crate::dbt::{DbtEngine, HotCode};
use crate::kvm::KvmEngine;
use crate::lockstep::Lockstep;
use crate::snapshot::{KeptMemory, MachineStateError, SavedMachine, SavedState, Snapshot};
use crate::stop::{EngineError, Stop};

pub use common::MachineEngine;
use common::private;
pub(crate) use common::{DBT, KVM};

/// An engine with its guest loaded.
#[derive(Debug)]
pub enum Engine {
    /// The emulator, which needs no hardware virtualization.
    Dbt(Box<DbtEngine>),
    /// The host's KVM.
    Kvm(Box<KvmEngine>),
    /// The emulator's translator, checked against its interpreter.
    Lockstep(Box<Lockstep>),
}

impl Engine {
    /// Runs the guest until it stops the machine, or for `limit` of host time.
    ///
    /// # Errors
    ///
    /// If the engine fails.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Result<Stop, EngineError> {
        match self {
            Self::Dbt(engine) => Ok(engine.run(board, limit)),
            Self::Kvm(engine) => engine.run(board, limit),
            Self::Lockstep(engine) => engine.run(board, limit),
        }
    }

    /// Takes a snapshot that either engine can restore. The guest is unaffected.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved, or the state is not portable between engines. A KVM engine must
    /// have been created with [`KvmEngine::portable`].
    pub fn save(&mut self, board: &mut Board) -> Result<SavedMachine, MachineStateError> {
        SavedMachine::capture(self, board)
    }

    /// Like [`SavedMachine::write`], but streams guest memory through a buffer of a few MiB.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save), or if writing fails.
    pub fn save_to<W: Write>(
        &mut self,
        board: &mut Board,
        out: W,
        program: &Section,
    ) -> Result<W, MachineStateError> {
        let saved = SavedMachine::without_memory(self, board)?;
        saved.write_with_ram(self.guest_ram()?, out, program)
    }

    /// Restores a snapshot from either engine. The machine configurations must match. An
    /// [opened](SavedMachine::open) snapshot is streamed from its file.
    ///
    /// # Errors
    ///
    /// If the snapshot is invalid, does not match or is unsupported by this engine. The engine and
    /// board are then unusable.
    pub fn restore<M: KeptMemory>(
        &mut self,
        board: &mut Board,
        saved: &Snapshot<M>,
    ) -> Result<(), MachineStateError> {
        saved.restore_into(self, board)
    }

    /// Makes the guest catch up on `time`, such as the time since it was
    /// [saved](SavedMachine::saved_at); see [`DbtEngine::advance_clock`]. Has no effect on KVM.
    pub fn advance_clock(&mut self, time: Duration) {
        if let Self::Dbt(engine) = self {
            engine.advance_clock(time);
        }
    }

    /// Saves vCPU and device state, without guest memory.
    ///
    /// # Errors
    ///
    /// As [`save`](Self::save).
    pub fn save_state(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError> {
        MachineEngine::save_state(self, board)
    }

    /// Restores vCPU and device state. Guest memory must already be restored.
    ///
    /// # Errors
    ///
    /// As [`restore`](Self::restore).
    pub fn restore_state(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError> {
        MachineEngine::restore_state(self, board, saved)
    }
}

impl private::Sealed for Engine {}

impl MachineEngine for Engine {
    fn name(&self) -> &'static str {
        match self {
            Self::Kvm(_) => KVM,
            Self::Dbt(_) | Self::Lockstep(_) => DBT,
        }
    }

    fn run_for_time(&mut self, board: &mut Board, time: Duration) -> Result<Stop, EngineError> {
        self.run(board, time)
    }

    fn run_slice(&mut self, board: &mut Board) -> Result<Option<Stop>, EngineError> {
        if let Self::Dbt(engine) = self {
            return engine.run_slice(board);
        }
        let stop = self.run(board, self.slice())?;
        Ok((stop != Stop::TimeLimit).then_some(stop))
    }

    fn slice(&self) -> Duration {
        match self {
            Self::Dbt(engine) => engine.slice(),
            Self::Kvm(_) | Self::Lockstep(_) => KVM_SLICE,
        }
    }

    fn hot_code(&self) -> HotCode {
        match self {
            Self::Dbt(engine) => engine.hot_code(),
            Self::Kvm(_) | Self::Lockstep(_) => HotCode::default(),
        }
    }

    fn watch_code(&mut self) {
        if let Self::Dbt(engine) = self {
            engine.watch_code();
        }
    }

    fn recent_code(&self) -> HotCode {
        match self {
            Self::Dbt(engine) => engine.recent_code(),
            Self::Kvm(_) | Self::Lockstep(_) => HotCode::default(),
        }
    }

    fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        if let Self::Dbt(engine) = self {
            return engine.translate_ahead(code, max_blocks);
        }
        // The other engines do not pre-translate.
        *code = HotCode::default();
        Ok(0)
    }

    fn expect_guest(&mut self) -> Result<(), EngineError> {
        match self {
            Self::Dbt(engine) => engine.expect_guest(),
            Self::Kvm(_) | Self::Lockstep(_) => Ok(()),
        }
    }

    fn guest_ram(&self) -> Result<&Ram, MachineStateError> {
        match self {
            Self::Dbt(engine) => Ok(engine.ram()),
            Self::Kvm(engine) => Ok(engine.ram()),
            Self::Lockstep(_) => Err(MachineStateError::Lockstep),
        }
    }

    fn save_state(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError> {
        match self {
            Self::Dbt(engine) => engine.save_state(board),
            Self::Kvm(engine) => engine.save(board),
            Self::Lockstep(_) => Err(MachineStateError::Lockstep),
        }
    }

    fn restore_state(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError> {
        match self {
            Self::Dbt(engine) => engine.restore_state(board, saved),
            Self::Kvm(engine) => engine.restore(board, saved),
            Self::Lockstep(_) => Err(MachineStateError::Lockstep),
        }
    }
}

/// The duration of one KVM run. It is longer than the emulator's slice, because starting a KVM run
/// costs more.
const KVM_SLICE: Duration = Duration::from_millis(20);
