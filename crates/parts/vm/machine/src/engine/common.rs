//! The interface between a machine and its engine.

use std::fmt;
use std::time::Duration;

use guest_boot::kernel::Ram;
use pc_board::Board;

use crate::dbt::{DbtEngine, HotCode, IdleTime};
use crate::snapshot::{MachineStateError, SavedState};
use crate::stop::{EngineError, Stop};

/// A backend that executes a machine's vCPUs: [`DbtEngine`], or an
/// [`Engine`](crate::engines::Engine) selected at run time.
pub trait MachineEngine: private::Sealed + fmt::Debug {
    /// The engine's name in snapshots.
    fn name(&self) -> &'static str;

    /// Runs until the guest stops the machine, or for `time` of host time.
    ///
    /// # Errors
    ///
    /// If the engine fails.
    fn run_for_time(&mut self, board: &mut Board, time: Duration) -> Result<Stop, EngineError>;

    /// Runs for a few milliseconds; with [`IdleTime::AtOnce`], to a deterministic point. Returns
    /// the stop reason if the guest terminated.
    ///
    /// # Errors
    ///
    /// If the engine fails.
    fn run_slice(&mut self, board: &mut Board) -> Result<Option<Stop>, EngineError> {
        let stop = self.run_for_time(board, self.slice())?;
        Ok((stop != Stop::TimeLimit).then_some(stop))
    }

    /// Returns how long each run should last to amortize the cost of starting and stopping it.
    fn slice(&self) -> Duration;

    /// Lists the translated blocks.
    fn hot_code(&self) -> HotCode;

    /// Starts tracking executed blocks for [`recent_code`](Self::recent_code).
    fn watch_code(&mut self) {}

    /// Lists the translated blocks executed since [`watch_code`](Self::watch_code).
    fn recent_code(&self) -> HotCode {
        self.hot_code()
    }

    /// Removes up to `max_blocks` blocks per vCPU from `code` and translates them for the next
    /// restore. Returns the number of newly translated blocks.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError>;

    /// Preallocates the host memory that a restored guest needs first.
    ///
    /// # Errors
    ///
    /// If executable memory cannot be allocated.
    fn expect_guest(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    /// The guest's memory.
    ///
    /// # Errors
    ///
    /// Fails for the lockstep engine, which has two copies of memory.
    fn guest_ram(&self) -> Result<&Ram, MachineStateError>;

    /// Saves vCPU and device state.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved, or the state is not portable between engines.
    fn save_state(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError>;

    /// Restores vCPU and device state. Guest memory must already be restored.
    ///
    /// # Errors
    ///
    /// If the snapshot is invalid, does not match or is unsupported by this engine. The engine and
    /// board are then unusable.
    fn restore_state(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError>;
}

pub(super) mod private {
    #[expect(unnameable_types, reason = "nobody else implements it")]
    pub trait Sealed {}

    impl Sealed for crate::engines::DbtEngine {}
}

impl MachineEngine for DbtEngine {
    fn name(&self) -> &'static str {
        DBT
    }

    fn run_for_time(&mut self, board: &mut Board, time: Duration) -> Result<Stop, EngineError> {
        Ok(self.run(board, time))
    }

    fn run_slice(&mut self, board: &mut Board) -> Result<Option<Stop>, EngineError> {
        if self.idle_time() == IdleTime::AtOnce {
            return Ok(self.run_for(board, SLICE_INSTRUCTIONS));
        }
        let stop = self.run(board, self.slice());
        Ok((stop != Stop::TimeLimit).then_some(stop))
    }

    fn slice(&self) -> Duration {
        // Use longer slices with vCPU threads, because all of them must pause between slices.
        if self.has_threads() { SLICE * 5 } else { SLICE }
    }

    fn hot_code(&self) -> HotCode {
        Self::hot_code(self)
    }

    fn watch_code(&mut self) {
        Self::watch_code(self);
    }

    fn recent_code(&self) -> HotCode {
        Self::recent_code(self)
    }

    fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError> {
        Self::translate_ahead(self, code, max_blocks)
    }

    fn expect_guest(&mut self) -> Result<(), EngineError> {
        Self::expect_guest(self)
    }

    fn guest_ram(&self) -> Result<&Ram, MachineStateError> {
        Ok(self.ram())
    }

    fn save_state(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError> {
        SavedState::of(self, board)
    }

    fn restore_state(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError> {
        saved.put(self, board)
    }
}

/// Instructions between checks of the console output: about 2 ms.
const SLICE_INSTRUCTIONS: u64 = 500_000;
const SLICE: Duration = Duration::from_millis(2);
/// The engines' names in snapshots.
pub(crate) const DBT: &str = "dbt";
pub(crate) const KVM: &str = "kvm";
