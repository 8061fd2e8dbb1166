//! The threads of one process: workers, and one that writes snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread::Scope;
use std::time::Instant;

use super::any_storage::AnyStorage;
use super::balance::{Balance, Load};
use super::channel::Pipe;
use super::continuous::Continuous;
use super::snapshot_writer::{WriterCommand, keep};
use super::stopper::Ended;
use super::termination::Counts;
use super::worker::{Command, NO_WORKER, TaskPlacement, Worker, WorkerEvent, WorkerStatus};
use crate::{Job, Task};

/// The channels to the threads. They answer with [`WorkerEvent`].
pub(super) struct ThreadPool {
    orders: Vec<Sender<Command>>,
    /// The channels to other processes.
    others: Vec<Sender<Command>>,
    writer_commands: Sender<WriterCommand>,
    statuses: Arc<Vec<WorkerStatus>>,
    /// Number of commands sent to each worker.
    ordered: u64,
    /// The steps and nanoseconds of each task at the last check.
    seen: Vec<(u64, u64)>,
    balance: Balance,
    placement: Arc<TaskPlacement>,
    job: Arc<Job>,
}

/// This process's share of a job: some tasks with their indices, and the ends of channels, one for
/// each link.
pub(super) struct Share {
    pub(super) job: Arc<Job>,
    pub(super) tasks: Vec<(usize, Task)>,
    pub(super) pipes: Vec<Pipe>,
}

impl ThreadPool {
    /// Starts the threads.
    pub(super) fn start_threads<'scope>(
        scope: &'scope Scope<'scope, '_>,
        options: &Continuous,
        share: Share,
        storage: &'scope mut AnyStorage<'_>,
        news: &Sender<WorkerEvent>,
    ) -> Self {
        let Share { job, tasks, pipes } = share;
        let (writer_commands, writer_receiver) = mpsc::channel();
        let kept = news.clone();
        scope.spawn(move || keep(storage, &writer_receiver, &kept));
        let workers = options.workers.clamp(1, tasks.len().max(1));
        let statuses: Arc<Vec<WorkerStatus>> =
            Arc::new((0..workers).map(|_| WorkerStatus::default()).collect());
        let pipes = Arc::new(pipes);
        // Tasks with the same subtask index share a worker, so that forwarded records stay with
        // their worker.
        let mut worker_of = vec![NO_WORKER; job.tasks()];
        let mut parts: Vec<Vec<(usize, Task)>> = (0..workers).map(|_| Vec::new()).collect();
        let mut numbers: Vec<_> = tasks.iter().map(|(_, task)| task.id().subtask).collect();
        numbers.sort_unstable();
        numbers.dedup();
        for (place, mut task) in tasks {
            task.set_increments_max(options.increments_max);
            let worker = numbers.partition_point(|n| *n < task.id().subtask) % workers;
            worker_of[place] = worker;
            parts[worker].push((place, task));
        }
        let (task_senders, given): (Vec<_>, Vec<_>) = (0..workers).map(|_| mpsc::channel()).unzip();
        let none = || (0..job.tasks()).map(|_| AtomicU64::new(0)).collect();
        let placement = Arc::new(TaskPlacement {
            worker_of: worker_of.into_iter().map(AtomicUsize::new).collect(),
            steps: none(),
            nanos: none(),
            task_senders,
            over: AtomicBool::new(false),
        });
        let began = Instant::now();
        let mut orders = Vec::new();
        for (own, (tasks, given)) in parts.into_iter().zip(given).enumerate() {
            let (order, orders_out) = mpsc::channel();
            orders.push(order);
            let worker = Worker {
                job: job.clone(),
                pauses: vec![None; tasks.len()],
                stopped: vec![None; tasks.len()],
                tasks,
                pipes: pipes.clone(),
                statuses: statuses.clone(),
                own,
                placement: placement.clone(),
                given,
                early: Vec::new(),
                awaited: None,
                orders: orders_out,
                news: news.clone(),
                began,
                capacity: options.capacity,
            };
            scope.spawn(move || worker.run());
        }
        Self {
            orders,
            others: Vec::new(),
            writer_commands,
            statuses,
            ordered: 0,
            seen: vec![(0, 0); job.tasks()],
            balance: Balance::new(workers),
            placement,
            job,
        }
    }

    /// Lets a slow worker hand tasks to others.
    pub(super) fn balance(&mut self) {
        let own =
            |task: &usize| self.placement.worker_of[*task].load(Ordering::Acquire) != NO_WORKER;
        let tasks: Vec<_> = (0..self.job.tasks()).filter(own).collect();
        let mut loads = Vec::new();
        for &task in &tasks {
            let [steps, nanos] = [&self.placement.steps, &self.placement.nanos]
                .map(|counts| counts[task].load(Ordering::Relaxed));
            let before = std::mem::replace(&mut self.seen[task], (steps, nanos));
            loads.push(Load {
                operator: self.job.site(task).id.operator,
                worker: self.placement.worker_of[task].load(Ordering::Acquire),
                steps: steps - before.0,
                nanos: nanos - before.1,
            });
        }
        for (place, to) in self.balance.moves(&loads) {
            let task = tasks[place];
            self.order(Command::Hand { task, to });
        }
    }

    /// Adds other processes that receive all commands.
    #[cfg(feature = "processes")]
    pub(super) fn add_remote_processes(&mut self, others: Vec<Sender<Command>>) {
        self.others = others;
    }

    pub(super) fn order(&mut self, order: Command) {
        match order {
            Command::Completed(id) => self.send_to_writer(WriterCommand::Completed(id)),
            Command::Abort(id) => self.send_to_writer(WriterCommand::Aborted(id)),
            _ => {}
        }
        self.ordered += 1;
        // A task stays in its process.
        let others = &self.others[..];
        let others = if matches!(order, Command::Hand { .. }) {
            &[]
        } else {
            others
        };
        for receiver in self.orders.iter().chain(others) {
            // A receiver that has ended has already reported the reason.
            _ = receiver.send(order);
        }
        self.statuses.iter().for_each(WorkerStatus::wake);
    }

    pub(super) fn send_to_writer(&self, chore: WriterCommand) {
        // The snapshot writer runs as long as this channel exists.
        _ = self.writer_commands.send(chore);
    }

    /// Stops all threads. They may still send events.
    pub(super) fn shut_down(mut self, ended: Ended) {
        self.placement
            .over
            .store(ended != Ended::Finished, Ordering::Release);
        self.order(Command::Stop(ended));
    }

    /// The number of processes.
    pub(super) fn processes(&self) -> usize {
        1 + self.others.len()
    }

    /// Asks the other processes to report when they are idle, after all commands sent before.
    pub(super) fn ask(&self, round: u64) {
        for other in &self.others {
            // A process that has ended has already reported the reason.
            _ = other.send(Command::Count(round));
        }
    }

    /// The number of messages sent and received, if all workers have executed their commands and
    /// are idle.
    pub(super) fn idle_at(&self) -> Option<Counts> {
        let sum = |count: fn(&WorkerStatus) -> u64| self.statuses.iter().map(count).sum::<u64>();
        // Received messages first: a message that moves between the two reads then counts as in
        // flight.
        let received = sum(|beat| beat.received.load(Ordering::Acquire));
        let sent = sum(|beat| beat.sent.load(Ordering::Acquire));
        let idle = self.statuses.iter().all(|beat| {
            beat.executed.load(Ordering::Acquire) == self.ordered
                && beat.idle.load(Ordering::Acquire)
        });
        idle.then_some(Counts { sent, received })
    }
}
