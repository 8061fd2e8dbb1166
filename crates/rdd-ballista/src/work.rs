//! Runs a stage in an executor: builds the job again, and runs its tasks on the received blocks.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use datafusion::error::DataFusionError;
use rdd::block::{Block, Output};
use rdd::lineage::{RddId, ShuffleId};
use rdd::runner::{FetchError, Job, TaskEnv};
use rdd::scheduler::StageId;
use rdd::{Objects, Storage, StorageLevel};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::Error;
use crate::registry::Registry;
use crate::rows::{NO_SHUFFLE, Row};

/// The description of a stage that is sent to executors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Work {
    pub(crate) job: String,
    pub(crate) arguments: Vec<u8>,
    pub(crate) fingerprint: u64,
    pub(crate) stage: usize,
    /// The shared object store, and the folder of this run in it.
    pub(crate) store: String,
    /// Shuffles whose blocks are in the store.
    pub(crate) stored: Vec<u64>,
    /// For each partition of the shuffle that this stage writes, a token that Ballista's hash
    /// partitioning sends to that partition. Empty if the blocks are written to the store.
    pub(crate) tokens: Vec<i32>,
}

impl Work {
    /// Runs the tasks of the given rows.
    pub(crate) fn run(
        &self,
        registry: &Registry,
        rows: BTreeMap<u32, Vec<Row>>,
    ) -> Result<Vec<Row>, Error> {
        let job = registry.job(&self.job, &self.arguments)?;
        if job.fingerprint() != self.fingerprint {
            return Err(Error::OtherLineage {
                name: self.job.clone(),
            });
        }
        let made = job.with_stack(|| self.run_tasks(&job, rows));
        made.map_err(|error| DataFusionError::External(error.into()))?
    }

    fn run_tasks(&self, job: &Job, rows: BTreeMap<u32, Vec<Row>>) -> Result<Vec<Row>, Error> {
        let store: Arc<dyn Storage> = Arc::new(open(&self.store)?);
        let mut made = Vec::new();
        for (partition, rows) in rows {
            let env = Env {
                work: self,
                partition: partition as usize,
                store: &*store,
                blocks: rows
                    .into_iter()
                    .map(|row| ((row.shuffle, row.map), row.block))
                    .collect(),
            };
            let (outputs, _) = job
                .run_task(StageId(self.stage), partition as usize, &env)
                .map_err(|source| Error::Task {
                    stage: self.stage,
                    name: job.name(StageId(self.stage)).to_owned(),
                    partition: partition as usize,
                    source,
                })?;
            made.extend(self.output_rows(job, partition, &outputs, &*store)?);
        }
        Ok(made)
    }

    fn output_rows(
        &self,
        job: &Job,
        partition: u32,
        outputs: &[Output],
        store: &dyn Storage,
    ) -> Result<Vec<Row>, Error> {
        let row = |reduce: u32, shuffle, token, block| Row {
            shuffle,
            map: partition,
            reduce,
            token,
            block,
        };
        let Some(shuffle) = job.shuffle(StageId(self.stage)) else {
            let results = outputs.iter();
            return Ok(results
                .map(|output| row(partition, NO_SHUFFLE, 0, output.bytes()))
                .collect());
        };
        if self.tokens.is_empty() {
            for (reduce, output) in outputs.iter().enumerate() {
                let name = self.block_name(shuffle, partition as usize, reduce);
                store
                    .write(&name, &output.bytes())
                    .map_err(|source| self.store_error(source))?;
            }
            return Ok(vec![row(partition, NO_SHUFFLE, 0, Vec::new())]);
        }
        let blocks = (0u32..).zip(outputs).zip(&self.tokens);
        Ok(blocks
            .map(|((reduce, output), token)| row(reduce, shuffle.0, *token, output.bytes()))
            .collect())
    }

    /// The folder of this job's blocks in the store. It depends on the job's name and arguments.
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

    fn block_name(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> String {
        format!("{}/shuffle-{}/{map}-{reduce}", self.folder(), shuffle.0)
    }

    fn persisted_partition_name(&self, rdd: RddId, partition: usize) -> String {
        format!("{}/rdd-{}/{partition}", self.folder(), rdd.0)
    }

    fn store_error(&self, source: io::Error) -> Error {
        Error::Store {
            url: self.store.clone(),
            source,
        }
    }
}

pub(crate) fn open(url: &str) -> Result<Objects, Error> {
    Objects::at(url).map_err(|source| Error::Store {
        url: url.to_owned(),
        source,
    })
}

struct Env<'a> {
    work: &'a Work,
    partition: usize,
    store: &'a dyn Storage,
    blocks: HashMap<(u64, u32), Vec<u8>>,
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let gone = FetchError {
            shuffle,
            map,
            reduce,
            source: None,
        };
        if self.work.stored.contains(&shuffle.0) {
            let name = self.work.block_name(shuffle, map, reduce);
            return match self.store.read(&name) {
                Ok(bytes) => Ok(Block::Bytes(bytes.into())),
                Err(_) => Err(gone),
            };
        }
        let found = u32::try_from(map)
            .ok()
            .filter(|_| reduce == self.partition)
            .and_then(|map| self.blocks.get(&(shuffle.0, map)));
        found
            .map(|bytes| Block::Bytes(bytes.as_slice().into()))
            .ok_or(gone)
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
