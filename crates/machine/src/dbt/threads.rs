//! A thread for each processor.

use std::io;
use std::time::{Duration, Instant};

use pc_board::Board;

use super::DbtEngine;
use crate::processors::Workers;
use crate::stop::{EngineError, Stop};

/// Why processors cannot have threads of their own.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ThreadsError {
    /// The host has no thread for one of them.
    #[error("cannot start a thread for each of the guest's processors")]
    Host(#[from] io::Error),
    /// The host does not let them run.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// How far a guest's clock may be behind the host's when a run begins: more is a pause.
const PAUSE: Duration = Duration::from_millis(100);

impl DbtEngine {
    /// The same machine, before it runs, with a thread of the host's for each processor, so that
    /// they run at the same time. The guest's time is the host's, and no run repeats.
    ///
    /// This is what [`run`](Self::run) does then. Runs that are counted in instructions, as
    /// recordings and debuggers need them, still take turns on one thread.
    ///
    /// # Errors
    ///
    /// [`ThreadsError`] says what the host refuses.
    pub fn with_threads(mut self) -> Result<Self, ThreadsError> {
        self.pinned = self.pinned.clone().in_parallel().with_outside_writes();
        let cpuid = self.cpuid.clone();
        let mut engine = self.with_cpuid(cpuid)?;
        engine.workers = Some(Workers::new(engine.processors.cpus().count())?);
        Ok(engine)
    }

    /// Whether each processor has a thread of its own.
    #[must_use]
    pub fn has_threads(&self) -> bool {
        self.workers.is_some()
    }

    /// Runs all processors at the same time, if they have threads.
    pub(super) fn run_parallel(&mut self, board: &mut Board, limit: Duration) -> Option<Stop> {
        let end = Instant::now() + limit;
        if self.workers.is_some() && self.late(board) > PAUSE {
            self.resume(board);
        }
        let workers = self.workers.as_mut()?;
        let port_time = board.port_time();
        // It passes by itself.
        board.set_port_time(0);
        let (stop, busy) = (self.processors).run_parallel(workers, board, (self.started, end));
        board.set_port_time(port_time);
        self.busy += busy;
        Some(stop)
    }
}
