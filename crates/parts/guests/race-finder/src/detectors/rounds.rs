//! Runs one scheduling round at a time, for searches with their own breakpoints and watchpoints.

use machine::Machine;
use machine::engines::DbtEngine;
use machine::x86_dbt::debug::StopReason;

use super::{Detectors, RunOutcome};

impl Detectors {
    /// Runs one scheduling round. Calls `stopped` for each vCPU stop at which the detectors found
    /// no fault.
    pub(crate) fn run_round(
        &mut self,
        machine: &mut Machine,
        stopped: &mut dyn FnMut(&Self, &mut DbtEngine, StopReason),
    ) -> RunOutcome {
        let outcome = super::run(machine, 1, false, &mut |engine, reason| {
            self.handle_stop(engine, reason).or_else(|| {
                stopped(self, engine, reason);
                None
            })
        });
        self.handle_allocator_writes(machine.parts_mut().0);
        outcome
    }

    /// Sets breakpoints at `addresses`, in addition to the detectors' own breakpoints.
    pub(crate) fn set_extra_breakpoints(&self, engine: &mut DbtEngine, addresses: &[u64]) {
        let all = [&self.breakpoints(), addresses].concat();
        for cpu in engine.all_processors() {
            cpu.debug_mut().set_breakpoints(&all);
        }
    }
}
