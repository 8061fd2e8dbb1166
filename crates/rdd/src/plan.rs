//! Datasets, their lineage, and the jobs that compute them.

pub(crate) mod accumulator;
pub(crate) mod broadcast;
pub(crate) mod closures;
pub(crate) mod context;
pub(crate) mod deep_drop;
pub(crate) mod job;
pub(crate) mod lineage;
pub(crate) mod lineage_graph;
pub(crate) mod partitioner;
mod persisted_updates;
pub(crate) mod rdd;
pub(crate) mod replay;
#[cfg(feature = "processes")]
pub(crate) mod value_log;
