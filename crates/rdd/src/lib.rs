#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod abbreviation;
mod accumulator;
mod action;
mod batch;
mod block;
#[cfg(any(feature = "threads", feature = "processes"))]
mod block_file;
mod block_writer;
mod broadcast;
mod capture;
mod cell;
mod checkpoint;
mod closure_check;
#[cfg(all(unix, feature = "cluster"))]
mod cluster;
mod combine;
mod compat;
mod context;
mod csv;
mod data;
mod deep_drop;
mod directory;
mod disk_block;
#[cfg(any(feature = "threads", feature = "processes"))]
mod executor;
mod file_system;
mod hash_join;
mod heavy;
mod job;
mod join;
mod join_table;
mod json_lines;
mod key_sample;
mod lineage;
mod lineage_graph;
mod listing;
mod local_files;
mod lossless;
mod map_side;
mod more_actions;
mod narrow;
#[cfg(feature = "object-store")]
mod objects;
mod output;
mod pair;
#[cfg(feature = "parquet")]
mod parquet_input;
mod partition_columns;
mod partitioner;
mod pattern;
#[cfg(feature = "processes")]
mod processes;
mod rdd;
mod replay;
#[cfg(feature = "parquet")]
mod row_groups;
mod row_type;
mod rows;
mod run_file;
mod save;
#[cfg(feature = "parquet")]
mod save_parquet;
pub mod scheduler;
mod shuffle;
mod size;
mod sort;
mod sorter;
mod source;
mod stats;
#[cfg(any(feature = "threads", feature = "processes"))]
mod store;
mod task;
#[cfg(test)]
mod test_env;
mod text_input;
#[cfg(feature = "threads")]
mod threads;
mod wide;

#[cfg(feature = "csv")]
pub use arrow_csv;
#[cfg(feature = "object-store")]
pub use blocking_store::object_store;
#[cfg(feature = "parquet")]
pub use parquet;
#[cfg(any(feature = "csv", feature = "parquet"))]
pub use {arrow_array, arrow_schema};

pub use accumulator::{Accumulator, Counts};
pub use action::collect_job;
pub use block::{Block, BlockError, decode, digest, encode};
pub use broadcast::Broadcast;
pub use capture::{Capture, With};
pub use checkpoint::{Storage, remove_checkpoint};
#[cfg(all(unix, feature = "cluster"))]
#[doc(hidden)]
pub use cluster::protocol as cluster_protocol;
#[cfg(all(unix, feature = "cluster"))]
pub use cluster::{Cluster, ClusterOptions};
#[expect(deprecated, reason = "a released name")]
pub use compat::Parts;
#[cfg(any(feature = "threads", feature = "processes"))]
#[expect(deprecated, reason = "released names")]
pub use compat::RunCounts;
pub use context::{Context, ContextId, Runner};
pub use csv::CsvFormat;
pub use data::{Data, Key, RddId, ShuffleId};
pub use directory::Directory;
#[cfg(any(feature = "threads", feature = "processes"))]
pub use executor::{Faults, NotDeterministic, RunCounters};
pub use file_system::Location;
pub use heavy::Joined;
pub use job::{Job, JobError};
pub use join::{Either, Groups};
pub use lineage::{Dependency, Lineage, Shuffle};
pub use map_side::Pairs;
#[cfg(feature = "object-store")]
pub use objects::Objects;
pub use output::Output;
pub use partitioner::{
    HashPartitioner, Partitioner, PartitionerId, RangePartitioner, SharedPartitioner,
};
#[cfg(feature = "processes")]
pub use processes::{ProcessOptions, Processes, serve_if_worker};
pub use rdd::Rdd;
pub use rows::{BadRows, ReadOptions};
pub use run_file::RunReader;
pub use stats::Stats;
pub use task::{FetchError, StorageLevel, TaskContext, TaskEnv, TaskError};
#[cfg(feature = "threads")]
pub use threads::{ThreadOptions, Threads};
