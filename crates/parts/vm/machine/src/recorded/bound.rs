//! Record and replay methods that take a [`Machine`] instead of an engine and a board.

use std::time::Duration;

use vm_replay::Progress;
use x86_dbt::debug::StopReason;

use super::{
    Divergence, LogSegment, Output, Recording, Replay, ReplayOutcome, Replicated, ReverseOutcome,
    RunOutcome, SyncPoint, Travel,
};
use crate::machine::Machine;
use crate::snapshot::MachineStateError;
use crate::stop::Stop;

/// A [`Recording`], [`Replay`], [`Travel`] or [`Replicated`] bound to its machine. Methods forward
/// to the wrapped value.
#[derive(Debug)]
pub struct WithMachine<'a, T> {
    run: &'a mut T,
    machine: &'a mut Machine,
}

impl Recording {
    /// Binds the recording to its machine.
    pub fn on<'a>(&'a mut self, machine: &'a mut Machine) -> WithMachine<'a, Self> {
        WithMachine { run: self, machine }
    }
}

impl Replay {
    /// Binds the replay to its machine.
    pub fn on<'a>(&'a mut self, machine: &'a mut Machine) -> WithMachine<'a, Self> {
        WithMachine { run: self, machine }
    }

    /// Enables reverse execution, back to the current state of `machine`.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn travel(self, machine: &mut Machine) -> Result<Travel, MachineStateError> {
        let output = machine.output();
        let (engine, board) = machine.parts_mut();
        Travel::with_output(self, engine, board, output)
    }
}

impl Travel {
    /// Binds reverse execution to its machine.
    pub fn on<'a>(&'a mut self, machine: &'a mut Machine) -> WithMachine<'a, Self> {
        WithMachine { run: self, machine }
    }
}

impl Replicated {
    /// Binds this replica to its machine.
    pub fn on<'a>(&'a mut self, machine: &'a mut Machine) -> WithMachine<'a, Self> {
        WithMachine { run: self, machine }
    }
}

impl WithMachine<'_, Recording> {
    /// See [`Recording::run`].
    pub fn run(&mut self, limit: Duration) -> Stop {
        let (engine, board) = self.machine.parts_mut();
        self.run.run(engine, board, limit)
    }

    /// See [`Recording::type_in`].
    pub fn type_in(&mut self, bytes: &[u8]) {
        let (engine, board) = self.machine.parts_mut();
        self.run.type_in(engine, board, bytes);
    }

    /// See [`Recording::type_on_com4`].
    pub fn type_on_com4(&mut self, bytes: &[u8]) {
        let (engine, board) = self.machine.parts_mut();
        self.run.type_on_com4(engine, board, bytes);
    }

    /// See [`Recording::set_balloon`].
    pub fn set_balloon(&mut self, bytes: u64) {
        let (engine, board) = self.machine.parts_mut();
        self.run.set_balloon(engine, board, bytes);
    }

    /// See [`Recording::press_power_button`].
    pub fn press_power_button(&mut self) {
        let (engine, board) = self.machine.parts_mut();
        self.run.press_power_button(engine, board);
    }

    /// See [`Recording::note_position`].
    pub fn note_position(&mut self) {
        let (engine, board) = self.machine.parts_mut();
        self.run.note_position(engine, board);
    }

    /// See [`Recording::end`].
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn end(&mut self) -> Result<u64, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.end(engine, board)
    }
}

impl WithMachine<'_, Replay> {
    /// See [`Replay::run_to`].
    ///
    /// # Errors
    ///
    /// If the machine cannot be compared with the log.
    pub fn run_to(&mut self, ticks: u64) -> Result<ReplayOutcome, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.run_to(engine, board, ticks)
    }
}

/// These methods fail with the same errors as [`Travel::new`].
#[expect(clippy::missing_errors_doc, reason = "said once for all of them")]
impl WithMachine<'_, Travel> {
    /// See [`Travel::run_to`].
    pub fn run_to(&mut self, ticks: u64) -> Result<ReplayOutcome, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.run_to(engine, board, ticks)
    }

    /// See [`Travel::go_to`].
    pub fn go_to(&mut self, ticks: u64) -> Result<(), MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.go_to(engine, board, ticks)
    }

    /// See [`Travel::step`].
    pub fn step(
        &mut self,
        processor: usize,
        ticks: u64,
    ) -> Result<Option<ReplayOutcome>, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.step(engine, board, processor, ticks)
    }

    /// See [`Travel::step_back`].
    pub fn step_back(&mut self, processor: usize) -> Result<bool, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.step_back(engine, board, processor)
    }

    /// See [`Travel::begin_here`].
    pub fn begin_here(&mut self) -> Result<(), MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.begin_here(engine, board)
    }

    /// See [`Travel::back_to_stop`].
    pub fn back_to_stop(&mut self) -> Result<Option<StopReason>, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.back_to_stop(engine, board)
    }

    /// See [`Travel::back_to_stop_unless`].
    pub fn back_to_stop_unless(
        &mut self,
        should_cancel: &mut dyn FnMut() -> bool,
    ) -> Result<ReverseOutcome, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.back_to_stop_unless(engine, board, should_cancel)
    }
}

impl WithMachine<'_, Replicated> {
    /// See [`Replicated::run`].
    pub fn run(&mut self, ticks: u64, max_sleep: Duration) -> RunOutcome {
        let (engine, board) = self.machine.parts_mut();
        self.run.run(engine, board, ticks, max_sleep)
    }

    /// See [`Replicated::type_in`].
    pub fn type_in(&mut self, bytes: &[u8]) {
        let (engine, board) = self.machine.parts_mut();
        self.run.type_in(engine, board, bytes);
    }

    /// See [`Replicated::part`].
    ///
    /// # Errors
    ///
    /// If the machine's state cannot be hashed.
    pub fn part(&mut self) -> Result<LogSegment, MachineStateError> {
        let (engine, board) = self.machine.parts_mut();
        self.run.part(engine, board)
    }

    /// See [`Replicated::sync_point`].
    #[must_use]
    pub fn sync_point(&self) -> SyncPoint {
        self.run
            .sync_point(self.machine.engine(), self.machine.board())
    }

    /// See [`Replicated::follow`].
    ///
    /// # Errors
    ///
    /// If the replicas have diverged. The backup is then unusable.
    pub fn follow(
        &mut self,
        bytes: &[u8],
        log: Progress,
    ) -> Result<Vec<(u64, Output)>, Divergence> {
        let (engine, board) = self.machine.parts_mut();
        self.run.follow(engine, board, bytes, log)
    }

    /// See [`Replicated::take_over`].
    pub fn take_over(&mut self) -> Progress {
        let (engine, board) = self.machine.parts_mut();
        self.run.take_over(engine, board)
    }
}
