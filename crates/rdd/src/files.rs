//! Datasets and checkpoints in files and object stores.

pub(crate) mod bad_rows;
pub(crate) mod checkpoint;
mod commit_logs;
pub(crate) mod condition;
pub(crate) mod csv;
pub(crate) mod directory;
pub(crate) mod file_system;
mod json_lines;
mod kept_files;
mod layout;
mod listing;
mod local_files;
#[cfg(feature = "object-store")]
pub(crate) mod objects;
#[cfg(feature = "parquet")]
pub(crate) mod parquet;
mod partition_columns;
mod pattern;
pub(crate) mod read_options;
#[cfg(feature = "parquet")]
mod read_parquet;
mod rows;
pub(crate) mod rule;
pub(crate) mod save;
mod save_mode;
#[cfg(feature = "parquet")]
mod save_parquet;
mod source;
mod text_input;
