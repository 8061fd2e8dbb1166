//! Recorded runs that can be replayed: all that comes to a machine from outside is written down,
//! and comes again from there.

mod bound;
mod copies;
mod output_queue;
mod replay;
mod replicated;
mod reverse;
mod state_hashes;
mod wire;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use pc_board::{Board, VirtioSlot, VirtioTerminal, Wire};
use vm_replay::{Event, Header, Pos, Recorder};

use crate::dbt::DbtEngine;
use crate::snapshot::{MachineStateError, SavedMachine};
use crate::stop::Stop;

pub use bound::On;
#[expect(deprecated, reason = "released programs have them")]
pub use copies::{MachineCopy, Placed, StateCopy};
pub use output_queue::Output;
pub use replay::{Replay, ReplayOutcome};
pub use replicated::{Divergence, LogSegment, Replicated, RunOutcome, SyncPoint};
pub use reverse::{Back, Travel};
use wire::{EventLog, RecordedWire};

/// Writes down what comes to a machine. Everything must come through it: keys, buttons, and the
/// frames of networks that have a life of their own, by [`wire`](Self::wire). Time needs nothing.
#[derive(Debug)]
pub struct Recording {
    source: Rc<RefCell<EventLog>>,
}

impl Recording {
    /// Begins a log, with the machine as it is now.
    #[must_use]
    pub fn new(header: &Header) -> Self {
        let source = EventLog::Recorder(Recorder::new(header));
        Self {
            source: Rc::new(RefCell::new(source)),
        }
    }

    /// A network whose frames are written down.
    #[must_use]
    pub fn wire(&self, inner: Box<dyn Wire>) -> Box<dyn Wire> {
        Box::new(RecordedWire::new(Rc::clone(&self.source), Some(inner)))
    }

    /// Runs until the guest stops the machine, or for `limit` of host time; a halted guest's time
    /// passes with the host's.
    pub fn run(&mut self, engine: &mut DbtEngine, board: &mut Board, limit: Duration) -> Stop {
        engine.run_recorded(board, limit)
    }

    /// Types on the guest's console.
    pub fn type_in(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: &[u8]) {
        self.record_idle_time(engine, board);
        let event = Event::Input { port: 0, bytes };
        self.record(engine, board, &event);
        type_on_console(board, bytes);
    }

    /// Types into the fourth serial port, if there is [one](crate::SerialPort::com4).
    pub fn type_on_com4(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: &[u8]) {
        self.record_idle_time(engine, board);
        let event = Event::Input { port: COM4, bytes };
        self.record(engine, board, &event);
        board.push_input_on("COM4", bytes);
    }

    /// Asks the guest to do without so many bytes of its memory, if it has a
    /// [balloon](Board::add_balloon).
    pub fn set_balloon(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: u64) {
        self.record_idle_time(engine, board);
        let event = Event::Input {
            port: BALLOON,
            bytes: &bytes.to_le_bytes(),
        };
        self.record(engine, board, &event);
        board.with_balloon(|balloon| balloon.set_target(bytes));
    }

    /// Presses the power button.
    pub fn press_power_button(&mut self, engine: &mut DbtEngine, board: &mut Board) {
        self.record_idle_time(engine, board);
        self.record(engine, board, &Event::Button);
        board.press_power_button();
    }

    /// Writes down how far the machine has come, so that a log which ends here, with its program,
    /// can be played up to here. Costs 30 bytes.
    pub fn note_position(&mut self, engine: &DbtEngine, board: &Board) {
        self.record(engine, board, &Event::Reached);
    }

    /// Ends the log with a hash of the whole machine, which a replay compares.
    ///
    /// # Errors
    ///
    /// When the machine has something that cannot be saved.
    pub fn end(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<u64, MachineStateError> {
        let digest = SavedMachine::digest_of(engine, board)?;
        self.record(engine, board, &Event::Digest(digest));
        self.record(engine, board, &Event::End);
        Ok(digest)
    }

    /// The bytes of the log since the last call. What was written to a file is safe: a log can be
    /// played as far as it goes.
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        match &mut *self.source.borrow_mut() {
            EventLog::Recorder(recorder) => recorder.take(),
            EventLog::Replayer(_) => Vec::new(),
        }
    }

    /// A guest that sleeps is woken at the time that has passed for it.
    fn record_idle_time(&mut self, engine: &mut DbtEngine, board: &mut Board) {
        if let Some(until) = engine.take_wakeup_time(board) {
            self.record(engine, board, &Event::Idle { until });
            board.skip_idle_to(until);
        }
    }

    fn record(&mut self, engine: &DbtEngine, board: &Board, event: &Event<'_>) {
        if let EventLog::Recorder(recorder) = &mut *self.source.borrow_mut() {
            recorder.record(position(engine, board), event);
        }
    }
}

/// Gives a machine again what came for a port.
fn replay_input(board: &mut Board, port: u32, bytes: &[u8]) {
    match (port, bytes.try_into()) {
        (BALLOON, Ok(target)) => {
            let target = u64::from_le_bytes(target);
            board.with_balloon(|balloon| balloon.set_target(target));
        }
        (COM4, _) => {
            board.push_input_on("COM4", bytes);
        }
        _ => type_on_console(board, bytes),
    }
}

/// Where a machine is in its run.
fn position(engine: &DbtEngine, board: &Board) -> Pos {
    Pos::at(engine.ticks(), board.now())
}

/// Types where the guest's console is: on the virtio console, if there is one.
pub fn type_on_console(board: &mut Board, bytes: &[u8]) {
    let typed = board.with_device(|terminal: &mut VirtioSlot<VirtioTerminal>| {
        terminal.device_mut().push_input(bytes);
    });
    if typed.is_none() {
        board.push_input(bytes);
    }
}

/// The port of logs that has a balloon's target. The console's is 0.
const BALLOON: u32 = 1;
/// The port of logs that is the fourth serial one.
const COM4: u32 = 2;

#[cfg(test)]
mod tests;
