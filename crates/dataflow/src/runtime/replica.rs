//! One replica: all tasks of a job on its threads. Each task processes its inputs in turn, so that
//! its output depends on the messages and not on their timing, for any number of threads.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::{Options, Protocol};

use super::Replicated;
use super::channel::Ring;
use super::stopper::{Ended, Stopper};
use crate::task::Task;
use crate::{Job, TaskError};

/// The state that replicas share.
#[derive(Debug)]
pub(super) struct Replicas {
    peers: Vec<Peer>,
    /// The agreed sequence of batches, indexed by task.
    agreed: Vec<Mutex<Agreed>>,
}

#[derive(Debug)]
struct Peer {
    /// By task: number of reads of its source.
    reads: Vec<AtomicU64>,
    /// The replica was lost, and the others must not wait for it.
    gone: AtomicBool,
}

/// The sequence of batches that all replicas read from a source: the first replica to read
/// determines the number of records of a batch. 0 is the end.
#[derive(Debug, Default)]
struct Agreed {
    batches: VecDeque<usize>,
    /// Number of batches that all replicas have read, which were removed.
    before: u64,
}

impl Replicas {
    pub(super) fn new(replicas: usize, job: &Job) -> Self {
        let peer = |_| Peer {
            reads: (0..job.tasks()).map(|_| AtomicU64::new(0)).collect(),
            gone: AtomicBool::new(false),
        };
        Self {
            peers: (0..replicas).map(peer).collect(),
            agreed: (0..job.tasks()).map(|_| Mutex::default()).collect(),
        }
    }
}

/// The state that the threads of a replica share.
pub(super) struct Replica<'a> {
    options: &'a Replicated,
    job: &'a Job,
    own: usize,
    replicas: &'a Replicas,
    stopper: Stopper,
    links: Vec<Ring>,
    /// The highest number of reads of any source.
    front: AtomicU64,
    /// By thread: the value of `front` when it had last processed all messages. Sources wait for
    /// the lowest one, or a slow thread would fall behind without limit.
    done: Vec<AtomicU64>,
}

impl<'a> Replica<'a> {
    pub(super) fn new(
        options: &'a Replicated,
        job: &'a Job,
        own: usize,
        (replicas, threads): (&'a Replicas, usize),
        stopper: Stopper,
    ) -> Self {
        // Messages that wait for their turn must not block those before them, so links have no
        // capacity limit.
        let links = job.links().iter().map(|_| Ring::new(usize::MAX));
        Self {
            options,
            job,
            own,
            replicas,
            stopper,
            links: links.collect(),
            front: AtomicU64::new(0),
            done: (0..threads).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// The threads' shares of the tasks.
    pub(super) fn threads(&self) -> Result<Vec<ReplicaThread<'_>>, TaskError> {
        let hand = |number| ReplicaThread {
            replica: self,
            number,
            tasks: Vec::new(),
            is_finished: false,
        };
        let mut hands: Vec<_> = (0..self.done.len()).map(hand).collect();
        for number in 0..self.job.tasks() {
            let options = Options {
                queue_max: usize::MAX,
                ..Options::new(Protocol::AlignedCyclic)
            };
            let mut task = Task::new(self.job, number, options, None)?;
            task.keep_empty_batches();
            let thread = number % hands.len();
            hands[thread].tasks.push(OwnedTask {
                number,
                task,
                turn: 0,
            });
        }
        Ok(hands)
    }

    fn peer(&self) -> &Peer {
        &self.replicas.peers[self.own]
    }

    fn is_lost(&self) -> bool {
        self.stopper.is_stopped() || self.peer().gone.load(Ordering::Acquire)
    }

    /// The current limit on the reads of each source.
    fn reads_max(&self) -> u64 {
        let done = self.done.iter().map(|done| done.load(Ordering::Acquire));
        done.min().unwrap_or(0).saturating_add(AHEAD)
    }

    /// Reads a source once, if no other replica is too far behind.
    fn read(&self, task: &mut OwnedTask) -> Result<bool, TaskError> {
        let reads = |peer: &Peer| peer.reads[task.number].load(Ordering::Acquire);
        let own = reads(self.peer());
        let peers = self.replicas.peers.iter();
        let alive = peers.filter(|peer| !peer.gone.load(Ordering::Acquire));
        let slowest = alive.map(reads).min().unwrap_or(own);
        if own > slowest + self.options.ahead_max {
            // Replicas advance at the speed of the slowest.
            return Ok(false);
        }
        // A replica that was lost while it held this lock had not changed the sequence yet.
        let mut agreed = self.replicas.agreed[task.number]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        while agreed.before < slowest {
            agreed.batches.pop_front();
            agreed.before += 1;
        }
        let Some(place) = own.checked_sub(agreed.before) else {
            // Another thread of this replica was lost, and the next batch was already removed.
            return Ok(false);
        };
        let place = usize::try_from(place).unwrap_or(usize::MAX);
        let known = agreed.batches.get(place).copied();
        if known.is_some() {
            drop(agreed);
            task.task.read_as(0, known)?;
        } else {
            let Some(count) = task.task.read_as(0, None)? else {
                return Ok(false);
            };
            agreed.batches.push_back(count);
        }
        self.peer().reads[task.number].store(own + 1, Ordering::Release);
        self.front.fetch_max(own + 1, Ordering::AcqRel);
        Ok(true)
    }
}

/// One thread of a replica, and its tasks.
pub(super) struct ReplicaThread<'a> {
    replica: &'a Replica<'a>,
    number: usize,
    tasks: Vec<OwnedTask>,
    is_finished: bool,
}

struct OwnedTask {
    number: usize,
    task: Task,
    /// The next input to process.
    turn: usize,
}

/// If a thread ends for any reason, the replica is lost.
impl Drop for ReplicaThread<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.replica.peer().gone.store(true, Ordering::Release);
        }
    }
}

impl ReplicaThread<'_> {
    pub(super) fn run(mut self) -> Result<Ended, TaskError> {
        let mut written = Instant::now();
        let done = &self.replica.done[self.number];
        while !self.replica.is_lost() {
            let front = self.replica.front.load(Ordering::Acquire);
            let mut moved = false;
            for task in &mut self.tasks {
                moved |= task.round(self.replica, front)?;
            }
            done.store(front, Ordering::Release);
            let finished = self.tasks.iter().all(|own| own.task.is_finished());
            if finished || written.elapsed() >= self.replica.options.interval {
                written = Instant::now();
                let mut tasks = self.tasks.iter_mut();
                tasks.try_for_each(|own| own.task.commit_rest())?;
            }
            if finished {
                done.store(u64::MAX, Ordering::Release);
                self.is_finished = true;
                return Ok(Ended::Finished);
            }
            if !moved {
                thread::sleep(PAUSE);
            }
        }
        Ok(Ended::Stopped)
    }
}

impl OwnedTask {
    /// Reads sources, or processes messages, and sends the results; returns whether there was any
    /// work.
    fn round(&mut self, replica: &Replica<'_>, front: u64) -> Result<bool, TaskError> {
        let site = replica.job.site(self.number);
        let mut moved = false;
        if self.task.reads() {
            moved |= self.read(replica, front)?;
        } else {
            for (input, &link) in site.inputs.iter().enumerate() {
                while let Some(wire) = replica.links[link].pop() {
                    self.task.arrive(0, input, wire)?;
                }
            }
            while self.receive_round_robin(site.inputs.len())? {
                moved = true;
            }
        }
        for (output, &link) in site.outputs.iter().enumerate() {
            while let Some(wire) = self.task.transmit(0, output)? {
                replica.links[link].push(wire);
            }
        }
        Ok(moved)
    }

    /// Reads once, and continues to the number of reads of the other sources: otherwise those on a
    /// thread with more work would fall behind.
    fn read(&mut self, replica: &Replica<'_>, front: u64) -> Result<bool, TaskError> {
        let reads = &replica.peer().reads[self.number];
        let mut moved = false;
        for _ in 0..AHEAD {
            let may_read = reads.load(Ordering::Acquire) < replica.reads_max();
            if !self.task.reads() || !may_read || !replica.read(self)? {
                break;
            }
            moved = true;
            if reads.load(Ordering::Acquire) >= front {
                break;
            }
        }
        Ok(moved)
    }

    /// Processes one message of each input that has not ended, in turn.
    fn receive_round_robin(&mut self, inputs: usize) -> Result<bool, TaskError> {
        for _ in 0..inputs {
            let next = (self.turn + 1) % inputs;
            if self.task.has_ended(self.turn) {
                self.turn = next;
                continue;
            }
            if !self.task.take_from(0, self.turn)? {
                return Ok(false);
            }
            self.turn = next;
            return Ok(true);
        }
        Ok(false)
    }
}

/// How many reads of its sources a replica's threads may be ahead of its slowest thread.
const AHEAD: u64 = 16;
const PAUSE: Duration = Duration::from_micros(100);
