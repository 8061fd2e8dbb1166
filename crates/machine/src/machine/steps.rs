//! Running a machine of our own processor part by part, and looking into it.

use std::time::Instant;

use x86_dbt::{Cpu, StopReason, SvmCounters};

use super::Machine;
use crate::dbt::{DbtCost, SliceOutcome};
use crate::stop::Stop;

/// Why a machine does not run any more, or not yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// It has come to a stop of its [processor's](Machine::processor): a breakpoint, a watched
    /// access, a system call.
    Stopped(StopReason),
    /// The guest sleeps. [`Machine::skip_idle`] wakes it at the next deadline of a device.
    Asleep,
    /// The instructions are used up.
    Paused,
    /// The guest has ended.
    Ended(Stop),
}

impl Machine {
    /// Runs some `instructions`, and answers how the guest ended if it did. It stops at the same
    /// instruction in every run. Like [`run_until`](Self::run_until) and
    /// [`run_to_end`](Self::run_to_end) it lets idle time pass, and passes over the stops of
    /// [`processor`](Self::processor): [`advance`](Self::advance) does neither.
    pub fn run_for(&mut self, instructions: u64) -> Option<Stop> {
        if self.ended.is_none() {
            let began = Instant::now();
            self.ended = self.engine.run_for(&mut self.board, instructions);
            self.spent += began.elapsed();
        }
        self.ended
    }

    /// Runs up to `instructions`, and says why it ends: the one way to run that ends at the
    /// processor's stops and tells of them.
    pub fn advance(&mut self, instructions: u64) -> Progress {
        if let Some(stop) = self.ended {
            return Progress::Ended(stop);
        }
        // Detectors come back here a million times a second: the engine has looked at the clock.
        let before = self.engine.busy;
        let progress = self.run_to_event(instructions);
        self.spent += self.engine.busy - before;
        progress
    }

    /// Runs until the guest's clock is at `ns`, whether the guest sleeps meanwhile or not; how it
    /// ended if it did. Several processors finish their round, so that the clock may be some
    /// microseconds further then.
    pub fn run_to(&mut self, ns: u64) -> Option<Stop> {
        self.go_to(ns);
        self.ended
    }

    /// The same; whether the guest sleeps there.
    pub(crate) fn go_to(&mut self, ns: u64) -> bool {
        let began = Instant::now();
        // A single processor stops at the alarm.
        let budget = if self.board.processors() > 1 {
            1
        } else {
            u64::MAX
        };
        let mut sleeps = false;
        self.board.set_alarm(ns);
        while self.ended.is_none() && self.board.now() < ns {
            let awake = self.engine.run_awake(&mut self.board, budget);
            sleeps = awake == SliceOutcome::Idle && !self.engine.processors.is_woken(&self.board);
            match awake {
                SliceOutcome::Ended(stop) => self.ended = Some(stop),
                SliceOutcome::Idle if sleeps => {
                    let deadline = self.board.next_deadline().unwrap_or(ns);
                    self.board.skip_idle_to(deadline.min(ns));
                    sleeps = !self.engine.processors.is_woken(&self.board);
                }
                SliceOutcome::Idle | SliceOutcome::Runnable => {}
            }
        }
        self.board.set_alarm(u64::MAX);
        self.spent += began.elapsed();
        sleeps
    }

    /// Lets the time of a guest that sleeps pass, up to what wakes one of its processors; `false`
    /// if nothing ever will.
    pub fn skip_idle(&mut self) -> bool {
        self.engine.processors.skip_idle(&mut self.board)
    }

    fn run_to_event(&mut self, instructions: u64) -> Progress {
        let end = self.engine.ticks().saturating_add(instructions);
        loop {
            let left = end.saturating_sub(self.engine.ticks());
            if left == 0 {
                return Progress::Paused;
            }
            let awake = self.engine.run_awake(&mut self.board, left);
            if let SliceOutcome::Ended(stop) = awake {
                self.ended = Some(stop);
                return Progress::Ended(stop);
            }
            if self.engine.processors.has_stopped()
                && let Some(reason) = self.engine.processors.take_stop()
            {
                return Progress::Stopped(reason);
            }
            if awake == SliceOutcome::Idle {
                return Progress::Asleep;
            }
        }
    }

    /// Runs until the guest sleeps or comes to a stop, for `instructions` at most; how the guest
    /// ended if it did.
    pub fn run_awake(&mut self, instructions: u64) -> Option<Stop> {
        if self.ended.is_none()
            && let SliceOutcome::Ended(stop) = self.engine.run_awake(&mut self.board, instructions)
        {
            self.ended = Some(stop);
        }
        self.ended
    }

    /// What the guest has cost so far.
    #[must_use]
    pub fn cost(&self) -> DbtCost {
        self.engine.cost()
    }

    /// What guests of the guest have cost it so far, where it has
    /// [SVM](super::MachineBuilder::svm).
    #[must_use]
    pub fn svm_cost(&self) -> SvmCounters {
        self.engine.svm_cost()
    }

    /// The first processor: registers, coverage, and where runs stop for a debugger or a fuzzer.
    pub fn processor(&mut self) -> &mut Cpu {
        self.engine.processor()
    }
}
