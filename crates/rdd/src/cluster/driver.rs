//! The driver's session: uploads the program, and records its steps.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};
use std::thread::{self, ThreadId};
use std::{env, fs, io};

use super::protocol::{Blob, ByteBuf, Gateway, Invocation, Request, Status, to_bytes};
use super::records::{BlockFiles, Stored, Submission, label};
use super::{ClusterRunner, OTHER_THREAD, Role, executor_error, stages};
use crate::accumulator::locked;
use crate::block::Block;
use crate::job::{Job, JobError};
use crate::replay::ReplayLog;

pub(super) struct Driver {
    thread: ThreadId,
    slots: usize,
    session: Mutex<Session>,
    /// The files of each context.
    files: Mutex<BTreeMap<u64, BlockFiles>>,
    /// Set if a step was not recorded. Workers cannot get past it, so all later actions fail.
    failure: OnceLock<JobError>,
}

pub(super) struct Session {
    gateway: Gateway,
    pub(super) steps: u64,
    submissions: u64,
    executors: Vec<String>,
}

impl Driver {
    pub(super) fn connect(address: &str) -> io::Result<Self> {
        let mut gateway = Gateway::connect(address)?;
        gateway.call::<u64>(&Request::Open)?;
        let Status {
            executors, slots, ..
        } = gateway.call(&Request::Status)?;
        // Other variables may hold secrets.
        let variables =
            env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"RDD_"));
        let invocation = Invocation {
            arguments: env::args_os().collect(),
            variables: variables.collect(),
            directory: env::current_dir()?.into(),
            slots,
        };
        gateway.put(Blob::Invocation, to_bytes(&invocation)?)?;
        gateway.put(Blob::Program, fs::read(env::current_exe()?)?)?;
        Ok(Self {
            thread: thread::current().id(),
            slots,
            session: Mutex::new(Session {
                gateway,
                steps: 0,
                submissions: 0,
                executors,
            }),
            files: Mutex::default(),
            failure: OnceLock::new(),
        })
    }

    fn check(&self) -> Result<(), JobError> {
        if thread::current().id() != self.thread {
            self.failure.get_or_init(|| executor_error(OTHER_THREAD));
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn record(&self, label: &str, bytes: io::Result<Vec<u8>>) {
        if self.check().is_ok()
            && let Err(error) = bytes.and_then(|bytes| locked(&self.session).record(label, bytes))
        {
            self.failure.get_or_init(|| executor_error(error));
        }
    }
}

impl Session {
    fn record(&mut self, label: &str, bytes: Vec<u8>) -> io::Result<()> {
        let step = to_bytes(&(label, ByteBuf::from(bytes)))?;
        self.gateway.put(Blob::Step(self.steps), step)?;
        self.steps += 1;
        Ok(())
    }

    /// Runs tasks; returns the encoded report of each.
    pub(super) fn submit(
        &mut self,
        submission: &Submission,
        partitions: &[usize],
    ) -> io::Result<Vec<Option<ByteBuf>>> {
        self.submissions += 1;
        self.gateway
            .put(Blob::Stage(self.submissions), to_bytes(submission)?)?;
        let partitions = partitions.iter().map(|p| *p as u64).collect();
        self.gateway
            .call(&Request::Run(self.submissions, partitions))
    }

    /// The executors that Ballista has removed since the last call.
    pub(super) fn lost_executors(&mut self) -> io::Result<Vec<String>> {
        let status: Status = self.gateway.call(&Request::Status)?;
        let mut lost = std::mem::replace(&mut self.executors, status.executors);
        lost.retain(|executor| !self.executors.contains(executor));
        Ok(lost)
    }
}

impl ReplayLog for Driver {
    fn step(&self, label: &str, make: &mut dyn FnMut() -> io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let steps = locked(&self.session).steps;
        let mut bytes = make();
        if locked(&self.session).steps != steps {
            bytes = Err(io::Error::other(
                "the closure of on_driver uses the cluster: move that part out of it",
            ));
        }
        self.record(label, bytes);
        None
    }
}

impl Role for Driver {
    fn slots(&self) -> usize {
        self.slots
    }

    fn run(&self, runner: &ClusterRunner, job: &Job) -> Result<Vec<Block>, JobError> {
        self.check()?;
        let outcome = stages::run(
            runner,
            job,
            &mut locked(&self.session),
            locked(&self.files).entry(runner.number).or_default(),
        );
        self.record(&label(runner, job), to_bytes(&outcome));
        outcome.apply(runner, job)
    }

    fn forget(&self, context: u64, stored: Stored) {
        if let Some(files) = locked(&self.files).get_mut(&context) {
            files.retain(|(other, _), _| *other != stored);
        }
    }
}
