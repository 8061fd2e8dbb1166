#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

// Layers, from the bottom: `data` and `scheduler`; `storage`; `plan`; `operators` and `executor`;
// `files`. Each imports only from those below it.

mod compat;
mod data;
#[cfg(any(feature = "threads", feature = "processes"))]
mod executor;
mod files;
mod operators;
mod plan;
pub mod scheduler;
mod storage;
mod sync;

#[cfg(feature = "csv")]
pub use arrow_csv;
#[cfg(feature = "object-store")]
pub use blocking_store::object_store;
#[cfg(feature = "parquet")]
pub use parquet;
#[cfg(any(feature = "csv", feature = "parquet"))]
pub use {arrow_array, arrow_schema};

#[expect(deprecated, reason = "a released name")]
pub use compat::Parts;
#[cfg(any(feature = "threads", feature = "processes"))]
#[expect(deprecated, reason = "released names")]
pub use compat::RunCounts;
pub use data::{Data, Key, RddId, ShuffleId};
#[cfg(all(unix, feature = "cluster"))]
#[doc(hidden)]
pub use executor::cluster::protocol as cluster_protocol;
#[cfg(all(unix, feature = "cluster"))]
pub use executor::cluster::{Cluster, ClusterOptions};
#[cfg(feature = "processes")]
pub use executor::processes::{ProcessOptions, Processes, serve_if_worker};
#[cfg(feature = "threads")]
pub use executor::threads::{ThreadOptions, Threads};
#[cfg(any(feature = "threads", feature = "processes"))]
pub use executor::{Faults, NotDeterministic, RunCounters};
pub use files::checkpoint::{Storage, remove_checkpoint};
pub use files::csv::CsvFormat;
pub use files::directory::Directory;
pub use files::file_system::Location;
#[cfg(feature = "object-store")]
pub use files::objects::Objects;
pub use files::rows::{BadRows, ReadOptions};
pub use operators::action::collect_job;
pub use operators::capture::{Capture, With};
pub use operators::heavy::Joined;
pub use operators::join::{Either, Groups};
pub use operators::map_side::Pairs;
pub use operators::stats::Stats;
pub use plan::accumulator::{Accumulator, Counts};
pub use plan::broadcast::Broadcast;
pub use plan::context::{Context, ContextId, Runner};
pub use plan::job::{Job, JobError};
pub use plan::lineage::{Dependency, Lineage, Shuffle};
pub use plan::partitioner::{
    HashPartitioner, Partitioner, PartitionerId, RangePartitioner, SharedPartitioner,
};
pub use plan::rdd::Rdd;
pub use storage::block::{Block, BlockError, decode, digest, encode};
pub use storage::output::Output;
pub use storage::run_file::RunReader;
pub use storage::task::{FetchError, StorageLevel, TaskContext, TaskEnv, TaskError};
