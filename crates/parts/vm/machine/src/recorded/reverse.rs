//! Reverse execution, by restoring a checkpoint and replaying forwards.

use pc_board::Board;
use vm_replay::{Mark, Pos, Spacing, Timeline};
use x86_dbt::Cpu;
use x86_dbt::debug::StopReason;

use super::{Replay, ReplayOutcome, position};
use crate::dbt::DbtEngine;
use crate::machine::ConsoleLog;
use crate::snapshot::{Checkpoint, MachineStateError};

/// A replay that can seek to any instruction, forwards or backwards.
///
/// Instructions of all vCPUs are counted in execution order, so a count identifies the state of
/// every vCPU.
#[derive(Debug)]
pub struct Travel {
    replay: Replay,
    timeline: Timeline<usize>,
    /// Checkpoints and their log positions by ID; `None` once the timeline has evicted one.
    checkpoints: Vec<Option<(Checkpoint, Mark)>>,
    /// The console log, which is truncated on rollback.
    output: ConsoleLog,
}

/// The result of a backward search for a debug stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReverseOutcome {
    /// The machine is before the instruction that triggers this stop.
    Stop(StopReason),
    /// The search reached the start of the history without finding a stop. The machine is now
    /// there.
    Begin,
    /// The search was cancelled. It found no stop between its starting point and the current
    /// position.
    Enough,
}

impl Travel {
    /// Starts the history at the machine's current state.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn new(
        replay: Replay,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        Self::with_output(replay, engine, board, ConsoleLog::default())
    }

    pub(super) fn with_output(
        replay: Replay,
        engine: &mut DbtEngine,
        board: &mut Board,
        output: ConsoleLog,
    ) -> Result<Self, MachineStateError> {
        let mut travel = Self {
            output,
            replay,
            timeline: Timeline::new(Spacing::every(SPACING)),
            checkpoints: Vec::new(),
        };
        travel.add_checkpoint(engine, board)?;
        Ok(travel)
    }

    /// Runs forwards to instruction count `ticks`, or to an earlier breakpoint.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn run_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
    ) -> Result<ReplayOutcome, MachineStateError> {
        let start = engine.ticks();
        loop {
            let next = self.timeline.next_at(position(engine, board));
            let played = self.replay.play_to(engine, board, next.min(ticks), true)?;
            // Do not report a breakpoint at the starting position again.
            if matches!(played, ReplayOutcome::Break(StopReason::Address(_)))
                && engine.ticks() == start
            {
                continue;
            }
            let is_there = engine.ticks() >= ticks || engine.processors.has_reached_step_target();
            if played != ReplayOutcome::Paused || is_there {
                return Ok(played);
            }
            self.add_checkpoint(engine, board)?;
        }
    }

    /// Seeks to instruction count `ticks`, ignoring breakpoints. Clamps to the start of the
    /// history.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn go_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
    ) -> Result<(), MachineStateError> {
        let begin = self.begin();
        let plan = self.timeline.go(Pos::at(ticks.max(begin), u64::MAX));
        let plan = plan.expect("the beginning is never dropped");
        self.restore(engine, board, plan.restore, plan.from)?;
        for keep in plan.keep_at {
            self.run_ignoring_stops(engine, board, keep.min(ticks))?;
            self.add_checkpoint(engine, board)?;
        }
        self.run_ignoring_stops(engine, board, ticks)
    }

    /// Single-steps vCPU `processor`, running the others until it is scheduled. Returns `None` if
    /// instruction count `ticks` is reached first.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn step(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        processor: usize,
        ticks: u64,
    ) -> Result<Option<ReplayOutcome>, MachineStateError> {
        let goal = vcpu_ticks(engine, processor) + 1;
        engine.processors.set_step_target(Some((processor, goal)));
        let played = self.run_to(engine, board, ticks);
        let has_stepped = engine.processors.has_reached_step_target();
        engine.processors.set_step_target(None);
        Ok(Some(played?).filter(|played| has_stepped || *played != ReplayOutcome::Paused))
    }

    /// Seeks to just before the last instruction of vCPU `processor`. Returns `false`, with no
    /// change, if the history has none.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn step_back(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        processor: usize,
    ) -> Result<bool, MachineStateError> {
        let last = vcpu_ticks(engine, processor);
        let before = |number: &usize| {
            let checkpoint = self.checkpoints[*number].as_ref();
            checkpoint.is_some_and(|(checkpoint, _)| checkpoint.ticks(processor) < last)
        };
        let kept = self.timeline.kept();
        let Some((from, &number)) = kept.filter(|(_, number)| before(number)).last() else {
            return Ok(false);
        };
        // Other vCPUs may have run since, so replay to locate that instruction.
        if engine.processors.cpus().count() > 1 {
            let now = engine.ticks();
            self.restore(engine, board, number, from)?;
            engine.processors.set_step_target(Some((processor, last)));
            let passed = self.run_ignoring_stops(engine, board, now);
            engine.processors.set_step_target(None);
            passed?;
        }
        self.go_to(engine, board, engine.ticks() - 1)?;
        Ok(true)
    }

    /// Frees the checkpoints and returns the replay at its current position.
    #[must_use]
    pub fn end(mut self, engine: &DbtEngine) -> Replay {
        for number in 0..self.checkpoints.len() {
            self.discard_checkpoint(engine, number);
        }
        self.replay
    }

    /// Restarts the history at the current state. Call it after a debugger modifies the machine,
    /// because replay cannot reproduce that.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn begin_here(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        for number in 0..self.checkpoints.len() {
            self.discard_checkpoint(engine, number);
        }
        self.checkpoints.clear();
        self.timeline = Timeline::new(Spacing::every(SPACING));
        self.add_checkpoint(engine, board)
    }

    /// Runs backwards to just before the latest instruction that hits a current breakpoint or
    /// watchpoint. If there is none, stops at the start of the history and returns `None`.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn back_to_stop(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<Option<StopReason>, MachineStateError> {
        let back = self.back_to_stop_unless(engine, board, &mut || false)?;
        Ok(match back {
            ReverseOutcome::Stop(reason) => Some(reason),
            ReverseOutcome::Begin | ReverseOutcome::Enough => None,
        })
    }

    /// Like [`back_to_stop`](Self::back_to_stop), but polls `should_cancel` every few milliseconds.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn back_to_stop_unless(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        should_cancel: &mut dyn FnMut() -> bool,
    ) -> Result<ReverseOutcome, MachineStateError> {
        let mut end = engine.ticks();
        loop {
            let kept = self.timeline.kept();
            let before = kept.filter(|(pos, _)| pos.ticks < end).last();
            let Some((from, &number)) = before else {
                self.go_to(engine, board, self.begin())?;
                return Ok(ReverseOutcome::Begin);
            };
            self.restore(engine, board, number, from)?;
            let mut found = None;
            loop {
                let part = engine.ticks().saturating_add(CANCEL_POLL_TICKS).min(end);
                let reason = match self.replay.play_to(engine, board, part, true)? {
                    ReplayOutcome::Break(reason) => reason,
                    ReplayOutcome::Paused if engine.ticks() < end => {
                        if should_cancel() {
                            self.go_to(engine, board, end)?;
                            return Ok(ReverseOutcome::Enough);
                        }
                        continue;
                    }
                    _ => break,
                };
                let ticks = engine.ticks();
                match reason {
                    StopReason::Address(_) if ticks >= end => break,
                    StopReason::Address(_) => {
                        found = Some((ticks, reason, engine.processors.last_stopped_vcpu()));
                    }
                    // Ignore a watchpoint hit past the end of the search range. Watchpoints trigger
                    // after the access.
                    _ if ticks > end => break,
                    _ => {
                        let before = ticks.saturating_sub(1).max(from.ticks);
                        found = Some((before, reason, engine.processors.last_stopped_vcpu()));
                    }
                }
            }
            if let Some((ticks, reason, processor)) = found {
                self.go_to(engine, board, ticks)?;
                engine.processors.set_last_stopped_vcpu(processor);
                return Ok(ReverseOutcome::Stop(reason));
            }
            end = from.ticks;
        }
    }

    /// The instruction count at the start of the history.
    #[must_use]
    pub fn begin(&self) -> u64 {
        let mut kept = self.timeline.kept();
        kept.next().map_or(0, |(pos, _)| pos.ticks)
    }

    /// Runs to `ticks`, past all breakpoints.
    fn run_ignoring_stops(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
    ) -> Result<(), MachineStateError> {
        while let ReplayOutcome::Break(_) = self.replay.play_to(engine, board, ticks, true)? {}
        Ok(())
    }

    fn add_checkpoint(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        let mut checkpoint = Checkpoint::capture(engine, board)?;
        checkpoint.memory.printed = self.output.len();
        self.checkpoints
            .push(Some((checkpoint, self.replay.mark())));
        let number = self.checkpoints.len() - 1;
        if let Some(dropped) = self.timeline.add(position(engine, board), number) {
            self.discard_checkpoint(engine, dropped);
        }
        Ok(())
    }

    fn restore(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        number: usize,
        from: Pos,
    ) -> Result<(), MachineStateError> {
        // Rolling memory back invalidates later checkpoints.
        for later in self.timeline.forget_after(from) {
            self.discard_checkpoint(engine, later);
        }
        let checkpoint = self.checkpoints[number].as_ref();
        let (checkpoint, mark) = checkpoint.expect("the timeline has it");
        checkpoint.roll_back(engine, board)?;
        // Discard console output after the checkpoint, because the replay prints it again.
        self.output.truncate(checkpoint.memory.printed);
        self.replay.go_to(mark);
        Ok(())
    }

    fn discard_checkpoint(&mut self, engine: &DbtEngine, number: usize) {
        if let Some((checkpoint, _)) = self.checkpoints[number].take() {
            checkpoint.discard(engine);
        }
    }
}

fn vcpu_ticks(engine: &DbtEngine, processor: usize) -> u64 {
    engine
        .processors
        .cpus()
        .nth(processor)
        .map_or(0, Cpu::ticks)
}

/// Instructions between checks for cancellation of a search.
const CANCEL_POLL_TICKS: u64 = 4_000_000;
/// Instructions between two checkpoints: some 50 ms.
const SPACING: u64 = 24_000_000;
