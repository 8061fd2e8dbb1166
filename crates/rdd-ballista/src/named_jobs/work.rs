//! Runs a task of a named job in an executor. The gateway keeps the shuffle blocks, so they outlast
//! the executor that has written them.

use std::cell::RefCell;
use std::sync::Arc;

use anyhow::{Context, Result};
use rdd::internal::block::{Block, Output};
use rdd::internal::cluster_protocol::{Blob, ByteBuf, Gateway, Request, from_bytes, to_bytes};
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{FetchError, Job, TaskEnv};
use rdd::internal::scheduler::StageId;
use rdd::{Objects, Storage, StorageLevel};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::NO_CREDENTIALS;
use super::error::Error;
use super::registry::Registry;
use crate::plan::{RunTask, Submission};

/// The description of a stage that is sent to executors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Work {
    pub(super) job: String,
    pub(super) arguments: Vec<u8>,
    pub(super) fingerprint: u64,
    pub(super) stage: usize,
    /// The shared object store, and the folder of this run in it.
    pub(super) store: String,
}

/// The block of a result task, no bytes for a map task, or the cause of a failure.
pub(super) type Report = Result<ByteBuf, String>;

#[derive(Debug)]
pub(super) struct NamedTasks {
    pub(super) registry: Arc<Registry>,
    pub(super) gateway: String,
}

impl RunTask for NamedTasks {
    fn run(self: Arc<Self>, submission: Submission, partition: u64) {
        if let Err(error) = self.run_and_report(submission, partition) {
            log::warn!("a task has sent no report: {error:#}");
        }
    }
}

impl NamedTasks {
    fn run_and_report(&self, submission: Submission, partition: u64) -> Result<()> {
        let Submission { session, number } = submission;
        let gateway = Gateway::connect_with(&self.gateway, &NO_CREDENTIALS)?;
        let mut gateway = gateway.in_session(session)?;
        // Ballista reruns the finished tasks of a lost executor, but the gateway has their blocks.
        if !gateway.call::<bool>(&Request::IsPending(number, partition))? {
            return Ok(());
        }
        let work: Work = from_bytes(&gateway.get(Blob::Stage(number))?)?;
        let result = work.run(&self.registry, partition.try_into()?, &mut gateway);
        let report: Report = result.map_err(|error| format!("{error:#}"));
        Ok(gateway.put(Blob::Report(number, partition), to_bytes(&report)?)?)
    }
}

impl Work {
    fn run(&self, registry: &Registry, partition: usize, gateway: &mut Gateway) -> Result<ByteBuf> {
        let job = registry.job(&self.job, &self.arguments)?;
        if job.fingerprint() != self.fingerprint {
            let name = self.job.clone();
            return Err(Error::OtherLineage { name }.into());
        }
        job.with_stack(|| self.run_task(&job, partition, gateway))?
    }

    fn run_task(&self, job: &Job, partition: usize, gateway: &mut Gateway) -> Result<ByteBuf> {
        let store = Objects::at(&self.store).map_err(|source| Error::Store {
            url: self.store.clone(),
            source,
        })?;
        let env = Env {
            work: self,
            job,
            stages: job.plan().len(),
            store,
            gateway: RefCell::new(gateway),
        };
        let stage = StageId(self.stage);
        let ran = job.run_task(stage, partition, &env);
        let (outputs, _) = ran.map_err(|source| Error::Task {
            stage: self.stage,
            name: job.name(stage).to_owned(),
            partition,
            source,
        })?;
        let Some(shuffle) = job.shuffle(stage) else {
            let result = outputs.first().context("the task has no result")?;
            return Ok(result.bytes().into());
        };
        for (reduce, output) in outputs.iter().enumerate() {
            let blob = env.block_blob(shuffle, partition, reduce);
            env.gateway.borrow_mut().put(blob, output.bytes())?;
        }
        Ok(ByteBuf::new())
    }

    /// The folder of this job's partitions in the store. It depends on the name and the arguments.
    fn folder(&self) -> String {
        let fingerprint = self.fingerprint.to_le_bytes();
        let asked = [
            fingerprint.as_slice(),
            self.job.as_bytes(),
            &[0],
            &self.arguments,
        ]
        .concat();
        Uuid::new_v5(&Uuid::NAMESPACE_OID, &asked).to_string()
    }

    fn persisted_partition_name(&self, rdd: RddId, partition: usize) -> String {
        format!("{}/rdd-{}/{partition}", self.folder(), rdd.0)
    }
}

struct Env<'a> {
    work: &'a Work,
    job: &'a Job,
    /// The job's number of stages.
    stages: usize,
    store: Objects,
    gateway: RefCell<&'a mut Gateway>,
}

impl Env<'_> {
    /// Gives each block of the job its own number, by interleaving the blocks of all stages.
    fn block_blob(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Blob {
        let stage = self.job.stage_of(shuffle).expect("a shuffle of this job");
        let reduces = self.job.reduces(shuffle).expect("a shuffle of this job");
        let block = map * reduces + reduce;
        Blob::Copy((block * self.stages + stage.0) as u64)
    }
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let blob = self.block_blob(shuffle, map, reduce);
        let bytes = self
            .gateway
            .borrow_mut()
            .get(blob)
            .map_err(|_| FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            })?;
        Ok(Block::Bytes(bytes.into()))
    }

    /// Persisted partitions are in the store, regardless of their storage level.
    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let bytes = self
            .store
            .read(&self.work.persisted_partition_name(rdd, partition))
            .ok()?;
        Some(Block::Bytes(bytes.into()))
    }

    fn cache(&self, rdd: RddId, partition: usize, _: StorageLevel, values: Output) {
        // Ignore errors, because a block that was not stored is recomputed.
        let _ = self.store.write(
            &self.work.persisted_partition_name(rdd, partition),
            &values.bytes(),
        );
    }
}
