//! Checkpoints: a dataset is written to storage, so that its ancestors are no longer needed.
//!
//! A checkpoint consists of one block per partition and a manifest that lists the blocks. Each
//! block's name includes its digest. The manifest is written last and commits the checkpoint.

use std::any::type_name;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::data::Data;
use crate::files::save::random_name;
use crate::plan::context::Context;
use crate::plan::job::{Job, JobError};
use crate::plan::partitioner::PartitionerId;
use crate::plan::rdd::Rdd;
use crate::storage::batch::in_batches;
use crate::storage::block::{
    Block, BlockError, check, codec_error, decode, digest, encode, encode_checkpoint, has_schema,
};
use crate::storage::output::Output;
use crate::storage::task::{TaskContext, TaskError};

/// Storage for checkpoints. It must outlive the workers.
pub trait Storage: Send + Sync {
    /// Stores `bytes` under `name`, atomically and durably. Replaces any existing data with that
    /// name.
    ///
    /// # Errors
    ///
    /// If the data cannot be written.
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Reads the data stored under `name`.
    ///
    /// # Errors
    ///
    /// If the data cannot be read; [`io::ErrorKind::NotFound`] if it does not exist.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Removes the data stored under `name`.
    ///
    /// # Errors
    ///
    /// If the data cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Manifest {
    element: String,
    /// The digest of each partition's block.
    digests: Vec<u64>,
}

impl Manifest {
    fn read(storage: &dyn Storage, name: &str) -> Result<Self, JobError> {
        let failed = |message: String| JobError::Checkpoint {
            name: name.to_owned(),
            message,
        };
        let bytes = storage
            .read(&manifest_name(name))
            .map_err(|error| failed(error.to_string()))?;
        let mut manifests: Vec<Self> = decode(&bytes).map_err(|error| failed(error.to_string()))?;
        manifests
            .pop()
            .filter(|manifest| !manifest.digests.is_empty())
            .ok_or_else(|| failed("the manifest lists no partitions".to_owned()))
    }
}

impl<T: Data> Rdd<T> {
    /// Computes this dataset and writes it to `storage` under `name`. Returns a dataset that reads
    /// the checkpoint. The new dataset has the same partitioner and no ancestors.
    ///
    /// Unlike in Spark, this runs a job immediately. If other jobs also use the original dataset,
    /// persist it first to avoid computing it twice.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, or [`JobError::Checkpoint`] if a complete checkpoint with
    /// that name exists. On a cluster, the job fails unless the workers and the driver see the same
    /// `storage`.
    pub fn checkpoint(&self, storage: Arc<dyn Storage>, name: &str) -> Result<Self, JobError> {
        let name = &self.context.send(name.to_owned());
        let failed = |message: &str| JobError::Checkpoint {
            name: name.to_owned(),
            message: message.to_owned(),
        };
        self.context
            .on_driver(|| match storage.read(&manifest_name(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                Err(error) => Err(failed(&error.to_string())),
                Ok(_) => Err(failed("a checkpoint of this name already exists")),
            })?;
        // Write a marker that each task must find. Otherwise a worker with different storage would
        // go unnoticed until the checkpoint is read.
        let marker = self.context.on_driver(|| {
            if self.context.replay_log().is_none() {
                return Ok(None);
            }
            let marker = format!("{name}/started-{}", random_name());
            let written = storage.write(&marker, &[]);
            written
                .map(|()| Some(marker))
                .map_err(|error| failed(&error.to_string()))
        })?;
        let own_marker = marker.clone();
        let (rdd, into, own_name) = (self.clone(), storage.clone(), name.to_owned());
        let write = move |p: usize, task: &TaskContext<'_>| {
            if let Some(marker) = &own_marker {
                check_shared(&*into, marker)?;
            }
            let rows = rdd.collect_partition(p, task)?;
            let bytes = encode_checkpoint(&rows).map_err(TaskError::encoding)?;
            let digest = digest(&bytes);
            // The name includes the digest, so a late attempt with different rows cannot overwrite
            // a committed part.
            let part = part_name(&own_name, p, digest);
            into.write(&part, &bytes)
                .map_err(|source| TaskError::Storage { name: part, source })?;
            Ok(Output::of(vec![digest]))
        };
        let outputs = Job::new(self, Box::new(write)).submit();
        self.context.on_driver(|| {
            // A leftover marker does not affect the checkpoint.
            if let Some(marker) = marker
                && let Err(error) = storage.remove(&marker)
            {
                log::warn!("{marker} is left ({error}): remove it");
            }
        });
        let digests = digests(outputs?).map_err(|error| failed(&error.to_string()))?;
        let manifest = Manifest {
            element: element_name::<T>(),
            digests,
        };
        self.context.on_driver(|| {
            let bytes = encode(std::slice::from_ref(&manifest));
            let written = storage.write(&manifest_name(name), &bytes);
            written.map_err(|error| failed(&error.to_string()))
        })?;
        let partitioner = self.lineage.partitioner.clone();
        Ok(read(
            &self.context,
            storage,
            name,
            manifest.digests,
            partitioner,
        ))
    }
}

impl Context {
    /// Returns a dataset that reads the checkpoint `name`, which may come from an earlier run of
    /// the program. The dataset has no partitioner, because a different build may have partitioned
    /// the keys differently.
    ///
    /// If the definition of `T` has changed, the values are
    /// [migrated](schema_codec#schema-evolution). If a field cannot be migrated, the job fails with
    /// an error that names it. Checkpoints in the formats `RDB1` and `RDB2` have no schema, so
    /// restore and rewrite them before you change the type.
    ///
    /// # Errors
    ///
    /// [`JobError::Checkpoint`] if the checkpoint does not exist, or the name of its element type
    /// differs from the name of `T`.
    pub fn restore<T: Data>(
        &self,
        storage: Arc<dyn Storage>,
        name: &str,
    ) -> Result<Rdd<T>, JobError> {
        let name = &self.send(name.to_owned());
        let manifest = self.on_driver(|| Manifest::read(&*storage, name))?;
        if manifest.element != element_name::<T>() {
            return Err(JobError::Checkpoint {
                name: name.to_owned(),
                message: format!("its elements are {}", manifest.element),
            });
        }
        Ok(read(self, storage, name, manifest.digests, None))
    }
}

/// Removes a checkpoint. Datasets that read it fail from now on.
///
/// # Errors
///
/// [`JobError::Checkpoint`] if the checkpoint does not exist or cannot be removed.
pub fn remove_checkpoint(storage: &dyn Storage, name: &str) -> Result<(), JobError> {
    // Do nothing in a worker. The driver has already removed the checkpoint, and may have reused
    // the name since.
    #[cfg(all(unix, feature = "cluster"))]
    if crate::Cluster::is_worker() {
        return Ok(());
    }
    let manifest = Manifest::read(storage, name)?;
    let parts = manifest.digests.iter().enumerate();
    let parts = parts.map(|(p, digest)| part_name(name, p, *digest));
    // The manifest is removed first, so that an incomplete removal leaves no checkpoint.
    std::iter::once(manifest_name(name))
        .chain(parts)
        .try_for_each(|part| storage.remove(&part))
        .map_err(|error| JobError::Checkpoint {
            name: name.to_owned(),
            message: error.to_string(),
        })
}

/// Fails unless this process sees the `marker` that the driver has written.
fn check_shared(storage: &dyn Storage, marker: &str) -> Result<(), TaskError> {
    let advice = "the worker's storage is not the driver's: use one that all hosts share, and get \
                  its path from Context::on_driver";
    let source = match storage.read(marker) {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => io::Error::other(advice),
        Err(error) => error,
    };
    let name = marker.to_owned();
    Err(TaskError::Storage { name, source })
}

fn read<T: Data>(
    context: &Context,
    storage: Arc<dyn Storage>,
    name: &str,
    digests: Vec<u64>,
    partitioner: Option<PartitionerId>,
) -> Rdd<T> {
    let own_name = name.to_owned();
    context
        .rdd(
            "checkpoint",
            digests.len(),
            vec![],
            partitioner,
            move |p, task, sink| {
                let part = part_name(&own_name, p, digests[p]);
                in_batches(read_part::<T>(&*storage, &part, digests[p])?, task, sink)
            },
        )
        .set_name(name)
}

fn read_part<T: Data>(
    storage: &dyn Storage,
    name: &str,
    expected: u64,
) -> Result<Vec<T>, TaskError> {
    let failed = |source| TaskError::Storage {
        name: name.to_owned(),
        source,
    };
    let bytes = storage.read(name).map_err(failed)?;
    let (_, payload) = check(&bytes)?;
    let found = digest(&bytes);
    if found != expected {
        return Err(BlockError::Checksum { expected, found }.into());
    }
    if !has_schema(&bytes) {
        return Ok(decode(&bytes)?);
    }
    // Unlike a `BlockError`, this error names the field that cannot be migrated.
    schema_codec::from_bytes(payload).map_err(|error| failed(codec_error(error)))
}

fn digests(outputs: Vec<Block>) -> Result<Vec<u64>, BlockError> {
    let mut all = Vec::with_capacity(outputs.len());
    for output in outputs {
        all.extend(output.values::<u64>()?.iter());
    }
    Ok(all)
}

/// Returns the type name to store in manifests. For compatibility, types that have moved within
/// this crate keep their former paths.
fn element_name<T>() -> String {
    type_name::<T>()
        .replace("rdd::operators::stats::Stats", "rdd::stats::Stats")
        .replace("rdd::plan::job::JobError", "rdd::job::JobError")
}

fn manifest_name(name: &str) -> String {
    format!("{name}/manifest")
}

fn part_name(name: &str, partition: usize, digest: u64) -> String {
    format!("{name}/part-{partition:05}-{digest:016x}")
}

#[cfg(test)]
mod tests {
    #[test]
    fn moved_types_keep_stored_type_names() {
        assert_eq!(
            super::element_name::<(
                crate::operators::Stats,
                crate::JobError,
                crate::executor::RunCounters
            )>(),
            "(rdd::stats::Stats, rdd::job::JobError, rdd::executor::RunCounters)"
        );
    }
}
