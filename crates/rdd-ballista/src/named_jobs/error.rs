//! Errors.

use std::io;

use datafusion::error::DataFusionError;

/// Why a job failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No job is registered under this name.
    #[error("no job is registered as {name}")]
    UnknownJob {
        /// Its name.
        name: String,
    },
    /// The executor's binary builds a different lineage for this name.
    #[error(
        "this binary builds a different lineage for {name} than the driver: run the same build everywhere"
    )]
    OtherLineage {
        /// The job.
        name: String,
    },
    /// The scheduler cannot be reached, or has reported that the job failed.
    #[error(transparent)]
    DataFusion(#[from] DataFusionError),
    /// The object store cannot be accessed.
    #[error("cannot use {url}")]
    Store {
        /// Its URL.
        url: String,
        /// The cause.
        source: io::Error,
    },
    /// A task of the lineage failed.
    #[error("stage {stage} ({name}), partition {partition}")]
    Task {
        /// Number of the stage in the job.
        stage: usize,
        /// Last operator of the stage.
        name: String,
        /// The partition.
        partition: usize,
        /// The cause.
        source: rdd::internal::runner::TaskError,
    },
    /// The job's results do not have the expected type.
    #[error("{what}")]
    Rows {
        /// What is wrong.
        what: String,
    },
    /// Every submission failed or hung.
    #[error("the plan failed or hung {submissions} times")]
    Hung {
        /// Number of submissions.
        submissions: u32,
    },
}

impl From<Error> for DataFusionError {
    fn from(error: Error) -> Self {
        Self::External(Box::new(error))
    }
}
