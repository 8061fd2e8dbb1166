//! A worker thread, which runs a subset of a job's tasks.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use chandy_lamport::SnapshotId;
use chandy_lamport::manifest::Task as TaskId;
use metrics::Counter;

use super::activity::Activity;
use super::channel::{Endpoint, connection_error};
use super::snapshot_writer::WriteResult;
use super::stopper::Ended;
use super::termination::MessageCounts;
use crate::task::{Capture, Task, TaskEvent};
use crate::{Job, TaskError, Time};

/// Commands for workers, and for other processes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Initiate(SnapshotId),
    Abort(SnapshotId),
    Completed(SnapshotId),
    Rebase(TaskId),
    CloseCycles,
    /// Stops reading the sources, so that the records in flight run out.
    SuspendSources,
    /// Moves a task to the worker `to`.
    Migrate {
        task: usize,
        to: usize,
    },
    /// Asks a follower process for its message counts. The value is the round number of the
    /// termination detection.
    Count(
        #[cfg_attr(
            not(feature = "processes"),
            expect(dead_code, reason = "other processes are asked")
        )]
        u64,
    ),
    /// Shuts the workers down.
    Stop(
        #[cfg_attr(
            not(feature = "processes"),
            expect(dead_code, reason = "other processes are told")
        )]
        Ended,
    ),
}

/// Messages from workers.
#[derive(Debug)]
pub(super) enum WorkerEvent {
    Captured(Capture),
    Declined(SnapshotId),
    /// The result of writing a snapshot file.
    Persisted(WriteResult),
    Finished,
    /// Another process's reply to `Command::Count`. It holds the round number and the process's
    /// message counts, which are `None` if the process is busy.
    #[cfg_attr(
        not(feature = "processes"),
        expect(dead_code, reason = "there is no other process")
    )]
    CountReply(u64, Option<MessageCounts>),
    Failed(TaskError),
    /// A snapshot has blocked a task for this long.
    Paused(Duration),
    /// Another process has been asked to stop with the savepoint of this name.
    #[cfg_attr(
        not(feature = "processes"),
        expect(dead_code, reason = "there is no other process")
    )]
    SavepointRequested(String),
    /// Another process has found a call that keeps snapshots from completing.
    #[cfg_attr(
        not(feature = "processes"),
        expect(dead_code, reason = "there is no other process")
    )]
    Stalled(String),
}

/// The part of a worker's state that other threads can read.
#[derive(Debug, Default)]
pub(super) struct WorkerStatus {
    thread: OnceLock<Thread>,
    /// The numbers of messages that this worker has sent and received.
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
    /// Number of executed commands.
    pub(super) executed: AtomicU64,
    /// Whether the worker made no progress in its last round and has nothing more to send.
    pub(super) idle: AtomicBool,
    pub(super) activity: Activity,
    /// Whether the run has ended without this worker. Another run may own the outputs by now.
    pub(super) is_abandoned: AtomicBool,
}

impl WorkerStatus {
    pub(super) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

/// The state for task migration, which all workers of a process share.
#[derive(Debug)]
pub(super) struct TaskPlacement {
    /// The worker of each task in this process.
    pub(super) worker_of: Vec<AtomicUsize>,
    /// The number of steps that each task has run. `nanos` holds their total duration in
    /// nanoseconds.
    pub(super) steps: Vec<AtomicU64>,
    pub(super) nanos: Vec<AtomicU64>,
    /// The microseconds for which each task has waited for a full output.
    pub(super) backpressure: BTreeMap<usize, Counter>,
    /// For each worker, the channel on which it receives migrating tasks.
    pub(super) task_senders: Vec<Sender<(usize, Task)>>,
    /// Whether the run has been aborted. Workers then stop waiting for migrating tasks, which may
    /// never arrive.
    pub(super) is_aborted: AtomicBool,
}

/// The `worker_of` value for a task that runs in another process.
pub(super) const NO_WORKER: usize = usize::MAX;

pub(super) struct Worker {
    pub(super) job: Arc<Job>,
    /// The tasks, with their indices in the job.
    pub(super) tasks: Vec<(usize, Task)>,
    /// The channel endpoints, indexed by link.
    pub(super) endpoints: Arc<Vec<Endpoint>>,
    pub(super) statuses: Arc<Vec<WorkerStatus>>,
    pub(super) worker_index: usize,
    pub(super) placement: Arc<TaskPlacement>,
    pub(super) incoming: Receiver<(usize, Task)>,
    /// Migrating tasks that arrived before their `Migrate` command.
    pub(super) early_tasks: Vec<(usize, Task)>,
    /// A task that is migrating to this worker. Commands are held back until it arrives, so that
    /// the task does not miss any.
    pub(super) awaited_task: Option<usize>,
    pub(super) commands: Receiver<Command>,
    pub(super) event_channel: Sender<WorkerEvent>,
    pub(super) started_at: Instant,
    pub(super) capacity: usize,
    /// For each task, the longest time for which the current snapshot has blocked it.
    pub(super) pauses: Vec<Option<Duration>>,
    /// For each task, the time at which a stop-the-world snapshot paused it.
    pub(super) stopped: Vec<Option<Instant>>,
    /// By the index of a task in the job, when its last turn ended because an output was full.
    pub(super) blocked_at: Vec<Option<Instant>>,
}

impl Worker {
    pub(super) fn run(mut self) {
        // Setting the thread handle cannot fail, because no other thread sets it.
        _ = self.statuses[self.worker_index]
            .thread
            .set(thread::current());
        let event_channel = self.event_channel.clone();
        // This is unwind safe, because only the worker's channels are used after a panic.
        let result = panic::catch_unwind(AssertUnwindSafe(|| self.event_loop()));
        if let Err(error) = result.unwrap_or(Err(TaskError::Panicked)) {
            // Sending fails only while the job shuts down.
            _ = event_channel.send(WorkerEvent::Failed(error));
        }
    }

    fn event_loop(&mut self) -> Result<(), TaskError> {
        loop {
            while self.receive() {
                match self.commands.try_recv() {
                    Ok(Command::Stop(_)) | Err(TryRecvError::Disconnected) => return Ok(()),
                    Ok(command) => {
                        self.execute(command)?;
                        self.mark_busy();
                        if self.awaited_task.is_none() {
                            self.count_executed();
                        }
                    }
                    Err(TryRecvError::Empty) => break,
                }
            }
            if self.awaited_task.is_some() && self.placement.is_aborted.load(Ordering::Acquire) {
                return Ok(());
            }
            let mut progressed = false;
            for slot in 0..self.tasks.len() {
                progressed |= self.run_task(slot)?;
            }
            self.statuses[self.worker_index]
                .idle
                .store(!progressed && !self.has_more_to_send(), Ordering::Release);
            if !progressed {
                thread::park_timeout(PARK_TIMEOUT);
            }
        }
    }

    /// Returns whether a task will send without receiving anything first. A message that waits for
    /// a full channel is not counted as sent yet, so the message counts do not reveal it.
    fn has_more_to_send(&self) -> bool {
        self.tasks.iter().any(|(index, task)| {
            let mut outputs = 0..self.job.node(*index).outputs.len();
            task.is_reading() || outputs.any(|output| task.queued_output(output) > 0)
        })
    }

    fn count_executed(&self) {
        self.statuses[self.worker_index]
            .executed
            .fetch_add(1, Ordering::AcqRel);
    }

    /// Adopts the awaited task if it has arrived. Returns `false` if the worker is still waiting
    /// for it.
    fn receive(&mut self) -> bool {
        let Some(awaited_task) = self.awaited_task else {
            return true;
        };
        self.early_tasks.extend(self.incoming.try_iter());
        let index = self
            .early_tasks
            .iter()
            .position(|(task, _)| *task == awaited_task);
        if let Some(index) = index {
            self.tasks.push(self.early_tasks.swap_remove(index));
            self.pauses.push(None);
            self.stopped.push(None);
            self.awaited_task = None;
            self.count_executed();
        }
        index.is_some()
    }

    /// Handles a `Migrate` command. The current owner sends the task, and the worker `to` starts
    /// waiting for it.
    fn migrate_task(&mut self, task: usize, to: usize) {
        if let Some(slot) = self.tasks.iter().position(|(index, _)| *index == task) {
            let migrating = self.tasks.swap_remove(slot);
            self.pauses.swap_remove(slot);
            self.stopped.swap_remove(slot);
            self.blocked_at[task] = None;
            self.placement.worker_of[task].store(to, Ordering::Release);
            // Ignore send errors. They occur only if the receiver has exited, in which case it
            // reports its own error.
            _ = self.placement.task_senders[to].send(migrating);
            self.statuses[to].wake();
        }
        if to == self.worker_index {
            self.awaited_task = Some(task);
        }
    }

    fn execute(&mut self, command: Command) -> Result<(), TaskError> {
        if let Command::Migrate { task, to } = command {
            self.migrate_task(task, to);
            return Ok(());
        }
        for slot in 0..self.tasks.len() {
            self.call_task(slot, |task, now| match command {
                Command::Initiate(id) => task.initiate(now, id),
                Command::Abort(id) => task.abort(now, id),
                Command::Completed(id) => task.completed(now, id),
                Command::Rebase(id) => {
                    if id == task.id() {
                        task.rebase();
                    }
                    Ok(())
                }
                Command::CloseCycles => task.close_cycles(now),
                Command::SuspendSources => {
                    task.suspend_source();
                    Ok(())
                }
                Command::Migrate { .. } | Command::Count(_) | Command::Stop(_) => Ok(()),
            })?;
        }
        Ok(())
    }

    /// Lets a task receive messages, work, and send. Returns whether any message moved.
    fn run_task(&mut self, slot: usize) -> Result<bool, TaskError> {
        let mut progressed = self.receive_messages(slot)?;
        let (started_at, mut steps) = (Instant::now(), 0);
        let index = self.tasks[slot].0;
        if let Some(blocked_at) = self.blocked_at[index].take() {
            let micros = u64::try_from((started_at - blocked_at).as_micros());
            self.placement.backpressure[&index].increment(micros.unwrap_or(u64::MAX));
        }
        while steps < STEPS_PER_ROUND {
            progressed |= self.serialize_state(slot)?;
            // Backpressure: a task does not run while one of its forward outputs is full.
            if self.has_full_output(slot) {
                self.blocked_at[index] = Some(Instant::now());
                break;
            }
            if !self.call_task(slot, Task::work)? {
                break;
            }
            steps += 1;
        }
        if steps > 0 {
            let took = started_at.elapsed().as_nanos();
            let took = u64::try_from(took).unwrap_or(u64::MAX);
            self.placement.steps[index].fetch_add(steps, Ordering::Relaxed);
            self.placement.nanos[index].fetch_add(took, Ordering::Relaxed);
        }
        Ok(self.transmit(slot)? || progressed || steps > 0)
    }

    /// Serializes the next portion of a task's keyed state for a pending snapshot. Returns whether
    /// there was anything to serialize.
    fn serialize_state(&mut self, slot: usize) -> Result<bool, TaskError> {
        if self.tasks[slot].1.is_saving() {
            let started_at = Instant::now();
            self.call_task(slot, |task, _| Ok(task.save(BUCKETS_PER_WRITE)))?;
            let pause = &mut self.pauses[slot];
            *pause = (*pause).max(Some(started_at.elapsed()));
            return Ok(true);
        }
        if let Some(pause) = self.pauses[slot].take() {
            self.report(WorkerEvent::Paused(pause));
        }
        Ok(false)
    }

    fn receive_messages(&mut self, slot: usize) -> Result<bool, TaskError> {
        let (job, endpoints) = (self.job.clone(), self.endpoints.clone());
        let mut received = 0;
        for (input, &link) in job.node(self.tasks[slot].0).inputs.iter().enumerate() {
            while self.tasks[slot].1.has_capacity(input, self.capacity) {
                let Some(envelope) = endpoints[link].pop().map_err(connection_error)? else {
                    break;
                };
                received += 1;
                self.call_task(slot, |task, now| task.arrive(now, input, envelope))?;
                self.wake(job.links()[link].from);
            }
        }
        if received > 0 {
            self.mark_busy();
            let status = &self.statuses[self.worker_index];
            status.received.fetch_add(received, Ordering::AcqRel);
        }
        Ok(received > 0)
    }

    /// Clears the idle flag. Call this before counting received messages, so that a thread that
    /// sees the new count also sees that the worker is busy.
    fn mark_busy(&self) {
        self.statuses[self.worker_index]
            .idle
            .store(false, Ordering::Release);
    }

    fn has_full_output(&self, slot: usize) -> bool {
        let (index, task) = &self.tasks[slot];
        let mut outputs = self.job.node(*index).outputs.iter().enumerate();
        outputs.any(|(output, &link)| {
            !self.job.links()[link].is_back_edge && task.queued_output(output) >= self.capacity
        })
    }

    fn transmit(&mut self, slot: usize) -> Result<bool, TaskError> {
        let (job, endpoints) = (self.job.clone(), self.endpoints.clone());
        let mut progressed = false;
        for (output, &link) in job.node(self.tasks[slot].0).outputs.iter().enumerate() {
            let ends = job.links()[link];
            let mut sent = 0;
            while self.tasks[slot].1.queued_output(output) > 0 && endpoints[link].has_capacity() {
                let envelope = self.call_task(slot, |task, now| task.transmit(now, output))?;
                if let Some(envelope) = envelope {
                    // Count the message before sending it, so that the number of messages in flight
                    // is never underestimated.
                    let count = &self.statuses[self.worker_index].sent;
                    count.fetch_add(1, Ordering::AcqRel);
                    let parts = endpoints[link].push(envelope)?;
                    if parts > 1 {
                        count.fetch_add(parts - 1, Ordering::AcqRel);
                    }
                    sent += 1;
                }
            }
            if sent > 0 {
                self.wake(ends.to);
            }
            progressed |= endpoints[link].flush().map_err(connection_error)? || sent > 0;
        }
        Ok(progressed)
    }

    /// Wakes the worker of a task that has work.
    fn wake(&self, task: usize) {
        let worker = self.placement.worker_of[task].load(Ordering::Acquire);
        if worker != self.worker_index && worker != NO_WORKER {
            self.statuses[worker].wake();
        }
    }

    /// Runs `call` on a task and reports the task's events. Also measures how long a snapshot has
    /// blocked the task.
    fn call_task<R>(
        &mut self,
        slot: usize,
        call: impl FnOnce(&mut Task, Time) -> Result<R, TaskError>,
    ) -> Result<R, TaskError> {
        let now = Instant::now();
        let millis = u64::try_from((now - self.started_at).as_millis()).unwrap_or(u64::MAX);
        let (index, task) = &mut self.tasks[slot];
        let before = task.captures();
        let status = &self.statuses[self.worker_index];
        let result = status.activity.call(*index, now, || call(task, millis))?;
        if status.is_abandoned.load(Ordering::Acquire) {
            return Err(TaskError::io("running")(ErrorKind::Interrupted.into()));
        }
        let stopped = task.is_stopped();
        if task.captures() > before && !stopped {
            let pause = &mut self.pauses[slot];
            *pause = (*pause).max(Some(now.elapsed()));
        }
        match self.stopped[slot] {
            None if stopped => self.stopped[slot] = Some(now),
            Some(since) if !stopped => {
                self.stopped[slot] = None;
                self.report(WorkerEvent::Paused(since.elapsed()));
            }
            _ => {}
        }
        let events: Vec<_> = self.tasks[slot].1.events().collect();
        for event in events {
            self.report(match event {
                TaskEvent::Captured(capture) => WorkerEvent::Captured(capture),
                TaskEvent::Declined(id) => WorkerEvent::Declined(id),
                TaskEvent::Finished => WorkerEvent::Finished,
            });
        }
        Ok(result)
    }

    fn report(&self, event: WorkerEvent) {
        // Sending fails only while the job shuts down.
        _ = self.event_channel.send(event);
    }
}

const PARK_TIMEOUT: Duration = Duration::from_micros(500);
const STEPS_PER_ROUND: u64 = 8;
/// Minimum number of hash buckets to serialize between two batches. About half of the buckets are
/// occupied.
const BUCKETS_PER_WRITE: usize = 256;
