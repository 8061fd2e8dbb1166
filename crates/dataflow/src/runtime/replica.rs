//! A replica, which runs all tasks of a job on its own threads.
//!
//! Tasks work in rounds. In a round, a source is read once, and any other task processes all that
//! its senders have produced in that round, in the order of its inputs. The output therefore
//! depends only on the agreed reads, and no input can build up a backlog.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::savepoint::SavepointError;
use chandy_lamport::{Envelope, Options, Protocol};
use parking_lot::Mutex;

use super::Replicated;
use super::activity::Activity;
use super::channel::BoundedQueue;
use super::stopper::{Ended, Stopper, savepoint_error};
use super::watchdog::call_limit;
use crate::body::message::Message;
use crate::task::{AgreedBatch, Task};
use crate::{Job, TaskError};

/// The state that replicas share.
#[derive(Debug)]
pub(super) struct Replicas {
    peers: Vec<ReplicaProgress>,
    /// The agreed sequence of batches, indexed by task.
    batch_log: Vec<Mutex<BatchLog>>,
}

#[derive(Debug)]
struct ReplicaProgress {
    /// The number of batches that each task has read from its source.
    reads: Vec<AtomicU64>,
    /// Whether the replica has failed, in which case the other replicas must not wait for it.
    has_failed: AtomicBool,
}

/// The batches that all replicas read from a source. The first replica to read a batch decides its
/// size and its splits; size 0 marks the end of input.
#[derive(Debug, Default)]
struct BatchLog {
    batches: VecDeque<AgreedRead>,
    /// The index of the first entry in `batches`. Earlier entries were removed after all replicas
    /// had read them.
    first_index: u64,
}

#[derive(Clone, Debug)]
enum AgreedRead {
    Batch(AgreedBatch),
    /// The source had no records in this round.
    Idle {
        awaits_splits: bool,
    },
}

impl Replicas {
    pub(super) fn new(replicas: usize, job: &Job) -> Self {
        let peer = |_| ReplicaProgress {
            reads: (0..job.tasks()).map(|_| AtomicU64::new(0)).collect(),
            has_failed: AtomicBool::new(false),
        };
        Self {
            peers: (0..replicas).map(peer).collect(),
            batch_log: (0..job.tasks()).map(|_| Mutex::default()).collect(),
        }
    }
}

/// The state that the threads of a replica share.
pub(super) struct Replica {
    options: Replicated,
    job: Arc<Job>,
    index: usize,
    replicas: Arc<Replicas>,
    stopper: Stopper,
    /// The messages on each link, with one element for each round.
    links: Vec<BoundedQueue<Vec<Envelope<Message>>>>,
    /// The largest number of batches that any source of this replica has read.
    frontier: AtomicU64,
    /// For each thread, the number of rounds that all its tasks have completed. Sources are
    /// throttled by the minimum, which bounds the links.
    done: Vec<AtomicU64>,
}

impl Replica {
    pub(super) fn new(
        options: &Replicated,
        job: &Arc<Job>,
        index: usize,
        (replicas, threads): (&Arc<Replicas>, usize),
        stopper: Stopper,
    ) -> Self {
        let links = job.links().iter().map(|_| BoundedQueue::new(usize::MAX));
        Self {
            options: options.clone(),
            job: job.clone(),
            index,
            replicas: replicas.clone(),
            stopper,
            links: links.collect(),
            frontier: AtomicU64::new(0),
            done: (0..threads).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Creates the replica's tasks and distributes them among its threads.
    pub(super) fn threads(self: &Arc<Self>) -> Result<Vec<ReplicaThread>, TaskError> {
        let worker = |number| ReplicaThread {
            replica: self.clone(),
            number,
            tasks: Vec::new(),
            is_finished: false,
        };
        let mut workers: Vec<_> = (0..self.done.len()).map(worker).collect();
        for number in 0..self.job.tasks() {
            let options = Options {
                queue_max: usize::MAX,
                ..Options::new(Protocol::AlignedCyclic)
            };
            let mut task = Task::load(&self.job, number, options, None)?;
            task.make_replica();
            let thread = number % workers.len();
            workers[thread].tasks.push(OwnedTask {
                number,
                task,
                next_input: 0,
                rounds: 0,
            });
        }
        Ok(workers)
    }

    fn progress(&self) -> &ReplicaProgress {
        &self.replicas.peers[self.index]
    }

    /// Makes the replica's threads end, and the other replicas continue without it.
    pub(super) fn fail(&self) {
        self.progress().has_failed.store(true, Ordering::Release);
    }

    pub(super) fn call_limit(&self) -> Duration {
        call_limit(&self.stopper)
    }

    fn is_lost(&self) -> bool {
        self.stopper.is_stopped() || self.progress().has_failed.load(Ordering::Acquire)
    }

    /// Returns the current limit on the total number of batches that each source may read.
    fn reads_max(&self) -> u64 {
        let done = self.done.iter().map(|done| done.load(Ordering::Acquire));
        done.min().unwrap_or(0).saturating_add(READ_AHEAD_MAX)
    }

    /// Reads a source once, if no other replica is too far behind.
    fn read(&self, task: &mut OwnedTask) -> Result<bool, TaskError> {
        let reads = |peer: &ReplicaProgress| peer.reads[task.number].load(Ordering::Acquire);
        let local = reads(self.progress());
        let peers = self.replicas.peers.iter();
        let alive = peers.filter(|peer| !peer.has_failed.load(Ordering::Acquire));
        let slowest = alive.map(reads).min().unwrap_or(local);
        if local > slowest.saturating_add(self.options.ahead_max) {
            // Pause reading until the slowest replica has caught up.
            return Ok(false);
        }
        let mut batch_log = self.replicas.batch_log[task.number].lock();
        // Drop the entries that every live replica has consumed.
        while batch_log.first_index < slowest {
            batch_log.batches.pop_front();
            batch_log.first_index += 1;
        }
        let Some(index) = local.checked_sub(batch_log.first_index) else {
            // Another thread has marked this replica as failed, and the other replicas have already
            // dropped the batch that it would read next.
            return Ok(false);
        };
        let index = usize::try_from(index).unwrap_or(usize::MAX);
        match batch_log.batches.get(index).cloned() {
            Some(AgreedRead::Batch(batch)) => {
                let count = batch.count;
                drop(batch_log);
                if !task.task.prefetch(batch)? {
                    return Ok(false);
                }
                task.task.read_replicated(0, Some(count))?;
            }
            Some(AgreedRead::Idle { awaits_splits }) => {
                drop(batch_log);
                task.task.repeat_idle_read(awaits_splits)?;
            }
            None => {
                let awaited_splits = task.task.awaits_splits();
                let count = task.task.read_replicated(0, None)?;
                let awaits_splits = task.task.awaits_splits();
                // Rounds stand still while all sources are idle.
                let is_behind = local < self.frontier.load(Ordering::Acquire);
                batch_log.batches.push_back(match count {
                    Some(count) => AgreedRead::Batch(task.task.polled_batch(count)),
                    None if is_behind || awaits_splits != awaited_splits => {
                        AgreedRead::Idle { awaits_splits }
                    }
                    None => return Ok(false),
                });
            }
        }
        self.progress().reads[task.number].store(local + 1, Ordering::Release);
        self.frontier.fetch_max(local + 1, Ordering::AcqRel);
        Ok(true)
    }
}

/// One thread of a replica, and its tasks.
pub(super) struct ReplicaThread {
    replica: Arc<Replica>,
    number: usize,
    tasks: Vec<OwnedTask>,
    is_finished: bool,
}

struct OwnedTask {
    number: usize,
    task: Task,
    /// The next input to process.
    next_input: usize,
    /// The number of completed rounds.
    rounds: u64,
}

/// Marks the whole replica as failed if this thread exits before finishing.
impl Drop for ReplicaThread {
    fn drop(&mut self) {
        if !self.is_finished {
            self.replica.fail();
        }
    }
}

impl ReplicaThread {
    pub(super) fn restore_outputs(&mut self) -> Result<(), TaskError> {
        let mut tasks = self.tasks.iter_mut();
        tasks.try_for_each(|owned| owned.task.restore_outputs())
    }

    pub(super) fn run(mut self, activity: &Activity) -> Result<Ended, TaskError> {
        let mut written = Instant::now();
        let done = &self.replica.done[self.number];
        while !self.replica.is_lost() {
            if self.replica.stopper.savepoint().is_some() {
                return Err(savepoint_error(SavepointError::Storage(
                    "replicas have no storage: use another runtime, or Stopper::stop",
                )));
            }
            let frontier = self.replica.frontier.load(Ordering::Acquire);
            let mut progressed = false;
            for task in &mut self.tasks {
                progressed |= task.step(&self.replica, frontier, activity)?;
            }
            // A thread that was left behind must not write to an output after the run.
            if self.replica.progress().has_failed.load(Ordering::Acquire) {
                break;
            }
            let running = self.tasks.iter().filter(|owned| !owned.task.is_finished());
            let rounds = running.map(|owned| owned.rounds).min();
            done.store(rounds.unwrap_or(u64::MAX), Ordering::Release);
            let finished = rounds.is_none();
            if finished || written.elapsed() >= self.replica.options.interval {
                written = Instant::now();
                for OwnedTask { number, task, .. } in &mut self.tasks {
                    activity.call(*number, Instant::now(), || task.commit_remaining())?;
                }
            }
            if finished {
                self.is_finished = true;
                return Ok(Ended::Finished);
            }
            if !progressed {
                thread::sleep(IDLE_SLEEP);
            }
        }
        Ok(Ended::Stopped)
    }
}

impl OwnedTask {
    /// Runs rounds until the task has caught up with `frontier`, and at least one if it can.
    /// Returns whether it has completed any.
    fn step(
        &mut self,
        replica: &Replica,
        frontier: u64,
        activity: &Activity,
    ) -> Result<bool, TaskError> {
        let before = self.rounds;
        while !self.task.is_finished() && self.rounds < frontier.max(before + 1) {
            let is_complete =
                activity.call(self.number, Instant::now(), || self.run_round(replica))?;
            if !is_complete {
                break;
            }
            for (output, &link) in replica.job.node(self.number).outputs.iter().enumerate() {
                let sent = std::iter::from_fn(|| self.task.transmit(0, output).transpose());
                replica.links[link].push(sent.collect::<Result<_, _>>()?);
            }
            self.rounds += 1;
        }
        Ok(self.rounds > before)
    }

    /// Continues the current round. Returns whether it is complete.
    fn run_round(&mut self, replica: &Replica) -> Result<bool, TaskError> {
        if self.task.is_reading() {
            Ok(self.rounds < replica.reads_max() && replica.read(self)?)
        } else {
            self.receive_round(replica)
        }
    }

    /// Continues the current round with the next inputs. Returns whether it is complete.
    fn receive_round(&mut self, replica: &Replica) -> Result<bool, TaskError> {
        while let Some(&link) = replica.job.node(self.number).inputs.get(self.next_input) {
            if !self.task.has_ended(self.next_input) {
                // Wait for this input even if others are ready, so that the order does not depend
                // on timing.
                let Some(envelopes) = replica.links[link].pop() else {
                    return Ok(false);
                };
                for envelope in envelopes {
                    self.task.arrive(0, self.next_input, envelope)?;
                    while self.task.process_input(0, self.next_input)? {}
                }
            }
            self.next_input += 1;
        }
        self.next_input = 0;
        Ok(true)
    }
}

/// Maximum number of rounds by which a source may run ahead of its replica's slowest task.
const READ_AHEAD_MAX: u64 = 16;
const IDLE_SLEEP: Duration = Duration::from_micros(100);
