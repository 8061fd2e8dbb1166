//! A cluster worker. It replays the driver's program, and runs each task on reaching the action
//! that the task belongs to.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, ThreadId};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::protocol::{
    Blob, ByteBuf, Credentials, Gateway, Invocation, WorkerRequest, WorkerSetup, from_bytes,
    read_frame, receive, send, to_bytes,
};
use super::records::{Outcome, Stage, Stored, Submission, driven_label, label};
use super::{ClusterRunner, Role, WRONG_THREAD_ERROR, worker_task};
use crate::executor::executor_error;
use crate::plan::context::ContextId;
use crate::plan::job::{Job, JobError};
use crate::plan::replay::{ReplayLog, ValueSite};
use crate::storage::block::Block;

pub(super) struct Worker {
    thread: ThreadId,
    slots: usize,
    pub(super) directory: PathBuf,
    pub(super) gateway: Mutex<Gateway>,
    executor: UnixStream,
    messages: Mutex<Receiver<Vec<u8>>>,
    progress: Mutex<Progress>,
    /// The files that this worker wrote, with their context.
    pub(super) files: Mutex<Vec<((ContextId, Stored), PathBuf)>>,
}

/// Runs a partition of a stage, and returns its encoded report. The flag says whether the stage
/// belongs to the worker's current step.
type RunTask<'a> = dyn FnMut(&Stage, bool, usize) -> io::Result<Vec<u8>> + 'a;

#[derive(Default)]
struct Progress {
    /// The next step to replay.
    step: u64,
    /// The submission and partition of a task that belongs to a later step.
    pending: Option<(u64, u64)>,
    submission: Option<(u64, Arc<Submission>)>,
}

impl Worker {
    pub(super) fn connect(socket: &Path) -> io::Result<Self> {
        let executor = UnixStream::connect(socket)?;
        let mut reader = executor.try_clone()?;
        let setup: WorkerSetup = receive(&mut reader)?;
        let gateway = Gateway::connect(&setup.gateway, &Credentials::from_env()?)?;
        let mut gateway = gateway.in_session(setup.session)?;
        let invocation: Invocation = from_bytes(&gateway.get(Blob::Invocation)?)?;
        let (sender, messages) = channel();
        thread::spawn(move || {
            while read_frame(&mut reader).is_ok_and(|message| sender.send(message).is_ok()) {}
            // The executor is gone: exit even if a task is running.
            std::process::exit(0);
        });
        Ok(Self {
            thread: thread::current().id(),
            slots: invocation.slots,
            directory: setup.directory,
            gateway: Mutex::new(gateway),
            executor,
            messages: Mutex::new(messages),
            progress: Mutex::default(),
            files: Mutex::default(),
        })
    }

    pub(super) fn call_executor<T: DeserializeOwned>(
        &self,
        request: &WorkerRequest,
    ) -> io::Result<T> {
        send(&mut &self.executor, request)?;
        from_bytes(&self.next_message()?)
    }

    fn next_message(&self) -> io::Result<Vec<u8>> {
        self.messages.lock().recv().map_err(io::Error::other)
    }

    /// Passes the tasks to `run` that belong to the current step or an earlier one. Returns when a
    /// task of a later step arrives.
    fn serve(&self, run: &mut RunTask<'_>) -> io::Result<()> {
        if thread::current().id() != self.thread {
            return Err(io::Error::other(WRONG_THREAD_ERROR));
        }
        let mut progress = self.progress.lock();
        loop {
            let (number, partition) = match progress.pending.take() {
                Some(task) => task,
                None => from_bytes(&self.next_message()?)?,
            };
            let submission = self.submission(&mut progress, number)?;
            let Submission::Stage(stage) = &*submission else {
                for (_, path) in self.files.lock().drain(..) {
                    std::fs::remove_file(path)?;
                }
                return Err(io::Error::other("injected fault"));
            };
            if stage.step > progress.step {
                progress.pending = Some((number, partition));
                return Ok(());
            }
            let index = usize::try_from(partition).map_err(io::Error::other)?;
            let report = run(stage, stage.step == progress.step, index)?;
            self.gateway
                .lock()
                .put(Blob::Report(number, partition), report)?;
            send(&mut &self.executor, &WorkerRequest::Done)?;
        }
    }

    /// Returns the encoded report of a task.
    fn run_task(&self, job: &Job, stage: &Stage, partition: usize) -> io::Result<Vec<u8>> {
        let report = job.with_stack(|| worker_task::run(self, job, stage, partition));
        to_bytes(&report.map_err(|error| error.to_string()))
    }

    /// Runs tasks of the current step until a task of a later step arrives. By then the driver has
    /// recorded the result of the current step, which is returned.
    fn advance(&self, label: &str, action: Option<&Job>) -> io::Result<Vec<u8>> {
        self.serve(&mut |stage, is_current, partition| {
            let job = action
                .filter(|_| is_current && stage.label == label)
                .ok_or_else(|| divergence_error(label, &stage.label))?;
            self.run_task(job, stage, partition)
        })?;
        let mut progress = self.progress.lock();
        let step = self.gateway.lock().get(Blob::Step(progress.step))?;
        let (recorded, bytes): (String, ByteBuf) = from_bytes(&step)?;
        if recorded != label {
            return Err(divergence_error(label, &recorded));
        }
        progress.step += 1;
        Ok(bytes.into_vec())
    }

    fn submission(&self, progress: &mut Progress, number: u64) -> io::Result<Arc<Submission>> {
        if let Some((cached, submission)) = &progress.submission
            && *cached == number
        {
            return Ok(submission.clone());
        }
        let bytes = self.gateway.lock().get(Blob::Stage(number))?;
        let submission = Arc::new(from_bytes(&bytes)?);
        progress.submission = Some((number, Arc::clone(&submission)));
        Ok(submission)
    }
}

/// Exits on failure, because returning an error would make the program diverge from the driver. The
/// executor reports the message as the task's failure.
fn or_exit<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("rdd: {error}");
        std::process::exit(1)
    })
}

fn divergence_error(here: &str, driver: &str) -> io::Error {
    io::Error::other(format!(
        "the program diverged: the worker reached {here}, the driver {driver}; get values that \
         differ between processes from Context::on_driver"
    ))
}

impl ReplayLog for Worker {
    fn step(&self, site: ValueSite, _: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>> {
        Some(or_exit(self.advance(&site.type_name, None)))
    }

    fn serve_driven_jobs(&self, build: &dyn Fn(&[u8]) -> Option<Job>) {
        let mut current: Option<Job> = None;
        or_exit(self.serve(&mut |stage, is_current, partition| {
            let diverged = |here: &str| divergence_error(here, &stage.label);
            let argument = stage.argument.as_deref().filter(|_| is_current);
            let argument = argument.ok_or_else(|| diverged("Context::drive"))?;
            // Dropping the previous job deletes its files.
            current.take_if(|job| job.argument() != Some(argument));
            let job = match &mut current {
                Some(job) => job,
                none => none.insert(build(argument).ok_or_else(|| diverged("another argument"))?),
            };
            let label = driven_label(job);
            if label != stage.label {
                return Err(diverged(&label));
            }
            self.run_task(job, stage, partition)
        }));
    }
}

impl Role for Worker {
    fn slots(&self) -> usize {
        self.slots
    }

    fn run(&self, runner: &ClusterRunner, job: &Job) -> Result<Vec<Block>, JobError> {
        let bytes = or_exit(self.advance(&label(runner, job), Some(job)));
        let outcome: Outcome = from_bytes(&bytes).map_err(executor_error)?;
        outcome.apply(runner, job)
    }

    /// Deletes the files of `stored`. This is safe because the driver is always ahead of the
    /// worker, so it no longer refers to them.
    fn remove(&self, context: ContextId, stored: Stored) {
        for (_, path) in self
            .files
            .lock()
            .extract_if(.., |(key, _)| *key == (context, stored))
        {
            // Ignore errors. The executor deletes leftover files when the session ends.
            let _ = std::fs::remove_file(path);
        }
    }
}
