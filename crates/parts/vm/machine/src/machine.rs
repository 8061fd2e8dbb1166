//! A complete VM as one value, for programs that boot a kernel and interact with it.

mod builder;
mod checkpoint;
mod fork;
mod output;
mod pretranslator;
mod running;
mod saved;
mod shell;
mod steps;
mod unfinished;

use std::io;
use std::time::{Duration, Instant};

use guest_boot::StartState;
use guest_boot::kernel::{KernelImage, Ram};
use pc_board::{Board, Outcome, memory::ResidentMemory};

use crate::dbt::DbtEngine;
use crate::engine::MachineEngine;
use crate::snapshot::MachineStateError;
use crate::stop::{EngineError, Stop};
use builder::Guest;
pub(crate) use output::{ConsoleLog, TextSearch};

pub use builder::{BuildError, MachineBuilder};
pub use pretranslator::Pretranslator;
pub use running::{Running, RunningError};
pub use steps::Progress;
pub use unfinished::{Reason, Unfinished};

/// A virtual PC: vCPUs, memory, devices and console output.
///
/// By [default](MachineBuilder::time), runs are deterministic: idle time is skipped, the clock
/// starts in the year 2000 and the RNG has a fixed seed. Input sent between calls of
/// [`run_until`](Self::run_until) therefore reaches the guest at the same instruction in every run.
///
/// `Machine` uses the emulator. `Machine<Engine>` uses the [engine](MachineBuilder::engine)
/// selected when it is built.
#[derive(Debug)]
pub struct Machine<E = DbtEngine> {
    engine: E,
    board: Board,
    ram: Ram,
    output: ConsoleLog,
    /// Console offset at which the next search starts.
    read: usize,
    ended: Option<Stop>,
    /// Why the engine cannot continue.
    failure: Option<EngineError>,
    limit: Duration,
    /// Host time spent running.
    spent: Duration,
}

impl Machine {
    /// Returns a builder for a machine that boots `kernel`.
    #[must_use]
    pub fn builder(kernel: KernelImage) -> MachineBuilder {
        MachineBuilder::new(Guest::Kernel(kernel))
    }

    /// Returns a builder for a machine that starts in state `start` with existing `ram`, from a
    /// [`Loader`](crate::kernel::Loader) or a
    /// [snapshot](crate::snapshot::SavedMachine::allocate_ram).
    #[must_use]
    pub fn loaded(ram: Ram, start: StartState) -> MachineBuilder {
        MachineBuilder::new(Guest::Loaded(ram, start))
    }

    /// Wraps an existing engine and board. Output goes to the board's console and is not captured.
    #[must_use]
    pub fn of_parts(engine: DbtEngine, board: Board) -> Self {
        let ram = engine.ram().clone();
        Self {
            engine,
            board,
            ram,
            output: ConsoleLog::default(),
            read: 0,
            ended: None,
            failure: None,
            limit: Duration::MAX,
            spent: Duration::ZERO,
        }
    }
}

impl<E: MachineEngine> Machine<E> {
    /// Runs until the guest prints `text`. The search starts after the previous match.
    ///
    /// # Errors
    ///
    /// If the guest terminates or the time limit expires first. The error includes the last console
    /// lines.
    pub fn run_until(&mut self, text: &str) -> Result<(), Unfinished> {
        let mut wanted = TextSearch::new(text, self.read);
        let mut ended = None;
        loop {
            if let Some(end) = self.output.find(&mut wanted) {
                self.read = end;
                return Ok(());
            }
            if let Some(reason) = ended {
                return Err(self.unfinished_error(text, reason));
            }
            // Search once more after a stop: the final output may contain the text.
            ended = self.run_slice();
        }
    }

    /// Runs until the guest terminates, and returns the reason.
    ///
    /// # Errors
    ///
    /// If the time limit expires or the engine fails. The error includes the last console lines.
    pub fn run_to_end(&mut self) -> Result<Stop, Unfinished> {
        loop {
            match self.run_slice() {
                None => {}
                Some(Reason::Ended(stop)) => return Ok(stop),
                Some(reason) => return Err(self.unfinished_error("its end", reason)),
            }
        }
    }

    /// Runs until the guest terminates, or returns [`Stop::TimeLimit`] after `time` of host time.
    ///
    /// # Errors
    ///
    /// If the engine fails.
    pub fn run(&mut self, time: Duration) -> Result<Stop, EngineError> {
        if let Some(stop) = self.ended {
            return Ok(stop);
        }
        let began = Instant::now();
        let stop = self.engine.run_for_time(&mut self.board, time);
        self.spent += began.elapsed();
        self.ended = stop
            .as_ref()
            .ok()
            .copied()
            .filter(|stop| *stop != Stop::TimeLimit);
        stop
    }

    /// Sends `text` to the serial console.
    pub fn type_text(&mut self, text: &str) {
        self.board.push_input(text.as_bytes());
    }

    /// The serial console's output. Output before the last 64 MiB may have been dropped.
    #[must_use]
    pub fn console(&self) -> String {
        self.output.text()
    }

    /// The stop reason, if the guest has terminated.
    #[must_use]
    pub fn ended(&self) -> Option<Stop> {
        self.ended
    }

    /// The value that the guest wrote to the debug-exit port (0xf4), if any.
    #[must_use]
    pub fn exit_code(&self) -> Option<u32> {
        match self.board.outcome() {
            Some(Outcome::DebugExit(code)) => Some(code),
            _ => None,
        }
    }

    /// The engine error that ended [`run_until`](Self::run_until) or a similar method, if any.
    #[must_use]
    pub fn failure(&self) -> Option<&EngineError> {
        self.failure.as_ref()
    }

    /// The devices.
    #[must_use]
    pub fn board(&self) -> &Board {
        &self.board
    }

    /// Mutable access to the devices, for example to press the power button.
    pub fn board_mut(&mut self) -> &mut Board {
        &mut self.board
    }

    /// The guest's memory.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// How much guest memory is resident on the host.
    ///
    /// # Errors
    ///
    /// If the host does not report it.
    pub fn resident_memory(&self) -> io::Result<ResidentMemory> {
        ResidentMemory::of(&self.ram)
    }

    /// The engine.
    #[must_use]
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Borrows the engine and board together. Clears the cached stop reason and failure; the next
    /// run determines them again.
    pub fn parts_mut(&mut self) -> (&mut E, &mut Board) {
        (self.ended, self.failure) = (None, None);
        (&mut self.engine, &mut self.board)
    }

    /// Splits the machine into its engine and board.
    #[must_use]
    pub fn into_parts(self) -> (E, Board) {
        (self.engine, self.board)
    }

    /// A handle to the console log, so that it can be rolled back with the machine.
    pub(crate) fn output(&self) -> ConsoleLog {
        self.output.clone()
    }

    /// Runs for a few milliseconds. Returns why the guest cannot continue, if it cannot.
    fn run_slice(&mut self) -> Option<Reason> {
        if let Some(stop) = self.ended {
            return Some(Reason::Ended(stop));
        }
        if self.spent >= self.limit {
            return Some(Reason::TimeLimit(self.limit));
        }
        let began = Instant::now();
        let ran = self.engine.run_slice(&mut self.board);
        self.spent += began.elapsed();
        match ran {
            Ok(ended) => {
                self.ended = ended;
                ended.map(Reason::Ended)
            }
            Err(error) => {
                self.failure = Some(error);
                Some(Reason::Failed)
            }
        }
    }

    fn unfinished_error(&self, wanted: &str, reason: Reason) -> Unfinished {
        let mut unfinished = self.output.unfinished_error(wanted, reason);
        if let Some(error) = &self.failure {
            unfinished.output += &format!("\n{error}");
        }
        unfinished
    }
}

#[cfg(test)]
mod tests;
