//! A thread for each vCPU.

use std::io;
use std::time::{Duration, Instant};

use pc_board::Board;

use super::DbtEngine;
use crate::processors::Workers;
use crate::stop::{EngineError, Stop};

/// An error enabling vCPU threads.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ThreadsError {
    /// A thread cannot be spawned.
    #[error("cannot start a thread for each of the guest's processors")]
    Host(#[from] io::Error),
    /// The vCPUs cannot be created.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// If the guest clock lags by more than this at the start of a run, the VM is assumed to have been
/// paused, and the clock does not catch up.
const PAUSE: Duration = Duration::from_millis(100);

impl DbtEngine {
    /// Runs the vCPUs in parallel, one host thread each. Guest time then follows the host clock,
    /// and runs are not deterministic. Call before the first run.
    ///
    /// This affects only [`run`](Self::run). Instruction-counted runs, which recordings and
    /// debuggers use, stay time-sliced on one thread.
    ///
    /// # Errors
    ///
    /// If the threads or vCPUs cannot be created.
    pub fn with_threads(mut self) -> Result<Self, ThreadsError> {
        self.pinned = self.pinned.clone().in_parallel().with_outside_writes();
        let cpuid = self.cpuid.clone();
        let mut engine = self.with_cpuid(cpuid)?;
        engine.workers = Some(Workers::new(engine.processors.cpus().count())?);
        Ok(engine)
    }

    /// Whether each vCPU has a thread of its own.
    #[must_use]
    pub fn has_threads(&self) -> bool {
        self.workers.is_some()
    }

    /// Runs the vCPUs in parallel. Returns `None` if they have no threads.
    pub(super) fn run_parallel(&mut self, board: &mut Board, limit: Duration) -> Option<Stop> {
        let end = Instant::now() + limit;
        let late = self.late(board);
        if self.workers.is_some() && late > PAUSE && !self.can_catch_up_in_one_jump(late) {
            self.resume(board);
        }
        let workers = self.workers.as_mut()?;
        let port_time = board.port_time();
        // Port accesses take real time here, so charge no virtual time.
        board.set_port_time(0);
        let (stop, busy) = (self.processors).run_parallel(workers, board, (self.started, end));
        board.set_port_time(port_time);
        self.busy += busy;
        Some(stop)
    }
}
