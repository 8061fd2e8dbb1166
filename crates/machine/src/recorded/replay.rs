//! A machine that goes by a log.

use std::cell::RefCell;
use std::rc::Rc;

use pc_board::{Board, Wire};
use vm_replay::{Ending, Event, Header, Mark, OpenError, Pos, Recorder, Replayer};
use x86_dbt::StopReason;

use super::wire::{EventLog, RecordedWire};
use super::{position, replay_input};
use crate::dbt::DbtEngine;
use crate::snapshot::{MachineStateError, SavedMachine};
use crate::stop::Stop;

/// Gives a machine what came to another one, at the same instructions.
#[derive(Debug)]
pub struct Replay {
    source: Rc<RefCell<EventLog>>,
    /// The machine runs on without input after the end of the log.
    runs_past_end: bool,
}

/// How far a machine has come by its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplayOutcome {
    /// The replay can continue.
    Paused,
    /// A breakpoint or a watchpoint was hit.
    Break(StopReason),
    /// The guest has stopped the machine, as it had then.
    Stopped(Stop),
    /// The log ends here.
    End {
        /// Whether the machine is what it was then, if the log can tell.
        same: Option<bool>,
    },
    /// The machine goes another way than it went then, from about this tick on.
    Diverged {
        /// Instructions since the start.
        ticks: u64,
    },
}

impl Replay {
    /// Opens a log.
    ///
    /// # Errors
    ///
    /// When it is none.
    pub fn new(log: Vec<u8>) -> Result<Self, OpenError> {
        let source = EventLog::Replayer(Box::new(Replayer::new(log)?));
        let source = Rc::new(RefCell::new(source));
        let runs_past_end = false;
        Ok(Self {
            source,
            runs_past_end,
        })
    }

    /// A log in which nothing ever comes: the machine runs on by itself.
    #[must_use]
    pub fn of_nothing() -> Self {
        let replayer = Replayer::new(Recorder::new(&Header::default()).take());
        let source = EventLog::Replayer(Box::new(replayer.expect("a log that was just begun")));
        Self {
            source: Rc::new(RefCell::new(source)),
            runs_past_end: true,
        }
    }

    /// The network that was recorded.
    #[must_use]
    pub fn wire(&self) -> Box<dyn Wire> {
        Box::new(RecordedWire::new(Rc::clone(&self.source), None))
    }

    /// Runs up to `ticks` instructions since the start, or as far as it comes before.
    ///
    /// # Errors
    ///
    /// When the machine cannot be compared with the log.
    pub fn run_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
    ) -> Result<ReplayOutcome, MachineStateError> {
        self.play_to(engine, board, ticks, false)
    }

    /// The same; `exactly` there, several processors may be in the middle of a round.
    pub(super) fn play_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
        exactly: bool,
    ) -> Result<ReplayOutcome, MachineStateError> {
        let mut same = None;
        while engine.ticks() < ticks {
            let next = self.peek();
            let goal = match next {
                None if self.runs_past_end => Pos::at(ticks, 0),
                None => return Ok(ReplayOutcome::End { same }),
                Some(next) if next.ticks > ticks => Pos::at(ticks, 0),
                Some(next) => next,
            };
            // What came to the machine came at the end of a round.
            let exactly = exactly && Some(goal) != next;
            if let Some(stop) = engine.run_to(board, (goal.ticks, goal.ns), exactly) {
                // The log may have a last word on it.
                if next.is_none_or(|next| next != position(engine, board)) {
                    return Ok(ReplayOutcome::Stopped(stop));
                }
            }
            if let Some(reason) = engine.processors.take_stop() {
                return Ok(ReplayOutcome::Break(reason));
            }
            if Some(goal) != next || engine.processors.has_reached_step_target() {
                return Ok(ReplayOutcome::Paused);
            }
            if position(engine, board) != goal {
                return Ok(ReplayOutcome::Diverged {
                    ticks: engine.ticks(),
                });
            }
            if let Some(compared) = self.play(engine, board)? {
                same = Some(compared);
                if !compared {
                    return Ok(ReplayOutcome::End { same });
                }
            }
        }
        Ok(ReplayOutcome::Paused)
    }

    /// How much has been played, to be kept with a snapshot of the machine.
    #[must_use]
    pub fn mark(&self) -> Mark {
        self.source.borrow().mark()
    }

    /// Goes to where a snapshot was taken.
    pub fn go_to(&mut self, mark: &Mark) {
        if let EventLog::Replayer(replayer) = &mut *self.source.borrow_mut() {
            // It has been there, so the log has it.
            let _ = replayer.go_to(mark);
        }
    }

    /// The tick of the last event, where the recorded run ended.
    #[must_use]
    pub fn last_tick(&self) -> u64 {
        match &*self.source.borrow() {
            EventLog::Recorder(_) => 0,
            EventLog::Replayer(replayer) => replayer.ending().0.ticks,
        }
    }

    /// Why the log ends where it does. One that breaks off inside of an event is damaged: recorders
    /// write whole ones.
    #[must_use]
    pub fn ending(&self) -> Ending {
        match &*self.source.borrow() {
            EventLog::Recorder(_) => Ending::Cut,
            EventLog::Replayer(replayer) => match (replayer.ending().1, replayer.unreadable()) {
                (Ending::Cut, Some(at)) => Ending::Damaged(at),
                (ending, _) => ending,
            },
        }
    }

    fn peek(&mut self) -> Option<Pos> {
        self.source.borrow_mut().peek()
    }

    /// Gives the machine its next event; whether it is what it was, if that is the event.
    fn play(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<Option<bool>, MachineStateError> {
        match play_next(&self.source, board) {
            Some(Hash::Digest(digest)) => {
                let mut is_same = SavedMachine::digest_of(engine, board)? == digest;
                if !is_same && triple_faults_next(engine, board) {
                    is_same = SavedMachine::digest_of(engine, board)? == digest;
                }
                Ok(Some(is_same))
            }
            _ => Ok(None),
        }
    }
}

/// Whether the next instruction ends the machine by a triple fault. Such an instruction is not
/// counted, so that a log has the machine before and after it at one position.
fn triple_faults_next(engine: &mut DbtEngine, board: &mut Board) -> bool {
    let here = engine.ticks();
    let stop = engine.run_to(board, (here + 1, 0), true);
    stop == Some(Stop::Shutdown) && engine.ticks() == here
}

/// What a log says to compare a machine by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hash {
    Digest(u64),
    Output(u64),
    Check(u64),
}

/// Takes the next event of a log. What came to the machine comes to it again; a hash is for the
/// caller.
pub(super) fn play_next(source: &RefCell<EventLog>, board: &mut Board) -> Option<Hash> {
    let mut source = source.borrow_mut();
    let EventLog::Replayer(replayer) = &mut *source else {
        return None;
    };
    // A device that gets something may ask its network: the log must be free by then.
    match replayer.play()?.1 {
        Event::Input { port, bytes } => {
            let bytes = bytes.to_vec();
            drop(source);
            replay_input(board, port, &bytes);
        }
        Event::Idle { until } => {
            drop(source);
            board.skip_idle_to(until);
        }
        Event::Button => {
            drop(source);
            board.press_power_button();
        }
        Event::Digest(hash) => return Some(Hash::Digest(hash)),
        Event::Output { hash } => return Some(Hash::Output(hash)),
        Event::Check(hash) => return Some(Hash::Check(hash)),
        _ => {}
    }
    None
}
