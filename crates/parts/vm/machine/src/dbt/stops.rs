//! Running with a callback for debug stops.

use std::time::Instant;

use pc_board::Board;
use x86_dbt::ExitReason;
use x86_dbt::debug::StopReason;

use super::DbtEngine;
use super::run::IDLE_SKIP_COST;
use crate::stop::Stop;

impl DbtEngine {
    /// Like [`run_for`](Self::run_for), but calls `handle` with the vCPU's index at each
    /// [debug stop](x86_dbt::debug::StopReason). All vCPUs are paused during the call.
    pub fn run_with_stops(
        &mut self,
        board: &mut Board,
        instructions: u64,
        handle: &mut dyn FnMut(&mut Self, usize, StopReason),
    ) -> Option<Stop> {
        let entered = Instant::now();
        let stop = self.handle_stops(board, instructions, handle);
        self.busy += entered.elapsed();
        stop
    }

    fn handle_stops(
        &mut self,
        board: &mut Board,
        instructions: u64,
        handle: &mut dyn FnMut(&mut Self, usize, StopReason),
    ) -> Option<Stop> {
        let mut left = instructions;
        while left > 0 {
            let before = self.processors.ticks();
            let exit = self.processors.run(board, left);
            left = left.saturating_sub(self.processors.ticks() - before);
            while self.processors.has_stopped()
                && let Some(reason) = self.processors.take_stop()
            {
                handle(self, self.processors.last_stopped_vcpu(), reason);
            }
            if let Some(stop) = self.stop_or_skip_idle(board, exit) {
                return Some(stop);
            }
            if exit == ExitReason::Halt {
                left = left.saturating_sub(IDLE_SKIP_COST);
            }
        }
        None
    }
}
