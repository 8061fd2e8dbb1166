//! The driver of one job: starts the worker processes, and replaces lost ones.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::{self, Child, Stdio};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};

use super::wire::{self, FromWorker, Settings, TaskDescription, ToWorker};
use super::{Processes, reports, worker};
use crate::executor::spill_directory::private_directory;
use crate::executor::{ActiveJob, Clock, Command, MapOutputTracker, Task, executor_error};
use crate::plan::job::{Job, JobError};
use crate::scheduler::{AttemptId, Event, Scheduler, WorkerId};
use crate::storage::block::Block;

/// Maximum number of worker processes started per requested worker before the job fails.
const STARTS_PER_WORKER: u32 = 8;

pub(super) fn run(executor: &Processes, job: &Job) -> Result<Vec<Block>, JobError> {
    // Worker and attempt IDs restart with each job, so each job needs its own directory.
    let directory = private_directory(executor.directory.path()).map_err(executor_error)?;
    let tracker = MapOutputTracker::default();
    let active = ActiveJob::new(job, &tracker, &executor.stats);
    let (sender, messages) = channel();
    let mut driver = Driver {
        executor,
        job,
        scheduler: active.scheduler(executor.options.limits, executor.options.seed),
        active,
        directory: directory.path().to_owned(),
        sender,
        workers: BTreeMap::new(),
        started: 0,
        clock: Clock::start(),
    };
    (0..executor.options.workers).for_each(|_| driver.start_worker());
    while !driver.active.is_over() {
        match messages.recv_timeout(driver.clock.tick_timeout(&driver.scheduler)) {
            Ok((worker, Some(message))) => driver.receive(worker, message),
            Ok((worker, None)) => driver.replace_worker(worker),
            Err(RecvTimeoutError::Timeout) => driver.handle(Event::Tick),
            Err(RecvTimeoutError::Disconnected) => unreachable!("the driver holds a sender"),
        }
    }
    let (results, updates) = driver.active.finish();
    let counted = updates
        .iter()
        .try_for_each(|updates| job.apply_updates(updates));
    counted.map_err(|_| {
        executor_error("a worker process created different accumulators than the program")
    })?;
    results
}

/// A process that is killed on drop.
struct WorkerProcess(Child);

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        // The process may be dead already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Driver<'a> {
    executor: &'a Processes,
    job: &'a Job,
    active: ActiveJob<'a, PathBuf>,
    scheduler: Scheduler,
    directory: PathBuf,
    /// Carries the workers' messages. `None` means that the worker has exited.
    sender: Sender<(WorkerId, Option<FromWorker>)>,
    workers: BTreeMap<WorkerId, WorkerProcess>,
    started: u32,
    clock: Clock,
}

impl Driver<'_> {
    /// Starts a worker process. The worker is added to the scheduler once it reports that it has
    /// built the same job as the driver.
    fn start_worker(&mut self) {
        let worker = WorkerId(self.started);
        self.started += 1;
        if let Err(error) = self.spawn(worker) {
            self.fail(&format!("cannot start a worker process: {error}"));
        }
    }

    fn spawn(&mut self, worker: WorkerId) -> io::Result<()> {
        let directory = self.worker_directory(worker);
        std::fs::create_dir(&directory)?;
        let (address, reader) = reports::Reader::create(directory.with_extension("reports"))?;
        let options = &self.executor.options;
        let settings = Settings {
            slowdown: options.faults.slow_first_worker * u32::from(worker.0 == 0),
            memory_bytes: options.memory_bytes,
            table_bytes: options.table_bytes,
            reports: address,
            values: self
                .job
                .replay_log()
                .map_or_else(Vec::new, |log| log.values()),
        };
        let mut child = process::Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env(worker::DIR_VARIABLE, &directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (stdout, sender) = (child.stdout.take().expect("piped"), self.sender.clone());
        self.workers.insert(worker, WorkerProcess(child));
        std::thread::Builder::new().spawn(move || {
            // The receiver is gone once the job has ended.
            reader.forward(stdout, |message| drop(sender.send((worker, Some(message)))));
            let _ = sender.send((worker, None));
        })?;
        self.send(worker, &ToWorker::Begin(settings));
        Ok(())
    }

    fn worker_directory(&self, worker: WorkerId) -> PathBuf {
        self.directory.join(format!("worker-{}", worker.0))
    }

    fn replace_worker(&mut self, worker: WorkerId) {
        if self.workers.remove(&worker).is_none() {
            return;
        }
        let _ = std::fs::remove_dir_all(self.worker_directory(worker));
        let event = self.active.worker_lost(worker);
        self.handle(event);
        if self.started > STARTS_PER_WORKER * self.executor.options.workers {
            self.fail(
                "worker processes keep exiting: see their messages, and call no action inside \
                 serve_if_worker",
            );
        } else if !self.active.is_over() {
            self.start_worker();
        }
    }

    fn receive(&mut self, worker: WorkerId, message: FromWorker) {
        match message {
            FromWorker::Ready { fingerprint, .. } if fingerprint != self.job.fingerprint() => {
                self.fail("a worker process built a different lineage than the program");
            }
            FromWorker::Ready { action, .. } if action != self.job.action() => self.fail(
                "the worker processes serve another action than the program runs: use collect \
                 with collect_job, or Rdd::run with Rdd::job and the same closure",
            ),
            FromWorker::Ready { .. } => self.handle(Event::WorkerJoined {
                worker,
                slots: 1,
                memory_bytes: u64::MAX,
            }),
            FromWorker::Progress { attempt, records } => self.handle(Event::Progress {
                attempt: AttemptId(attempt),
                records,
            }),
            FromWorker::Ended {
                attempt,
                records,
                outcome,
            } => {
                let outcome = outcome.map(|report| report.into_completion(records));
                let event = self.active.attempt_ended(AttemptId(attempt), outcome);
                self.handle(event);
                let finished = self.executor.counters().finished;
                if self.executor.options.faults.lose_worker_at == Some(finished) {
                    self.replace_worker(worker);
                }
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let mut actions = Vec::new();
        self.scheduler.handle(event, self.clock.now(), &mut actions);
        for action in actions {
            match self.active.apply(action) {
                Some(Command::Launch(task)) => {
                    self.send(task.worker, &ToWorker::Run(describe_task(&task)));
                }
                Some(Command::Cancel(task)) => {
                    self.send(task.worker, &ToWorker::Cancel(task.attempt.0));
                }
                None => {}
            }
        }
    }

    fn send(&mut self, worker: WorkerId, message: &ToWorker) {
        let stdin = self
            .workers
            .get_mut(&worker)
            .and_then(|worker| worker.0.stdin.as_mut());
        // A broken pipe means that the worker has died. The thread that reads its output reports
        // that.
        if let Some(Err(error)) = stdin.map(|stdin| wire::send(stdin, message))
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            self.fail(&format!("cannot write to a worker process: {error}"));
        }
    }

    fn fail(&mut self, message: &str) {
        self.active.fail(executor_error(message));
    }
}

fn describe_task(task: &Task<PathBuf>) -> TaskDescription {
    let cache_keys = task.inputs.cache_keys.iter();
    TaskDescription {
        attempt: task.attempt.0,
        stage: task.stage.0,
        partition: task.partition,
        input_version: task.inputs.version,
        map_files: task
            .inputs
            .map_outputs()
            .map(|(id, map, path)| ((id.0, map), path.clone()))
            .collect(),
        cache_keys: cache_keys.map(|(rdd, key)| (rdd.0, key.0)).collect(),
    }
}
