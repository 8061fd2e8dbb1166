//! Record and replay: logging a machine's external inputs, and reproducing the run from the log.

mod bound;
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

pub use bound::WithMachine;
pub use output_queue::Output;
pub use replay::{Replay, ReplayOutcome};
pub use replicated::{Divergence, LogSegment, Replicated, RunOutcome, SyncPoint};
pub use reverse::{ReverseOutcome, Travel};
use wire::{EventLog, RecordedWire};

/// Logs a machine's external inputs. All of them must pass through it: keys, buttons, and frames
/// from nondeterministic networks (see [`wire`](Self::wire)). Time is handled automatically.
#[derive(Debug)]
pub struct Recording {
    source: Rc<RefCell<EventLog>>,
}

impl Recording {
    /// Starts a log at the machine's current state.
    #[must_use]
    pub fn new(header: &Header) -> Self {
        let source = EventLog::Recorder(Recorder::new(header));
        Self {
            source: Rc::new(RefCell::new(source)),
        }
    }

    /// Wraps a network backend so that incoming frames are logged.
    #[must_use]
    pub fn wire(&self, inner: Box<dyn Wire>) -> Box<dyn Wire> {
        Box::new(RecordedWire::new(Rc::clone(&self.source), Some(inner)))
    }

    /// Runs until the guest stops the machine, or for `limit` of host time. Idle time follows the
    /// host clock.
    pub fn run(&mut self, engine: &mut DbtEngine, board: &mut Board, limit: Duration) -> Stop {
        engine.assert_can_replay();
        engine.run_recorded(board, limit)
    }

    /// Types on the guest's console.
    pub fn type_in(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: &[u8]) {
        self.record_idle_time(engine, board);
        let event = Event::Input { port: 0, bytes };
        self.record(engine, board, &event);
        type_on_console(board, bytes);
    }

    /// Sends input to [COM4](crate::devices::SerialPort::com4), if present.
    pub fn type_on_com4(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: &[u8]) {
        self.record_idle_time(engine, board);
        let event = Event::Input { port: COM4, bytes };
        self.record(engine, board, &event);
        board.push_input_on("COM4", bytes);
    }

    /// Sets the target size of the [balloon](Board::add_balloon), if present, in bytes.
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

    /// Logs the current position, so that replay reaches it even if the recording process dies.
    /// Costs 30 bytes.
    pub fn note_position(&mut self, engine: &DbtEngine, board: &Board) {
        self.record(engine, board, &Event::Reached);
    }

    /// Ends the log with a hash of the whole machine, which a replay compares.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn end(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<u64, MachineStateError> {
        let digest = SavedMachine::digest_live_machine(engine, board)?;
        self.record(engine, board, &Event::Digest(digest));
        self.record(engine, board, &Event::End);
        Ok(digest)
    }

    /// Returns the log bytes produced since the last call. A log can be replayed as far as it was
    /// stored.
    #[must_use]
    pub fn take(&mut self) -> Vec<u8> {
        match &mut *self.source.borrow_mut() {
            EventLog::Recorder(recorder) => recorder.take(),
            EventLog::Replayer(_) => Vec::new(),
        }
    }

    /// Logs and applies the time that an idle guest has slept so far.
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

/// Delivers a logged input event to the device that `port` identifies.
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

/// The machine's instruction count and guest time.
fn position(engine: &DbtEngine, board: &Board) -> Pos {
    Pos::at(engine.ticks(), board.now())
}

/// Sends input to the virtio console if there is one, otherwise to the serial console.
pub fn type_on_console(board: &mut Board, bytes: &[u8]) {
    let typed = board.with_device(|terminal: &mut VirtioSlot<VirtioTerminal>| {
        terminal.device_mut().push_input(bytes);
    });
    if typed.is_none() {
        board.push_input(bytes);
    }
}

/// The log's input port for balloon targets. Port 0 is the console.
const BALLOON: u32 = 1;
/// The log's input port for COM4.
const COM4: u32 = 2;

#[cfg(test)]
mod tests;
