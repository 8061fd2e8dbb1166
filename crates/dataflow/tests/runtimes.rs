//! Runs one job in each runtime.

use std::thread;
use std::time::Duration;

use chandy_lamport::Protocol;
use dataflow::{
    Continuous, Durable, Job, Local, MicroBatch, Processes, Replicated, Stopper, TaskError,
};

use crate::processes::two_addresses;
use crate::shared_storage::SharedStorage;

#[derive(Clone, Debug)]
pub(crate) enum Runtime {
    Local(Local),
    Continuous,
    Processes,
    /// With this `reads_max`.
    MicroBatch(usize),
    Durable,
    Replicated,
}

impl Runtime {
    /// Returns the runtimes that store their state, which are all but `Replicated`.
    pub(crate) fn with_storage() -> [Self; 5] {
        [
            Self::Local(Local::new(Protocol::AlignedCyclic, 1)),
            Self::Continuous,
            Self::Processes,
            Self::MicroBatch(4),
            Self::Durable,
        ]
    }

    /// Runs a job, and returns the errors of all its processes.
    pub(crate) fn run(&self, job: &Job, storage: &SharedStorage) -> Vec<TaskError> {
        let (storage, stopper) = (storage.clone(), &Stopper::default());
        let continuous = Continuous {
            interval: Duration::from_millis(3),
            ..Continuous::new()
        };
        let error = match self {
            Self::Local(local) => local.run_on(job, &mut storage.files()).err(),
            Self::Continuous => continuous.run(job, storage, stopper).err(),
            Self::Processes => return run_processes(&continuous, job, &storage, stopper),
            Self::Durable => Durable::new(2).run(job, storage, stopper).err(),
            Self::Replicated => Replicated::new().run(job, &[]).err(),
            Self::MicroBatch(reads_max) => {
                let batches = MicroBatch {
                    context: rdd::Context::local(1).unwrap(),
                    interval: Duration::ZERO,
                    reads_max: *reads_max,
                };
                batches.run_shared(job, storage, stopper).err()
            }
        };
        Vec::from_iter(error)
    }

    /// Runs a job, and checks that a process fails with `expected` in its message or its cause.
    #[track_caller]
    pub(crate) fn assert_fails(&self, job: &Job, storage: &SharedStorage, expected: &str) {
        let errors = self.run(job, storage);
        let is_expected = |error: &TaskError| match error {
            TaskError::Io { what, source } => format!("{what}: {source}").contains(expected),
            _ => false,
        };
        assert!(errors.iter().any(is_expected), "{self:?}: {errors:?}");
    }
}

pub(crate) fn run_processes(
    continuous: &Continuous,
    job: &Job,
    storage: &SharedStorage,
    stopper: &Stopper,
) -> Vec<TaskError> {
    let addresses = two_addresses();
    let run = |own| {
        let process = Processes {
            continuous: continuous.clone(),
            addresses: addresses.clone(),
            own,
            run: 1,
            security: dataflow::Security::default(),
        };
        process.run(job, storage.clone(), stopper).err()
    };
    thread::scope(|scope| {
        let follower = scope.spawn(|| run(1));
        Vec::from_iter(run(0).into_iter().chain(follower.join().unwrap()))
    })
}
