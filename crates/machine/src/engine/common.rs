//! What a machine asks of its engine, whichever that is.

use std::fmt;
use std::time::Duration;

use guest_boot::kernel::Ram;
use pc_board::Board;

use crate::dbt::{DbtEngine, HotCode, IdleTime};
use crate::snapshot::{MachineStateError, SavedState};
use crate::stop::{EngineError, Stop};

/// What runs the guest of a machine: our own processor, or an [`Engine`](crate::Engine), which may
/// be KVM's.
pub trait MachineEngine: private::Sealed + fmt::Debug {
    /// What it is called in saved machines.
    fn name(&self) -> &'static str;

    /// Runs the guest until it stops the machine, or for `time` of the host's.
    ///
    /// # Errors
    ///
    /// When the engine cannot run the guest any further.
    fn run_for_time(&mut self, board: &mut Board, time: Duration) -> Result<Stop, EngineError>;

    /// Runs the guest for a few milliseconds, and the same part of it in every run if it
    /// [can](IdleTime::AtOnce) repeat; how it ended, if it did.
    ///
    /// # Errors
    ///
    /// When the engine cannot run the guest any further.
    fn run_slice(&mut self, board: &mut Board) -> Result<Option<Stop>, EngineError> {
        let stop = self.run_for_time(board, self.slice())?;
        Ok((stop != Stop::TimeLimit).then_some(stop))
    }

    /// How long a run takes whose beginning and end cost little beside it.
    fn slice(&self) -> Duration;

    /// Which code is translated here.
    fn hot_code(&self) -> HotCode;

    /// [`recent_code`](Self::recent_code) tells of what runs from now on.
    fn watch_code(&mut self) {}

    /// Of the code that is translated here, what has run since [`watch_code`](Self::watch_code).
    fn recent_code(&self) -> HotCode {
        self.hot_code()
    }

    /// Takes `max_blocks` blocks off `code` and translates them for a guest that is still to come; how
    /// many were not yet.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    fn translate_ahead(
        &mut self,
        code: &mut HotCode,
        max_blocks: usize,
    ) -> Result<usize, EngineError>;

    /// Gets what a guest wants at once that is still to come.
    ///
    /// # Errors
    ///
    /// When the host refuses executable memory.
    fn expect_guest(&mut self) -> Result<(), EngineError> {
        Ok(())
    }

    /// The guest's memory.
    ///
    /// # Errors
    ///
    /// In lockstep there are two.
    fn guest_ram(&self) -> Result<&Ram, MachineStateError>;

    /// A copy of processors and devices.
    ///
    /// # Errors
    ///
    /// Names a device that cannot be saved, or what another engine could not have.
    fn save_state(&mut self, board: &mut Board) -> Result<SavedState, MachineStateError>;

    /// Goes on from a state, over memory that is what it was then.
    ///
    /// # Errors
    ///
    /// Names what differs, what is not valid, or what this engine cannot have. Neither is of use
    /// then.
    fn restore_state(
        &mut self,
        board: &mut Board,
        saved: &SavedState,
    ) -> Result<(), MachineStateError>;
}

pub(super) mod private {
    #[expect(unnameable_types, reason = "nobody else implements it")]
    pub trait Sealed {}

    impl Sealed for crate::DbtEngine {}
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
        // All threads stop between two of them.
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

/// Instructions between two looks at the output: some 2 ms.
const SLICE_INSTRUCTIONS: u64 = 500_000;
const SLICE: Duration = Duration::from_millis(2);
/// The engines' names in saved machines.
pub(crate) const DBT: &str = "dbt";
pub(crate) const KVM: &str = "kvm";
