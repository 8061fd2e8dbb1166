//! The driver's session with the gateway. It uploads the program and records steps for workers to
//! replay.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::thread::{self, ThreadId};
use std::{env, fs, io};

use parking_lot::Mutex;

use super::protocol::{Blob, ByteBuf, Credentials, Gateway, Invocation, Request, Status, to_bytes};
use super::records::{BlockFile, Stored, Submission, label};
use super::{ClusterRunner, Role, WRONG_THREAD_ERROR, stages};
use crate::data::{RddId, ShuffleId};
use crate::executor::{MapOutputTracker, executor_error};
use crate::plan::context::ContextId;
use crate::plan::job::{Job, JobError};
use crate::plan::replay::{ReplayLog, ValueSite};
use crate::storage::block::Block;

pub(super) struct Driver {
    thread: ThreadId,
    slots: usize,
    session: Mutex<Session>,
    files: StoredFiles,
    /// Set if a step could not be recorded. Workers cannot replay past that step, so all later
    /// actions fail.
    failure: OnceLock<JobError>,
}

/// Identifies a version of a persisted dataset by context, dataset ID and cache key.
type PersistedKey = (ContextId, RddId, RddId);

/// Tracks the files that are stored on the executors.
#[derive(Default)]
pub(super) struct StoredFiles {
    pub(super) map_outputs: MapOutputTracker<BlockFile>,
    pub(super) persisted: Mutex<BTreeMap<PersistedKey, BTreeMap<usize, BlockFile>>>,
}

pub(super) struct Session {
    address: String,
    credentials: Credentials,
    number: u64,
    /// Idle connections. They stay open, because closing the first one would end the session.
    idle: Vec<Gateway>,
    pub(super) steps: u64,
    submissions: u64,
    pub(super) executors: Vec<String>,
}

impl Driver {
    pub(super) fn connect(address: &str) -> io::Result<Self> {
        let credentials = Credentials::from_env()?;
        let mut gateway = Gateway::connect(address, &credentials)?;
        let number = gateway.call(&Request::Open)?;
        let Status {
            executors, slots, ..
        } = gateway.call(&Request::Status)?;
        // Forward only `RDD_*` variables, because others may hold secrets.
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
                address: address.to_owned(),
                credentials,
                number,
                idle: vec![gateway],
                steps: 0,
                submissions: 0,
                executors,
            }),
            files: StoredFiles::default(),
            failure: OnceLock::new(),
        })
    }

    fn check(&self) -> Result<(), JobError> {
        if thread::current().id() != self.thread {
            self.failure
                .get_or_init(|| executor_error(WRONG_THREAD_ERROR));
        }
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn record(&self, label: &str, bytes: io::Result<Vec<u8>>) {
        if self.check().is_ok()
            && let Err(error) = bytes.and_then(|bytes| self.session.lock().record(label, bytes))
        {
            self.failure.get_or_init(|| executor_error(error));
        }
    }
}

impl Session {
    fn record(&mut self, label: &str, bytes: Vec<u8>) -> io::Result<()> {
        let step = to_bytes(&(label, ByteBuf::from(bytes)))?;
        let blob = Blob::Step(self.steps);
        self.gateway()?.put(blob, step)?;
        self.steps += 1;
        Ok(())
    }

    fn gateway(&mut self) -> io::Result<&mut Gateway> {
        if self.idle.is_empty() {
            let gateway = Gateway::connect(&self.address, &self.credentials)?;
            self.idle.push(gateway.in_session(self.number)?);
        }
        Ok(&mut self.idle[0])
    }

    /// Allocates a submission number and a connection to pass to [`submit`].
    pub(super) fn begin_submission(&mut self) -> io::Result<(u64, Gateway)> {
        self.gateway()?;
        self.submissions += 1;
        Ok((self.submissions, self.idle.remove(0)))
    }

    pub(super) fn end_submission(&mut self, gateway: Gateway) {
        self.idle.push(gateway);
    }

    /// Refreshes the executor list. Returns how many executors Ballista has removed since the last
    /// call.
    pub(super) fn update_executors(&mut self) -> io::Result<u64> {
        let status: Status = self.gateway()?.call(&Request::Status)?;
        let mut lost = std::mem::replace(&mut self.executors, status.executors);
        lost.retain(|executor| !self.executors.contains(executor));
        Ok(lost.len() as u64)
    }
}

/// Runs one task per partition, and returns their encoded reports.
pub(super) fn submit(
    gateway: &mut Gateway,
    number: u64,
    submission: &Submission,
    partitions: Vec<u64>,
) -> io::Result<Vec<Option<ByteBuf>>> {
    gateway.put(Blob::Stage(number), to_bytes(submission)?)?;
    gateway.call(&Request::Run(number, partitions))
}

impl ReplayLog for Driver {
    fn step(&self, site: ValueSite, make: &mut dyn FnMut() -> Vec<u8>) -> Option<Vec<u8>> {
        let steps = self.session.lock().steps;
        let mut bytes = Ok(make());
        if self.session.lock().steps != steps {
            bytes = Err(io::Error::other(
                "the closure of on_driver uses the cluster: move that part out of it",
            ));
        }
        self.record(&site.type_name, bytes);
        None
    }
}

impl Role for Driver {
    fn slots(&self) -> usize {
        self.slots
    }

    fn run(&self, runner: &ClusterRunner, job: &Job) -> Result<Vec<Block>, JobError> {
        self.check()?;
        let outcome = stages::run(runner, job, &mut self.session.lock(), &self.files);
        if job.argument().is_none() {
            self.record(&label(runner, job), to_bytes(&outcome));
        }
        outcome.apply(runner, job)
    }

    fn remove(&self, context: ContextId, stored: Stored) {
        match stored {
            Stored::Shuffle(id) => self.files.map_outputs.remove(Some(context), ShuffleId(id)),
            Stored::Persisted(id) => {
                self.files
                    .persisted
                    .lock()
                    .retain(|key, _| (key.0, key.1) != (context, RddId(id)));
            }
        }
    }
}
