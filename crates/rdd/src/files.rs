//! Datasets and checkpoints in files and object stores.

pub(crate) mod bad_rows;
mod buffered;
pub(crate) mod cell;
pub(crate) mod checkpoint;
mod commit_logs;
pub(crate) mod condition;
mod contract;
pub(crate) mod csv;
pub(crate) mod directory;
pub(crate) mod file_system;
pub(crate) mod json_lines;
mod kept_files;
pub(crate) mod listing;
pub(crate) mod local_files;
mod null_check;
#[cfg(feature = "object-store")]
pub(crate) mod objects;
#[cfg(feature = "parquet")]
pub(crate) mod parquet;
pub(crate) mod partition_columns;
pub(crate) mod pattern;
#[cfg(feature = "parquet")]
pub(crate) mod row_groups;
pub(crate) mod row_type;
pub(crate) mod rows;
pub(crate) mod save;
mod save_mode;
#[cfg(feature = "parquet")]
pub(crate) mod save_parquet;
pub(crate) mod source;
mod spelling;
pub(crate) mod text_input;
