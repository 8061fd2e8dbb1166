//! Turns: how several processors share a thread.
//!
//! In a round each processor that is neither halted nor waiting to be started has one turn of as
//! many instructions as [`Turns`] gives it, in the order of their numbers. HLT, PAUSE and the
//! deadline of a device end a turn early: who waits for another lets it run. An instruction is
//! done, with all its effects, before the next turn begins, so that locked instructions are atomic,
//! and the same start leads to the same end.
//!
//! A debugger may stop in the middle of a turn. The turn continues there, so that the run is the
//! same as without.

use pc_board::Board;
use x86_dbt::{Clock, Exit};

use super::{Activity, Switch, Turns, Vcpu, VcpuSet};

/// A round that is not over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    /// Whose turn it is.
    number: usize,
    /// How many processors ran when the round began.
    runnable: u64,
    /// Where the turn ends, in ticks of the processor, if it has begun.
    slice_limit: Option<u64>,
    /// The latest turn was over though the processor could have gone on.
    was_forced: bool,
}

impl VcpuSet {
    /// Takes turns for `budget` instructions, up to the end of a round unless it is to stop
    /// `exactly` there.
    pub(super) fn run_round_robin(
        &mut self,
        board: &mut Board,
        budget: u64,
        exactly: bool,
    ) -> Exit {
        let mut used = 0;
        while (used < budget || !exactly && self.round.is_some()) && board.outcome().is_none() {
            let mut round = match self.round.take() {
                Some(round) => round,
                None => match self.wake(board) {
                    0 => return Exit::Halt,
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
                        return Exit::Deadline;
                    }
                    let before = processor.cpu.ticks();
                    let left = match self.step_target {
                        Some((number, step_target)) if number == round.number => {
                            left.min(step_target.saturating_sub(before))
                        }
                        _ => left,
                    };
                    if processor.run_slice(board, &mut round, left, (&self.turns, self.even))
                        == Exit::Shutdown
                    {
                        return Exit::Shutdown;
                    }
                    if let (Some(switches), None) = (&mut self.switches, round.slice_limit) {
                        switches.push(processor.switch(round));
                    }
                    // A turn that gets nowhere counts too, so that none lasts for ever.
                    used += (processor.cpu.ticks() - before).max(1);
                    if self.has_stopped() || exactly && self.has_reached_step_target() {
                        if round.slice_limit.is_none() {
                            round.number += 1;
                        }
                        self.round = Some(round);
                        return Exit::Deadline;
                    }
                    if round.slice_limit.is_some() {
                        continue;
                    }
                }
                round.number += 1;
            }
        }
        Exit::Deadline
    }

    /// Has runs that are exact stop where processor `number` has run `ticks` instructions.
    pub(crate) fn set_step_target(&mut self, step_target: Option<(usize, u64)>) {
        self.step_target = step_target;
    }

    pub(crate) fn has_reached_step_target(&self) -> bool {
        let reached = |(number, ticks): (usize, u64)| self.all[number].cpu.ticks() >= ticks;
        self.step_target.is_some_and(reached)
    }

    /// The round that is under way, to be kept with the processors.
    pub(crate) fn round(&self) -> Option<Round> {
        self.round
    }
}

impl Vcpu {
    /// A turn, or as much of it as `left` instructions are; [`Round::turn_end`] says whether there
    /// is more of it.
    fn run_slice(
        &mut self,
        board: &mut Board,
        round: &mut Round,
        left: u64,
        (turns, even): (&Turns, u64),
    ) -> Exit {
        let end = match round.slice_limit {
            Some(end) => end,
            None => {
                // Who had its turn before may have sent it an INIT.
                self.handle_init_and_sipi(board.lapic_mut(round.number));
                if self.activity != Activity::Runs {
                    return Exit::Halt;
                }
                board.switch_to(round.number, self.cpu.ticks(), round.runnable);
                // Alone, it waits for a device, whose time comes no sooner.
                self.cpu.set_pause_exit(round.runnable > 1);
                turns.end(round.number, self.cpu.ticks(), even)
            }
        };
        let budget = (end - self.cpu.ticks()).min(left);
        let slice_end = self.cpu.ticks() + budget;
        let exit = self.cpu.run(board, budget);
        let waits = exit != Exit::Deadline
            || self.cpu.has_paused()
            || board.was_due()
            || self.cpu.ticks() < slice_end && !self.cpu.has_stop();
        let is_over = waits || self.cpu.ticks() >= end;
        round.slice_limit = (!is_over).then_some(end);
        round.was_forced = is_over && !waits;
        board.set_retired(self.cpu.ticks());
        if exit == Exit::Halt {
            self.activity = Activity::Halted {
                maskable: self.is_interruptible(),
                // One that it has not taken is blocked.
                nmi: !board.lapic(round.number).has_nmi(),
            };
        }
        exit
    }

    /// Where its turn has ended.
    fn switch(&self, round: Round) -> Switch {
        Switch {
            processor: u8::try_from(round.number).expect("eight at most"),
            ticks: self.cpu.ticks(),
            rip: self.cpu.registers().rip,
            is_forced: round.was_forced,
        }
    }
}
