#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]

// The modules form five layers. From the bottom up, these are (1) `data`, `row` and `scheduler`,
// (2) `storage`, (3) `plan`, (4) `operators` and `executor`, and (5) `files`. Each layer imports
// only from lower layers. `internal` and `partitioner` only re-export items.

// The derive names this crate, also for the types in it.
extern crate self as rdd;

mod data;
#[cfg(any(feature = "threads", feature = "processes"))]
pub mod executor;
mod files;
#[doc(hidden)]
pub mod internal;
pub mod operators;
pub mod partitioner;
mod plan;
mod row;
mod scheduler;
mod storage;

#[cfg(feature = "object-store")]
pub use blocking_store::object_store;

pub use data::Key;
#[cfg(all(unix, feature = "cluster"))]
pub use executor::cluster::{Cluster, ClusterOptions};
#[cfg(feature = "threads")]
pub use executor::threads::{ThreadOptions, Threads};
pub use files::bad_rows::{BadRow, BadRows};
pub use files::checkpoint::{Storage, remove_checkpoint};
pub use files::condition::{Condition, Literal};
pub use files::csv::CsvFormat;
pub use files::directory::Directory;
pub use files::file_system::Location;
#[cfg(feature = "object-store")]
pub use files::objects::Objects;
#[cfg(feature = "parquet")]
pub use files::parquet::format::{ColumnType, ParquetFormat, TimeUnit};
pub use files::read_options::ReadOptions;
pub use files::rule::Epoch;
pub use operators::capture::With;
pub use plan::accumulator::Accumulator;
pub use plan::broadcast::Broadcast;
pub use plan::context::Context;
pub use plan::job::JobError;
pub use plan::rdd::Rdd;
pub use rdd_derive::Row;
pub use rdd_types::{Date, Decimal, InvalidValue, Label, LocalTimestamp, Text, Time, Timestamp};
pub use row::Row;
pub use row::foreign::Serde;
pub use row::sort_key::SortKey;
pub use storage::task::StorageLevel;
