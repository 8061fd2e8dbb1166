//! The `dbt` engine's run loops.

use std::time::{Duration, Instant};

use pc_board::Board;
use x86_dbt::ExitReason;

use super::{DbtEngine, IdleTime, SliceOutcome};
use crate::stop::Stop;

impl DbtEngine {
    /// Runs until the guest stops the machine, or for `limit` of host time. Unless the engine is
    /// [deterministic](Self::make_repeatable), the guest clock tracks the host clock.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Stop {
        if let Some(stop) = self.run_parallel(board, limit) {
            return stop;
        }
        let repeats = self.idling != IdleTime::CatchUp;
        self.processors.set_long_slices(!repeats);
        let stop = self.run_for_host_time(board, limit);
        self.processors.set_long_slices(false);
        stop
    }

    fn run_for_host_time(&mut self, board: &mut Board, limit: Duration) -> Stop {
        let end = Instant::now() + limit;
        loop {
            let slice = match self.idling {
                IdleTime::CatchUp => self.catch_up_slice(board),
                _ => SLICE,
            };
            match self.run_until_idle(board, slice) {
                SliceOutcome::Ended(stop) => return stop,
                SliceOutcome::Idle if self.idling == IdleTime::AtOnce => {
                    if !self.processors.skip_idle(board) {
                        return Stop::Halted;
                    }
                }
                SliceOutcome::Idle => self.advance_idle_clock(board, end),
                SliceOutcome::Runnable if self.idling == IdleTime::CatchUp => {
                    self.catch_up_clock(board);
                }
                SliceOutcome::Runnable => {}
            }
            if Instant::now() >= end {
                return Stop::TimeLimit;
            }
        }
    }

    /// The instruction count of all vCPUs, which identifies a position in a run.
    #[must_use]
    pub fn ticks(&self) -> u64 {
        self.processors.ticks()
    }

    /// Like [`run`](Self::run), but for recordings. An idle guest's clock advances only when a
    /// device deadline is reached, so that a replay needs only the positions of the inputs.
    pub(crate) fn run_recorded(&mut self, board: &mut Board, limit: Duration) -> Stop {
        let end = Instant::now() + limit;
        loop {
            match self.run_until_idle(board, SLICE) {
                SliceOutcome::Ended(stop) => return stop,
                SliceOutcome::Idle => self.sleep_to_deadline(board, end),
                SliceOutcome::Runnable => {}
            }
            if Instant::now() >= end {
                return Stop::TimeLimit;
            }
        }
    }

    /// Runs up to `ticks` instructions, returning early if the guest becomes idle.
    pub(crate) fn run_until_idle(&mut self, board: &mut Board, ticks: u64) -> SliceOutcome {
        let entered = Instant::now();
        for cpu in self.processors.cpus_mut() {
            cpu.mmu_mut().revalidate_code();
        }
        let exit = match &mut self.direct {
            Some(direct) => self.processors.run_natively(direct, board, ticks),
            None => self.processors.run(board, ticks),
        };
        self.busy += entered.elapsed();
        if let Some(outcome) = board.outcome() {
            return SliceOutcome::Ended(Stop::Outcome(outcome));
        }
        match exit {
            ExitReason::Shutdown => SliceOutcome::Ended(Stop::Shutdown),
            ExitReason::Halt if self.processors.has_halted_for_good(board) => {
                SliceOutcome::Ended(Stop::Halted)
            }
            ExitReason::Halt => SliceOutcome::Idle,
            _ => SliceOutcome::Runnable,
        }
    }

    /// Runs to instruction count `ticks`, then skips idle time up to `ns`. Returns the reason if
    /// the guest stopped earlier. With multiple vCPUs, the current scheduling round is completed
    /// unless `exactly` is set.
    pub(crate) fn run_to(
        &mut self,
        board: &mut Board,
        (ticks, ns): (u64, u64),
        exactly: bool,
    ) -> Option<Stop> {
        let entered = Instant::now();
        let stop = self.run_to_position(board, ticks, ns, exactly);
        self.busy += entered.elapsed();
        stop
    }

    fn run_to_position(
        &mut self,
        board: &mut Board,
        ticks: u64,
        ns: u64,
        exactly: bool,
    ) -> Option<Stop> {
        loop {
            let left = ticks.saturating_sub(self.processors.ticks());
            if self.processors.has_stopped() || exactly && self.processors.has_reached_step_target()
            {
                return None;
            }
            let exit = match left {
                0 if !exactly && self.processors.round().is_some() => self.processors.run(board, 0),
                0 if board.now() >= ns => return None,
                // Stop here if the guest is awake, because the clock may skip ahead only while it
                // is idle.
                0 if self.processors.is_woken(board) => return None,
                0 => ExitReason::Halt,
                left if exactly => self.processors.run_exactly(board, left),
                left => self.processors.run(board, left),
            };
            if let Some(outcome) = board.outcome() {
                return Some(Stop::Outcome(outcome));
            }
            let reached = self.processors.ticks() >= ticks;
            match exit {
                ExitReason::Shutdown => return Some(Stop::Shutdown),
                ExitReason::Halt if !reached && self.processors.has_halted_for_good(board) => {
                    return Some(Stop::Halted);
                }
                ExitReason::Halt if self.processors.is_woken(board) => {}
                ExitReason::Halt => {
                    let deadline = board.next_deadline();
                    match deadline.filter(|&deadline| !reached || deadline <= ns) {
                        Some(deadline) if self.processors.can_wake() => {
                            board.skip_idle_to(deadline);
                        }
                        _ if reached => return None,
                        _ => return Some(Stop::Halted),
                    }
                }
                _ => {}
            }
        }
    }

    /// Runs about `instructions` instructions, skipping idle time, and stops at a deterministic
    /// point. Returns `None` if the guest can continue.
    pub fn run_for(&mut self, board: &mut Board, instructions: u64) -> Option<Stop> {
        let entered = Instant::now();
        let stop = self.run_budget(board, instructions);
        self.busy += entered.elapsed();
        stop
    }

    fn run_budget(&mut self, board: &mut Board, instructions: u64) -> Option<Stop> {
        let end = self.processors.retired() + instructions;
        // Limit the number of idle skips, so that the loop ends even if the guest never wakes.
        let mut idle_skips = instructions / IDLE_SKIP_COST + 1;
        while idle_skips > 0 {
            let left = end.saturating_sub(self.processors.retired());
            if left == 0 {
                break;
            }
            let exit = self.processors.run(board, left);
            if let Some(stop) = self.stop_or_skip_idle(board, exit) {
                return Some(stop);
            }
            idle_skips -= u64::from(exit == ExitReason::Halt);
        }
        None
    }

    /// Returns the stop reason if the guest cannot continue after `exit`; skips idle time if it is
    /// merely halted.
    pub(super) fn stop_or_skip_idle(
        &mut self,
        board: &mut Board,
        exit: ExitReason,
    ) -> Option<Stop> {
        if let Some(outcome) = board.outcome() {
            return Some(Stop::Outcome(outcome));
        }
        match exit {
            ExitReason::Shutdown => Some(Stop::Shutdown),
            ExitReason::Halt => {
                let ends = self.processors.has_halted_for_good(board);
                (ends || !self.processors.skip_idle(board)).then_some(Stop::Halted)
            }
            _ => None,
        }
    }
}

/// Instructions between checks of the host clock: about 50 ms.
const SLICE: u64 = 3_000_000;
/// Instructions charged for each skip of idle time.
pub(super) const IDLE_SKIP_COST: u64 = 1_000;
