//! Round-robin scheduling of vCPUs on one thread.
//!
//! In each round, every runnable vCPU gets one time slice, in index order, of the length that
//! [`Schedule`] gives. HLT, PAUSE and device deadlines end a slice early. Switches happen only
//! between instructions, so locked instructions are atomic and execution is deterministic.
//!
//! A slice interrupted by a debug stop resumes where it stopped, so debugging does not change the
//! schedule.

use pc_board::Board;
use x86_dbt::{Clock, ExitReason};

use super::{Activity, Schedule, Switch, Vcpu, VcpuSet};

/// A scheduling round in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    /// The index of the current vCPU.
    number: usize,
    /// Number of runnable vCPUs at the start of the round.
    runnable: u64,
    /// The vCPU tick at which the current slice ends, if one is in progress.
    slice_limit: Option<u64>,
    /// Whether the last slice ended by preemption.
    was_forced: bool,
}

impl VcpuSet {
    /// Runs `budget` instructions, then finishes the round unless `exactly` is set.
    pub(super) fn run_round_robin(
        &mut self,
        board: &mut Board,
        budget: u64,
        exactly: bool,
    ) -> ExitReason {
        let mut used = 0;
        while (used < budget || !exactly && self.round.is_some()) && board.outcome().is_none() {
            let mut round = match self.round.take() {
                Some(round) => round,
                None => match self.wake(board) {
                    0 => return ExitReason::Halt,
                    runnable => Round {
                        number: 0,
                        runnable,
                        slice_limit: None,
                        was_forced: false,
                    },
                },
            };
            while round.number < self.all.len() {
                let processor = &mut self.all[round.number];
                if processor.activity == Activity::Runs {
                    let left = if exactly { budget - used } else { u64::MAX };
                    if left == 0 {
                        self.round = Some(round);
                        return ExitReason::Deadline;
                    }
                    let before = processor.cpu.ticks();
                    let left = match self.step_target {
                        Some((number, step_target)) if number == round.number => {
                            left.min(step_target.saturating_sub(before))
                        }
                        _ => left,
                    };
                    if processor.run_slice(board, &mut round, left, (&self.turns, self.even))
                        == ExitReason::Shutdown
                    {
                        return ExitReason::Shutdown;
                    }
                    if let (Some(switches), None) = (&mut self.switches, round.slice_limit) {
                        switches.push(processor.describe_switch(round));
                    }
                    // Charge at least one tick, so that the loop ends even without progress.
                    used += (processor.cpu.ticks() - before).max(1);
                    if self.has_stopped() || exactly && self.has_reached_step_target() {
                        if round.slice_limit.is_none() {
                            round.number += 1;
                        }
                        self.round = Some(round);
                        return ExitReason::Deadline;
                    }
                    if round.slice_limit.is_some() {
                        continue;
                    }
                }
                round.number += 1;
            }
        }
        ExitReason::Deadline
    }

    /// Sets the vCPU index and tick count at which exact runs stop.
    pub(crate) fn set_step_target(&mut self, step_target: Option<(usize, u64)>) {
        self.step_target = step_target;
    }

    pub(crate) fn has_reached_step_target(&self) -> bool {
        let reached = |(number, ticks): (usize, u64)| self.all[number].cpu.ticks() >= ticks;
        self.step_target.is_some_and(reached)
    }

    /// The round in progress, which a checkpoint must include.
    pub(crate) fn round(&self) -> Option<Round> {
        self.round
    }
}

impl Vcpu {
    /// Runs up to `left` instructions of a slice. [`Round::slice_limit`] stays set if the slice is
    /// unfinished.
    fn run_slice(
        &mut self,
        board: &mut Board,
        round: &mut Round,
        left: u64,
        (turns, even): (&Schedule, u64),
    ) -> ExitReason {
        let end = match round.slice_limit {
            Some(end) => end,
            None => {
                // A vCPU earlier in the round may have sent an INIT.
                self.handle_init_and_sipi(board.lapic_mut(round.number));
                if self.activity != Activity::Runs {
                    return ExitReason::Halt;
                }
                board.switch_to(round.number, self.cpu.ticks(), round.runnable);
                // Exiting on PAUSE helps only if another vCPU can run.
                self.cpu.vmm_mut().set_pause_exit(round.runnable > 1);
                turns.slice_end(round.number, self.cpu.ticks(), even)
            }
        };
        let budget = (end - self.cpu.ticks()).min(left);
        let slice_end = self.cpu.ticks() + budget;
        let (exit, has_debug_event) = self.run(None, board, budget);
        let waits = exit != ExitReason::Deadline
            || board.was_due()
            || self.cpu.ticks() < slice_end && !has_debug_event;
        let is_over = waits || self.cpu.ticks() >= end;
        round.slice_limit = (!is_over).then_some(end);
        round.was_forced = is_over && !waits;
        board.set_retired(self.cpu.ticks());
        if exit == ExitReason::Halt {
            self.activity = Activity::Halted {
                maskable: self.is_interruptible(),
                // If an NMI is still pending at HLT, NMIs are blocked and cannot wake the vCPU.
                nmi: !board.lapic(round.number).has_nmi(),
            };
        }
        exit
    }

    /// Describes the end of this vCPU's slice.
    fn describe_switch(&self, round: Round) -> Switch {
        Switch {
            processor: u8::try_from(round.number).expect("eight at most"),
            ticks: self.cpu.ticks(),
            rip: self.cpu.registers().rip,
            is_forced: round.was_forced,
        }
    }
}
