//! Primary-backup replication: the backup replays the primary's log and can take over
//! transparently.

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

/// One replica of a primary-backup pair.
///
/// The primary calls [`run`](Self::run) and periodically emits a [`LogSegment`]. The backup starts
/// from a snapshot taken at a [sync point](Self::sync_point), [replays](Self::follow) the segments,
/// and [takes over](Self::take_over) if the primary fails. `vm_replay`'s `Primary` and `Backup`
/// decide when to release output and which replica survives.
#[derive(Debug)]
pub struct Replicated {
    recording: Recording,
    output_queue: OutputQueue,
    point: SyncPoint,
    /// The hashes of recent state checks by sequence number, for diagnosing divergence.
    compared: VecDeque<(u64, StateHashes)>,
}

/// The log position at which a backup joins. Store it with the snapshot, for example in its
/// [file](crate::snapshot::SavedMachine::write).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SyncPoint {
    header: Header,
    mark: Mark,
    pos: Pos,
    /// Running hash of all output.
    hash: u64,
    /// Number of state checks so far; the next is due at guest time `check_at`.
    checks: u64,
    check_at: u64,
}

/// The events and output since the previous segment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSegment {
    /// The event count and machine position at the end of the segment.
    pub log: Progress,
    /// The log's new bytes.
    pub bytes: Vec<u8>,
    /// Guest output, to be released only after the backup acknowledges the log up to here.
    pub outputs: Vec<Output>,
}

/// The result of [`Replicated::run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOutcome {
    /// The machine can continue.
    GoesOn,
    /// The guest was idle and the host thread slept. The machine can continue.
    Slept,
    /// The guest has stopped the machine.
    Ended(Stop),
}

/// A mismatch between the backup and the primary.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Divergence {
    /// Replay reached a different position.
    #[error("the backup reached {found} but the primary was at {expected}")]
    Position {
        /// The primary's position.
        expected: Pos,
        /// The backup's position.
        found: Pos,
    },
    /// The guest's output differs.
    #[error("the output differs from the other machine's before {0}")]
    Output(Pos),
    /// The network backend was polled a different number of times.
    #[error("the machine polled its network more or less often than the other before {0}")]
    Network(Pos),
    /// The log is incomplete or corrupt.
    #[error("the other machine's log cannot be played: {0}")]
    Log(Ending),
    /// A state check failed. [`Replicated::differences`] on the primary names the components.
    #[error("the machine's state differs from the other's at {at}")]
    State {
        /// The position of the check.
        at: Pos,
        /// The sequence number of the state check that failed.
        check: u64,
        /// The backup's per-component hashes.
        parts: Vec<u32>,
    },
    /// The state cannot be hashed.
    #[error("the machine cannot be compared: {0}")]
    Unknown(String),
}

impl Replicated {
    /// Creates a primary that logs from the first instruction. `header` is as for a [`Recording`].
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

    /// Wraps a network backend: incoming frames are logged, and outgoing frames are diverted to
    /// [`LogSegment::outputs`].
    #[must_use]
    pub fn wire(&self, network: Box<dyn Wire>) -> Box<dyn Wire> {
        let source = Rc::clone(&self.recording.source);
        Box::new(RecordedWire::with_held_output(
            source,
            network,
            self.output_queue.clone(),
        ))
    }

    /// A serial console backend that writes to [`LogSegment::outputs`].
    #[must_use]
    pub fn console(&self) -> Console {
        Box::new(self.output_queue.clone())
    }

    /// Runs up to `ticks` instructions, or until the guest is idle. An idle guest with no pending
    /// output then sleeps for up to `max_sleep` of host time.
    pub fn run(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        ticks: u64,
        max_sleep: Duration,
    ) -> RunOutcome {
        engine.assert_can_replay();
        match engine.run_until_idle(board, ticks) {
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

    /// Whether the guest has produced output since the last segment.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.output_queue.is_empty()
    }

    /// Ends the current log segment and returns it, to be sent to the backup.
    ///
    /// # Errors
    ///
    /// If the machine's state cannot be hashed.
    pub fn part(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<LogSegment, MachineStateError> {
        let outputs = self.output_queue.take();
        if !outputs.is_empty() {
            self.point.hash = extend_output_hash(self.point.hash, &outputs);
            let hash = self.point.hash;
            let event = Event::Output { hash };
            self.recording.record(engine, board, &event);
        }
        if board.now() >= self.point.check_at {
            let parts = StateHashes::from_machine(engine, board, self.point.checks)?;
            let event = Event::Check(parts.hash());
            self.recording.record(engine, board, &event);
            self.compared.push_back((self.point.checks, parts));
            if self.compared.len() > RETAINED_CHECKS {
                self.compared.pop_front();
            }
            self.point.schedule_next_check(board.now());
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

    /// Returns the position at which a backup restored from the current state can
    /// [join](Self::join_at). Call [`part`](Self::part) immediately before, so that the next
    /// segment starts here.
    #[must_use]
    pub fn sync_point(&self, engine: &DbtEngine, board: &Board) -> SyncPoint {
        SyncPoint {
            mark: self.mark(),
            pos: position(engine, board),
            ..self.point.clone()
        }
    }

    /// Becomes a backup at `point`. The machine must have been restored from the primary's snapshot
    /// at that point.
    pub fn join_at(&mut self, point: &SyncPoint) -> Progress {
        // Switch to replaying, and discard the events and output that were recorded while the board
        // was built.
        let replayer = Replayer::joining(&point.header, &point.mark);
        *self.recording.source.borrow_mut() = EventLog::Replayer(Box::new(replayer));
        self.output_queue.take();
        self.point = point.clone();
        Progress {
            events: point.mark.events,
            pos: point.pos,
        }
    }

    /// Replays a segment up to the primary's position, [`LogSegment::log`]. Returns the guest's
    /// outputs, each with the log's event count at that time.
    ///
    /// # Errors
    ///
    /// If the replicas have diverged. The backup is then unusable.
    pub fn follow(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        bytes: &[u8],
        log: Progress,
    ) -> Result<Vec<(u64, Output)>, Divergence> {
        engine.assert_can_replay();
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
                    self.point.hash = extend_output_hash(self.point.hash, &outputs);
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

    /// Becomes the backup of an identically configured machine that reached the same position
    /// independently. Call [`part`](Self::part) first; replay starts with the primary's next
    /// segment.
    pub fn stand_by(&mut self) {
        let mark = self.mark();
        let replayer = Replayer::joining(&self.point.header, &mark);
        *self.recording.source.borrow_mut() = EventLog::Replayer(Box::new(replayer));
    }

    /// Promotes the backup to primary at its current position, which is returned.
    pub fn take_over(&mut self, engine: &mut DbtEngine, board: &Board) -> Progress {
        let mut source = self.recording.source.borrow_mut();
        if let EventLog::Replayer(replayer) = &*source {
            let recorder = replayer.take_over();
            *source = EventLog::Recorder(recorder);
            // Resynchronize with the host clock, so that the guest clock does not try to make up
            // the time that the failover took.
            engine.set_clock(board.now());
        }
        drop(source);
        Progress {
            events: self.mark().events,
            pos: position(engine, board),
        }
    }

    /// Names the components that differ, given the backup's [`Divergence::State`]. Empty if that
    /// check is no longer retained.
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
        let parts = StateHashes::from_machine(engine, board, check);
        let parts = parts.map_err(|error| Divergence::Unknown(error.to_string()))?;
        self.point.schedule_next_check(board.now());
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
    fn schedule_next_check(&mut self, now: u64) {
        // The values may come from an untrusted snapshot, so avoid overflow panics.
        self.checks = self.checks.wrapping_add(1);
        self.check_at = now.saturating_add(CHECK_NS);
    }
}

/// Extends the running output hash.
fn extend_output_hash(before: u64, outputs: &[Output]) -> u64 {
    let next = |hash, output: &Output| XxHash3_64::oneshot_with_seed(hash, output.bytes());
    outputs.iter().fold(before, next)
}

/// The guest time between two state checks, in nanoseconds.
const CHECK_NS: u64 = 500_000_000;
/// Number of state checks retained for diagnosis.
const RETAINED_CHECKS: usize = 32;

#[cfg(test)]
mod tests;
