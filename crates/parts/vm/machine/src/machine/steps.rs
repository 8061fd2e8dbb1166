//! Stepping and inspecting an emulated machine.

use std::time::Instant;

use x86_dbt::Cpu;
use x86_dbt::debug::StopReason;
use x86_dbt::internal::nested::SvmCounters;

use super::Machine;
use crate::dbt::{DbtCost, SliceOutcome};
use crate::stop::Stop;

/// The reason that [`Machine::advance`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// A [vCPU](Machine::processor) hit a debug stop: a breakpoint, watchpoint or system call.
    Stopped(StopReason),
    /// The guest is idle. [`Machine::skip_idle`] advances to the device deadline that wakes it.
    Asleep,
    /// The instruction budget is exhausted.
    Paused,
    /// The guest has ended.
    Ended(Stop),
}

impl Machine {
    /// Runs about `instructions` instructions, to a deterministic point, and returns the stop
    /// reason if the guest terminated. Like [`run_until`](Self::run_until) and
    /// [`run_to_end`](Self::run_to_end), it skips idle time and ignores the
    /// [vCPU's](Self::processor) debug stops; [`advance`](Self::advance) does neither.
    pub fn run_for(&mut self, instructions: u64) -> Option<Stop> {
        if self.ended.is_none() {
            let began = Instant::now();
            self.ended = self.engine.run_for(&mut self.board, instructions);
            self.spent += began.elapsed();
        }
        self.ended
    }

    /// Runs up to `instructions` instructions. This is the only run method that reports debug
    /// stops.
    pub fn advance(&mut self, instructions: u64) -> Progress {
        if let Some(stop) = self.ended {
            return Progress::Ended(stop);
        }
        // Reuse the engine's timing instead of reading the clock again, because detectors call this
        // a million times per second.
        let before = self.engine.busy;
        let progress = self.run_to_event(instructions);
        self.spent += self.engine.busy - before;
        progress
    }

    /// Runs until the guest clock reaches `ns`, and returns the stop reason if the guest
    /// terminated. Multiple vCPUs finish their round, which may overshoot by some microseconds.
    pub fn run_to(&mut self, ns: u64) -> Option<Stop> {
        self.run_to_and_check_idle(ns);
        self.ended
    }

    /// Like [`run_to`](Self::run_to), but returns whether the guest is idle afterwards.
    pub(crate) fn run_to_and_check_idle(&mut self, ns: u64) -> bool {
        let began = Instant::now();
        // A single vCPU stops exactly at the alarm, so it needs no budget. Multiple vCPUs run one
        // round at a time.
        let budget = if self.board.processors() > 1 {
            1
        } else {
            u64::MAX
        };
        let mut sleeps = false;
        self.board.set_alarm(ns);
        while self.ended.is_none() && self.board.now() < ns {
            let awake = self.engine.run_until_idle(&mut self.board, budget);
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

    /// Skips idle time until a vCPU wakes. Returns `false` if nothing can wake the guest.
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
            let awake = self.engine.run_until_idle(&mut self.board, left);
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

    /// Runs up to `instructions` instructions, until the guest idles or hits a debug stop. Returns
    /// the stop reason if it terminated.
    pub fn run_awake(&mut self, instructions: u64) -> Option<Stop> {
        if self.ended.is_none()
            && let SliceOutcome::Ended(stop) =
                self.engine.run_until_idle(&mut self.board, instructions)
        {
            self.ended = Some(stop);
        }
        self.ended
    }

    /// Execution statistics so far.
    #[must_use]
    pub fn cost(&self) -> DbtCost {
        self.engine.cost()
    }

    /// Statistics of nested [SVM](super::MachineBuilder::svm) guests.
    #[must_use]
    pub fn svm_cost(&self) -> SvmCounters {
        self.engine.svm_cost()
    }

    /// The BSP, for access to registers, coverage and debug stops.
    pub fn processor(&mut self) -> &mut Cpu {
        self.engine.processor()
    }
}
