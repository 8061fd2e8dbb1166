//! What only softmetal's own crates need. It carries no promise, and may change in any release.

#[cfg(all(unix, feature = "cluster"))]
pub use crate::executor::cluster::protocol as cluster_protocol;

/// Blocks: the checksummed containers in which tasks exchange and spill data.
pub mod block {
    pub use crate::storage::block::{Block, BlockError, decode, digest, encode};
    pub use crate::storage::output::Output;
    pub use crate::storage::run_file::RunReader;
}

/// The dependency graph of datasets, for inspection and visualization.
pub mod lineage {
    pub use crate::data::{RddId, ShuffleId};
    pub use crate::plan::lineage::{Dependency, Lineage, Shuffle};
}

/// The interface for writing an executor. An action passes a job to its context's runner, which
/// feeds the plan to a scheduler, and runs each task that is launched.
pub mod runner {
    pub use crate::operators::action::collect_job;
    pub use crate::plan::accumulator::TaskUpdates;
    pub use crate::plan::context::{ContextId, Runner};
    pub use crate::plan::job::Job;
    pub use crate::storage::task::{FetchError, TaskContext, TaskEnv, TaskError};
}

/// The DAG scheduler, as a state machine without I/O.
pub mod scheduler {
    pub use crate::scheduler::*;
}

/// What the output of `#[derive(Row)]` uses.
pub mod derive {
    pub use rdd_types::TextArena;

    pub use crate::row::access::{
        ColumnSink, ColumnSource, Dictionary, Integers, Sink, Source, Stored, absent, converted,
        read_parsed,
    };
    pub use crate::row::encoding::Decoder;
    pub use crate::row::schema::{Enclosing, Field, Leaf, Schema};
    pub use crate::row::value::{Moment, Result, RowError, Value, Zone};
}

pub use crate::operators::drive::drive_unchecked;
