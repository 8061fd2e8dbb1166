//! Two machines that look like one to their clients: one runs, and the other follows its log, ready
//! to take over.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pc_board::{Board, Console, Wire};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;
use vm_replay::{Ending, Event, Header, Mark, Pos, Progress, Replayer};

use super::output_queue::{Output, OutputQueue};
use super::replay::{Hash, play_next};
use super::state_hashes::StateHashes;
use super::wire::{EventLog, RecordedWire};
use super::{Recording, position};
use crate::dbt::{DbtEngine, SliceOutcome};
use crate::snapshot::MachineStateError;
use crate::stop::Stop;

/// One machine of a pair, in either role.
///
/// The one that leads runs by [`run`](Self::run), and gives a [`LogSegment`] of its log now and
/// then. The other is restored from what that one was at a [point](Self::sync_point) of its log,
/// [follows](Self::follow) these parts, and [leads](Self::take_over) when the first is no more.
/// `vm_replay`'s `Primary` and `Backup` decide when output may leave, and which machine takes over.
#[derive(Debug)]
pub struct Replicated {
    recording: Recording,
    output_queue: OutputQueue,
    point: SyncPoint,
    /// The latest comparisons, by number, to name what differs.
    compared: VecDeque<(u64, StateHashes)>,
}

/// Where in its log a machine is, for others that go on from there: kept with its state, such as in
/// the [file](crate::SavedMachine::write) that has that.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SyncPoint {
    header: Header,
    mark: Mark,
    pos: Pos,
    /// Of all output.
    hash: u64,
    /// Comparisons so far, and the guest's time of the next.
    checks: u64,
    check_at: u64,
}

/// What happened since the part before.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSegment {
    /// How far the log has come, and the machine.
    pub log: Progress,
    /// The log's new bytes.
    pub bytes: Vec<u8>,
    /// What the guest gave out. It may leave when all of the log up to here is acknowledged.
    pub outputs: Vec<Output>,
}

/// How a guest ran for a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOutcome {
    /// The machine can continue.
    GoesOn,
    /// The machine has slept, and can continue.
    Slept,
    /// The guest has stopped the machine.
    Ended(Stop),
}

/// Two machines that should be the same are not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Divergence {
    /// It came to another place.
    #[error("the machine came to {found} where the other was at {expected}")]
    Position {
        /// Where the other was.
        expected: Pos,
        /// Where this one is.
        found: Pos,
    },
    /// It gave out something else.
    #[error("the output differs from the other machine's before {0}")]
    Output(Pos),
    /// Its network was asked more or less often.
    #[error("the machine polled its network more or less often than the other before {0}")]
    Network(Pos),
    /// The log lacks something, or has a wrong byte.
    #[error("the other machine's log cannot be played: {0}")]
    Log(Ending),
    /// Its state is another; [`Replicated::differences`] of the other machine names what.
    #[error("the machine's state differs from the other's at {at}")]
    State {
        /// Where.
        at: Pos,
        /// The number of the comparison.
        check: u64,
        /// What this machine has, part by part.
        parts: Vec<u32>,
    },
    /// It cannot be compared.
    #[error("the machine cannot be compared: {0}")]
    Unknown(String),
}

impl Replicated {
    /// A machine that leads, from its first instruction on. `header` is as for a [`Recording`].
    #[must_use]
    pub fn new(header: &Header) -> Self {
        Self {
            recording: Recording::new(header),
            output_queue: OutputQueue::default(),
            point: SyncPoint {
                header: header.clone(),
                ..SyncPoint::default()
            },
            compared: VecDeque::new(),
        }
    }

    /// Its network cable. What comes from `network` is written down; what the guest sends there is
    /// in [`LogSegment::outputs`] instead.
    #[must_use]
    pub fn wire(&self, network: Box<dyn Wire>) -> Box<dyn Wire> {
        let source = Rc::clone(&self.recording.source);
        Box::new(RecordedWire::held(
            source,
            network,
            self.output_queue.clone(),
        ))
    }

    /// Its serial line, for the board. What the guest writes there is in [`LogSegment::outputs`].
    #[must_use]
    pub fn console(&self) -> Console {
        Box::new(self.output_queue.clone())
    }

    /// Runs for `ticks` instructions at most, and no longer than until the guest has given out
    /// something and sleeps. A guest that sleeps without lets up to `max_sleep` of the host's time pass.
    pub fn run(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
        max_sleep: Duration,
    ) -> RunOutcome {
        match engine.run_awake(board, ticks) {
            SliceOutcome::Ended(stop) => RunOutcome::Ended(stop),
            SliceOutcome::Idle if self.output_queue.is_empty() => {
                engine.sleep_to_deadline(board, Instant::now() + max_sleep);
                RunOutcome::Slept
            }
            _ => RunOutcome::GoesOn,
        }
    }

    /// Types on the guest's console.
    pub fn type_in(&mut self, engine: &mut DbtEngine, board: &mut Board, bytes: &[u8]) {
        self.recording.type_in(engine, board, bytes);
    }

    /// Whether the guest has given out something since the last part.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.output_queue.is_empty()
    }

    /// What happened since the last part, for a machine that follows.
    ///
    /// # Errors
    ///
    /// When the machine has something that cannot be compared.
    pub fn part(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<LogSegment, MachineStateError> {
        let outputs = self.output_queue.take();
        if !outputs.is_empty() {
            self.point.hash = hash(self.point.hash, &outputs);
            let hash = self.point.hash;
            let event = Event::Output { hash };
            self.recording.record(engine, board, &event);
        }
        if board.now() >= self.point.check_at {
            let parts = StateHashes::of(engine, board, self.point.checks)?;
            let event = Event::Check(parts.hash());
            self.recording.record(engine, board, &event);
            self.compared.push_back((self.point.checks, parts));
            if self.compared.len() > RETAINED_CHECKS {
                self.compared.pop_front();
            }
            self.point.count_check(board.now());
        }
        let bytes = self.recording.take();
        let pos = position(engine, board);
        let events = self.mark().events;
        Ok(LogSegment {
            log: Progress { events, pos },
            bytes,
            outputs,
        })
    }

    /// Where the machine is, for another that becomes what this one is now, and
    /// [follows](Self::join_at) from here. Take a [part](Self::part) right before: what comes after
    /// is in the next.
    #[must_use]
    pub fn sync_point(&self, engine: &DbtEngine, board: &Board) -> SyncPoint {
        SyncPoint {
            mark: self.mark(),
            pos: position(engine, board),
            ..self.point.clone()
        }
    }

    /// Follows another machine's log from `point` on, where the own machine is: it was restored
    /// from the other's state of then.
    pub fn join_at(&mut self, point: &SyncPoint) -> Progress {
        // What the board did while it was built is in no log.
        let replayer = Replayer::joining(&point.header, &point.mark);
        *self.recording.source.borrow_mut() = EventLog::Replayer(Box::new(replayer));
        self.output_queue.take();
        self.point = point.clone();
        Progress {
            events: point.mark.events,
            pos: point.pos,
        }
    }

    /// Takes a part of the other machine's log, and runs to where that one was, which is
    /// [`LogSegment::log`]. Answers what the guest gave out on the way, each with the number of
    /// events that the log had then.
    ///
    /// # Errors
    ///
    /// When the two are no longer the same. This one is of no use then.
    pub fn follow(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        bytes: &[u8],
        log: Progress,
    ) -> Result<Vec<(u64, Output)>, Divergence> {
        let to = log.pos;
        if let EventLog::Replayer(replayer) = &mut *self.recording.source.borrow_mut() {
            replayer.push(bytes);
            replayer.forget();
            match replayer.ending().1 {
                Ending::Cut | Ending::Complete => {}
                wrong => return Err(Divergence::Log(wrong)),
            }
        }
        let mut given = Vec::new();
        loop {
            let next = self.peek();
            let goal = next.map_or(to, |next| next.min(to));
            let _ = engine.run_to(board, (goal.ticks, goal.ns), false);
            let found = position(engine, board);
            if found != goal {
                let expected = goal;
                return Err(Divergence::Position { expected, found });
            }
            if next != Some(goal) {
                break;
            }
            match play_next(&self.recording.source, board) {
                Some(Hash::Output(expected)) => {
                    let outputs = self.output_queue.take();
                    self.point.hash = hash(self.point.hash, &outputs);
                    if self.point.hash != expected {
                        return Err(Divergence::Output(goal));
                    }
                    let events = self.mark().events;
                    given.extend(outputs.into_iter().map(|output| (events, output)));
                }
                Some(Hash::Check(expected)) => self.compare(engine, board, expected)?,
                _ => {}
            }
        }
        if self.mark().events != log.events {
            return Err(Divergence::Log(Ending::Cut));
        }
        if self.has_output() {
            return Err(Divergence::Output(to));
        }
        match &*self.recording.source.borrow() {
            EventLog::Replayer(replayer) => match replayer.diverged() {
                Some(pos) => Err(Divergence::Network(pos)),
                None => Ok(given),
            },
            EventLog::Recorder(_) => Ok(given),
        }
    }

    /// Follows from here on a machine that was built alike, and has come to the same place by
    /// itself. Take a [part](Self::part) before: the other's next one is the first to follow.
    pub fn stand_by(&mut self) {
        let mark = self.mark();
        let replayer = Replayer::joining(&self.point.header, &mark);
        *self.recording.source.borrow_mut() = EventLog::Replayer(Box::new(replayer));
    }

    /// Leads from now on, from where it has come by the log. Answers where that is.
    pub fn take_over(&mut self, engine: &mut DbtEngine, board: &Board) -> Progress {
        let mut source = self.recording.source.borrow_mut();
        if let EventLog::Replayer(replayer) = &*source {
            let recorder = replayer.take_over();
            *source = EventLog::Recorder(recorder);
            // Its clock stood still while no machine led, and need not catch up.
            engine.set_clock(board.now());
        }
        drop(source);
        Progress {
            events: self.mark().events,
            pos: position(engine, board),
        }
    }

    /// The names of what another machine had differently in a comparison, by what
    /// [`Divergence::State`] says of it; empty if that was long ago.
    #[must_use]
    pub fn differences(&self, check: u64, parts: &[u32]) -> Vec<String> {
        let mut compared = self.compared.iter();
        let own = compared.find(|(number, _)| *number == check);
        own.map_or_else(Vec::new, |(_, own)| own.differences(parts))
    }

    fn compare(
        &mut self,
        engine: &DbtEngine,
        board: &mut Board,
        expected: u64,
    ) -> Result<(), Divergence> {
        let check = self.point.checks;
        let parts = StateHashes::of(engine, board, check);
        let parts = parts.map_err(|error| Divergence::Unknown(error.to_string()))?;
        self.point.count_check(board.now());
        if parts.hash() != expected {
            return Err(Divergence::State {
                at: position(engine, board),
                check,
                parts: parts.hashes(),
            });
        }
        Ok(())
    }

    fn peek(&self) -> Option<Pos> {
        self.recording.source.borrow_mut().peek()
    }

    fn mark(&self) -> Mark {
        self.recording.source.borrow().mark()
    }
}

impl SyncPoint {
    fn count_check(&mut self, now: u64) {
        // A copy may come from anybody.
        self.checks = self.checks.wrapping_add(1);
        self.check_at = now.saturating_add(CHECK_NS);
    }
}

/// Goes on with the hash of all output before.
fn hash(before: u64, outputs: &[Output]) -> u64 {
    let next = |hash, output: &Output| XxHash3_64::oneshot_with_seed(hash, output.bytes());
    outputs.iter().fold(before, next)
}

/// The guest's time between two comparisons, in nanoseconds.
const CHECK_NS: u64 = 500_000_000;
/// Comparisons that are remembered.
const RETAINED_CHECKS: usize = 32;

#[cfg(test)]
mod tests;
