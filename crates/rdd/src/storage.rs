//! Blocks, in memory and on disk, and the environment in which a task reads and writes them.
#![cfg_attr(
    not(feature = "threads"),
    allow(dead_code, reason = "only threads keep shuffles in memory")
)]

pub(crate) mod batch;
pub(crate) mod block;
#[cfg(any(feature = "threads", feature = "processes"))]
pub(crate) mod block_file;
pub(crate) mod block_reader;
pub(crate) mod block_writer;
pub(crate) mod disk_block;
pub(crate) mod output;
pub(crate) mod run_file;
pub(crate) mod shared;
#[cfg(any(feature = "threads", feature = "processes"))]
pub(crate) mod store;
pub(crate) mod task;
#[cfg(test)]
pub(crate) mod test_env;
