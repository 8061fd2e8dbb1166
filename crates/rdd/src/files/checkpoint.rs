//! Checkpoints: a dataset is written to storage, so that its ancestors are no longer needed.
//!
//! A checkpoint consists of one block per partition and a manifest that lists the blocks. Each
//! block's name includes its digest. The manifest is written last and commits the checkpoint.

mod migration;
mod node;

use std::io;
use std::sync::Arc;

use crate::Row;
use crate::files::file_system::invalid_data;
use crate::files::save::random_name;
use crate::plan::context::Context;
use crate::plan::job::{Job, JobError};
use crate::plan::partitioner::PartitionerId;
use crate::plan::rdd::Rdd;
use crate::row::schema::Schema;
use crate::storage::batch::in_batches;
use crate::storage::block::{Block, BlockError, Format, check_any_format, digest, encode};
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

/// What a checkpoint says about the type of its elements.
#[derive(Clone, Debug, Row)]
enum Element {
    Schema(Schema),
    /// The path of the Rust type, as earlier releases stored it.
    Path(String),
}

#[derive(Clone, Debug, Row)]
struct Manifest {
    element: Element,
    /// The digest of each partition's block.
    digests: Vec<u64>,
}

impl Manifest {
    fn decode_any(bytes: &[u8]) -> Result<Vec<Self>, BlockError> {
        let block = check_any_format(bytes)?;
        if block.format == Format::Rows {
            return block.decode();
        }
        let with_path = |(path, digests)| Self {
            element: Element::Path(path),
            digests,
        };
        Ok(block.decode()?.into_iter().map(with_path).collect())
    }

    fn read(storage: &dyn Storage, name: &str) -> Result<Self, JobError> {
        let failed = |message: String| JobError::Checkpoint {
            name: name.to_owned(),
            message,
        };
        let bytes = storage
            .read(&manifest_name(name))
            .map_err(|error| failed(error.to_string()))?;
        let mut manifests = Self::decode_any(&bytes).map_err(|error| failed(error.to_string()))?;
        manifests
            .pop()
            .filter(|manifest| !manifest.digests.is_empty())
            .ok_or_else(|| failed("the manifest lists no partitions".to_owned()))
    }
}

impl<T: Row> Rdd<T> {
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
            let bytes = encode(&rows);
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
            element: Element::Schema(Schema::of::<T>()),
            digests,
        };
        self.context.on_driver(|| {
            let bytes = encode(std::slice::from_ref(&manifest));
            let written = storage.write(&manifest_name(name), &bytes);
            written.map_err(|error| failed(&error.to_string()))
        })?;
        let partitioner = self.lineage.partitioner.clone();
        Ok(read(&self.context, storage, name, manifest, partitioner))
    }
}

impl Context {
    /// Returns a dataset that reads the checkpoint `name`, which may come from an earlier run of
    /// the program. The dataset has no partitioner, because a different build may have partitioned
    /// the keys differently.
    ///
    /// A checkpoint stores the schema of its rows, so their type may be renamed or moved. If its
    /// fields have changed, the rows are [migrated](Row#checkpoints), or the job fails with an
    /// error that names the field.
    ///
    /// # Errors
    ///
    /// [`JobError::Checkpoint`] if the checkpoint does not exist.
    pub fn restore<T: Row>(
        &self,
        storage: Arc<dyn Storage>,
        name: &str,
    ) -> Result<Rdd<T>, JobError> {
        let name = &self.send(name.to_owned());
        let manifest = self.on_driver(|| Manifest::read(&*storage, name))?;
        Ok(read(self, storage, name, manifest, None))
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

fn read<T: Row>(
    context: &Context,
    storage: Arc<dyn Storage>,
    name: &str,
    manifest: Manifest,
    partitioner: Option<PartitionerId>,
) -> Rdd<T> {
    let own_name = name.to_owned();
    context
        .rdd(
            "checkpoint",
            manifest.digests.len(),
            vec![],
            partitioner,
            move |p, task, sink| {
                let part = part_name(&own_name, p, manifest.digests[p]);
                in_batches(read_part::<T>(&*storage, &part, &manifest, p)?, task, sink)
            },
        )
        .set_name(name)
}

fn read_part<T: Row>(
    storage: &dyn Storage,
    name: &str,
    manifest: &Manifest,
    partition: usize,
) -> Result<Vec<T>, TaskError> {
    let read = || {
        let bytes = storage.read(name)?;
        let block = check_any_format(&bytes).map_err(invalid_data)?;
        let expected = manifest.digests[partition];
        let found = digest(&bytes);
        if found != expected {
            return Err(invalid_data(BlockError::Checksum { expected, found }));
        }
        migration::read(&block, &manifest.element).map_err(invalid_data)
    };
    read().map_err(|source| TaskError::Storage {
        name: name.to_owned(),
        source,
    })
}

fn digests(outputs: Vec<Block>) -> Result<Vec<u64>, BlockError> {
    let mut all = Vec::with_capacity(outputs.len());
    for output in outputs {
        all.extend(output.values::<u64>()?.iter());
    }
    Ok(all)
}

fn manifest_name(name: &str) -> String {
    format!("{name}/manifest")
}

fn part_name(name: &str, partition: usize, digest: u64) -> String {
    format!("{name}/part-{partition:05}-{digest:016x}")
}
