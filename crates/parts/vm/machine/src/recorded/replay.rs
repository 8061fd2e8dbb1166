//! Replaying a log.

use std::cell::RefCell;
use std::rc::Rc;

use pc_board::{Board, Wire};
use vm_replay::{Ending, Event, Header, Mark, OpenError, Pos, Recorder, Replayer};
use x86_dbt::debug::StopReason;

use super::wire::{EventLog, RecordedWire};
use super::{position, replay_input};
use crate::dbt::DbtEngine;
use crate::snapshot::{MachineStateError, SavedMachine};
use crate::stop::Stop;

/// Delivers logged inputs to a machine at their recorded instruction counts.
#[derive(Debug)]
pub struct Replay {
    source: Rc<RefCell<EventLog>>,
    /// Whether the machine keeps running, without input, after the end of the log.
    runs_past_end: bool,
    /// Whether the log was recorded when INVLPG invalidated only 4 KiB of a large page. Replay must
    /// do the same, because TLB contents are part of the digests and the guest may have used the
    /// stale entries.
    has_legacy_invlpg: bool,
}

/// The reason that a replay returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplayOutcome {
    /// The replay can continue.
    Paused,
    /// A breakpoint or a watchpoint was hit.
    Break(StopReason),
    /// The guest stopped the machine.
    Stopped(Stop),
    /// The log ends here.
    End {
        /// Whether the machine's state matches the recorded digest, or `None` if the log has no
        /// digest.
        same: Option<bool>,
    },
    /// Execution diverged from the recording at about this tick.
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
    /// If `log` is not a valid recording.
    pub fn new(log: Vec<u8>) -> Result<Self, OpenError> {
        let replayer = Replayer::new(log)?;
        let has_legacy_invlpg = replayer.version() < (1, 2);
        let source = EventLog::Replayer(Box::new(replayer));
        let source = Rc::new(RefCell::new(source));
        let runs_past_end = false;
        Ok(Self {
            source,
            runs_past_end,
            has_legacy_invlpg,
        })
    }

    /// An empty replay, in which the machine runs indefinitely without input.
    #[must_use]
    pub fn of_nothing() -> Self {
        let replayer = Replayer::new(Recorder::new(&Header::default()).take());
        let source = EventLog::Replayer(Box::new(replayer.expect("a log that was just begun")));
        Self {
            source: Rc::new(RefCell::new(source)),
            runs_past_end: true,
            has_legacy_invlpg: false,
        }
    }

    /// A network backend that delivers the recorded frames.
    #[must_use]
    pub fn wire(&self) -> Box<dyn Wire> {
        Box::new(RecordedWire::new(Rc::clone(&self.source), None))
    }

    /// Replays until instruction count `ticks`, a stop or the end of the log.
    ///
    /// # Errors
    ///
    /// If the machine cannot be compared with the log.
    pub fn run_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
    ) -> Result<ReplayOutcome, MachineStateError> {
        self.play_to(engine, board, ticks, false)
    }

    /// Like [`run_to`](Self::run_to), but with `exactly`, multiple vCPUs may stop mid-round.
    pub(super) fn play_to(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
        exactly: bool,
    ) -> Result<ReplayOutcome, MachineStateError> {
        engine.assert_can_replay();
        let mut same = None;
        while engine.ticks() < ticks {
            let next = self.peek();
            let goal = match next {
                None if self.runs_past_end => Pos::at(ticks, 0),
                None => return Ok(ReplayOutcome::End { same }),
                Some(next) if next.ticks > ticks => Pos::at(ticks, 0),
                Some(next) => next,
            };
            // Stop mid-round only at the caller's target, because events were recorded at round
            // boundaries.
            let exactly = exactly && Some(goal) != next;
            set_legacy_invlpg(engine, self.has_legacy_invlpg);
            let stop = engine.run_to(board, (goal.ticks, goal.ns), exactly);
            set_legacy_invlpg(engine, false);
            if let Some(stop) = stop {
                // Report the stop only after replaying all events at this position, such as the
                // final digest.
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
            if let Some(compared) = self.replay_next_event(engine, board)? {
                same = Some(compared);
                if !compared {
                    return Ok(ReplayOutcome::End { same });
                }
            }
        }
        Ok(ReplayOutcome::Paused)
    }

    /// The current log position, to store with a snapshot.
    #[must_use]
    pub fn mark(&self) -> Mark {
        self.source.borrow().mark()
    }

    /// Seeks to a position returned by [`mark`](Self::mark).
    pub fn go_to(&mut self, mark: &Mark) {
        if let EventLog::Replayer(replayer) = &mut *self.source.borrow_mut() {
            // Cannot fail for a mark from this log.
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

    /// How the log ends. Truncation inside an event counts as damage, because recorders write
    /// complete events.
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

    /// Replays the next event. For a digest, returns whether the machine's state matches.
    fn replay_next_event(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<Option<bool>, MachineStateError> {
        match play_next(&self.source, board) {
            Some(Hash::Digest(digest)) => {
                let mut is_same = SavedMachine::digest_live_machine(engine, board)? == digest;
                if !is_same && triple_faults_next(engine, board) {
                    is_same = SavedMachine::digest_live_machine(engine, board)? == digest;
                }
                Ok(Some(is_same))
            }
            _ => Ok(None),
        }
    }
}

fn set_legacy_invlpg(engine: &mut DbtEngine, is_enabled: bool) {
    for cpu in engine.all_processors() {
        cpu.mmu_mut().set_legacy_invlpg(is_enabled);
    }
}

/// Executes the next instruction and returns whether it triple-faulted. A triple fault takes no
/// tick, so the states before and after it share one log position.
fn triple_faults_next(engine: &mut DbtEngine, board: &mut Board) -> bool {
    let here = engine.ticks();
    let stop = engine.run_to(board, (here + 1, 0), true);
    stop == Some(Stop::Shutdown) && engine.ticks() == here
}

/// A logged hash to verify during replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hash {
    Digest(u64),
    Output(u64),
    Check(u64),
}

/// Consumes the next event: delivers an input to the board, or returns a hash for the caller to
/// verify.
pub(super) fn play_next(source: &RefCell<EventLog>, board: &mut Board) -> Option<Hash> {
    let mut source = source.borrow_mut();
    let EventLog::Replayer(replayer) = &mut *source else {
        return None;
    };
    // Release the borrow before calling the board, which may poll the recorded network.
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
