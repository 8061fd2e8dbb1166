//! A whole machine as one value: for tests and programs that boot a kernel and talk to it.

mod builder;
mod checkpoint;
mod fork;
mod output;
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
pub use running::{Running, RunningError};
pub use steps::Progress;
pub use unfinished::{Reason, Unfinished};

/// A PC with its guest: processors, memory, devices, and what it has printed.
///
/// Unless it is [built](MachineBuilder::time) otherwise, a run repeats to the instruction: idle
/// time passes at once, the clock starts at the year 2000 and random numbers at a seed. So what is
/// done between two calls of [`run_until`](Self::run_until) comes to the guest at the same point of
/// each run.
///
/// A `Machine` runs on our own processor. `Machine<Engine>` is one whose
/// [engine](MachineBuilder::engine) is chosen when it is built.
#[derive(Debug)]
pub struct Machine<E = DbtEngine> {
    engine: E,
    board: Board,
    ram: Ram,
    output: ConsoleLog,
    /// How much of the output was waited for already.
    read: usize,
    ended: Option<Stop>,
    /// Why the engine cannot continue.
    failure: Option<EngineError>,
    limit: Duration,
    /// Host time spent running.
    spent: Duration,
}

impl Machine {
    /// Describes a machine that starts `kernel`.
    #[must_use]
    pub fn builder(kernel: KernelImage) -> MachineBuilder {
        MachineBuilder::new(Guest::Kernel(kernel))
    }

    /// Describes a machine whose guest is in `ram` already, by a [`Loader`](crate::kernel::Loader)
    /// or from a [saved machine](crate::SavedMachine::allocate_ram), and begins in `start`.
    #[must_use]
    pub fn loaded(ram: Ram, start: StartState) -> MachineBuilder {
        MachineBuilder::new(Guest::Loaded(ram, start))
    }

    /// A machine of an engine and its board, for programs that have put those together by hand. Its
    /// console is where the board has it.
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
    /// Runs until the guest prints `text`, after what was waited for before.
    ///
    /// # Errors
    ///
    /// When the guest ends without, or the time is up: with its last lines.
    pub fn run_until(&mut self, text: &str) -> Result<(), Unfinished> {
        let mut wanted = TextSearch::new(text, self.read);
        let mut ended = None;
        loop {
            if let Some(end) = self.output.find(&mut wanted) {
                self.read = end;
                return Ok(());
            }
            if let Some(reason) = ended {
                return Err(self.unfinished(text, reason));
            }
            // What it prints last may be it.
            ended = self.run_slice();
        }
    }

    /// Runs until the guest ends, and answers how.
    ///
    /// # Errors
    ///
    /// When the time is up: with its last lines.
    pub fn run_to_end(&mut self) -> Result<Stop, Unfinished> {
        loop {
            match self.run_slice() {
                None => {}
                Some(Reason::Ended(stop)) => return Ok(stop),
                Some(reason) => return Err(self.unfinished("its end", reason)),
            }
        }
    }

    /// Runs until the guest ends, or for `time` of the host's, which is [`Stop::TimeLimit`].
    ///
    /// # Errors
    ///
    /// When the engine cannot run the guest any further.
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

    /// Types on the serial line.
    pub fn type_text(&mut self, text: &str) {
        self.board.push_input(text.as_bytes());
    }

    /// All that the guest has printed on the serial line; of more than 64 MiB, the end.
    #[must_use]
    pub fn console(&self) -> String {
        self.output.text()
    }

    /// How the guest has ended, if it has.
    #[must_use]
    pub fn ended(&self) -> Option<Stop> {
        self.ended
    }

    /// What the guest wrote to the debug-exit port (0xf4), if it has.
    #[must_use]
    pub fn exit_code(&self) -> Option<u32> {
        match self.board.outcome() {
            Some(Outcome::DebugExit(code)) => Some(code),
            _ => None,
        }
    }

    /// Why the engine could not run the guest any further, if [`run_until`](Self::run_until) or its
    /// kind came to that.
    #[must_use]
    pub fn failure(&self) -> Option<&EngineError> {
        self.failure.as_ref()
    }

    /// The devices.
    #[must_use]
    pub fn board(&self) -> &Board {
        &self.board
    }

    /// The devices, to press a button or to do something with one of your own.
    pub fn board_mut(&mut self) -> &mut Board {
        &mut self.board
    }

    /// The guest's memory.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// How much of the host's memory the guest's takes.
    ///
    /// # Errors
    ///
    /// When the host does not say.
    pub fn resident_memory(&self) -> io::Result<ResidentMemory> {
        ResidentMemory::of(&self.ram)
    }

    /// The engine.
    #[must_use]
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// The engine and the devices, for what takes both. Whether the guest has ended, the next run
    /// finds out anew.
    pub fn parts_mut(&mut self) -> (&mut E, &mut Board) {
        (self.ended, self.failure) = (None, None);
        (&mut self.engine, &mut self.board)
    }

    /// The engine and the devices, for what a whole machine does not offer.
    #[must_use]
    pub fn into_parts(self) -> (E, Board) {
        (self.engine, self.board)
    }

    /// What the guest prints, to revert it with the machine.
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

    fn unfinished(&self, wanted: &str, reason: Reason) -> Unfinished {
        let mut unfinished = self.output.unfinished(wanted, reason);
        if let Some(error) = &self.failure {
            unfinished.output += &format!("\n{error}");
        }
        unfinished
    }
}

#[cfg(test)]
mod tests;
