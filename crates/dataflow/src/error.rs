//! Errors of tasks.

pub(crate) mod restore_error;

use std::io;

/// The failure of a task, which ends the run. The next run resumes from the last snapshot.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// A snapshot contains data that this job could not have written.
    #[error("the snapshot does not fit the job")]
    Snapshot,
    /// The snapshot was taken by a job with a different graph.
    #[error("the snapshot does not fit the job: {0}")]
    Plan(#[from] chandy_lamport::recovery::PlanError),
    /// A channel delivered records of an unexpected type.
    #[error("the record type does not match the channel")]
    Type,
    /// A task received a record whose key is owned by another task. Either the snapshot is damaged,
    /// or the key function is not deterministic.
    #[error("a record reached a task that does not own its key")]
    Misrouted,
    /// Another task violated the snapshot protocol.
    #[error("a snapshot protocol was broken: {0}")]
    Protocol(#[from] chandy_lamport::error::StepError),
    /// An edge, or an in-flight message stored in a snapshot, does not match the job graph.
    #[error("the graph does not fit: {0}")]
    Shape(#[from] chandy_lamport::error::TopologyError),
    /// A user-supplied function panicked.
    #[error("a function of the program panicked")]
    Panicked,
    /// A source or sink failed.
    #[error("{what}")]
    Io {
        /// A description of the operation that failed, including what it operated on.
        what: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
}

impl TaskError {
    /// Wraps an I/O error with the operation that failed.
    pub fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        |source| Self::Io { what, source }
    }

    /// Returns the message with its cause, for errors that are passed on as text.
    pub(crate) fn message_with_cause(&self) -> String {
        match self {
            Self::Io { what, source } => format!("{what}: {source}"),
            other => other.to_string(),
        }
    }
}

/// Refuses a setting of a runtime with which no job could make progress.
pub(crate) fn ensure_not_zero(setting: &str, value: usize) -> Result<(), TaskError> {
    if value > 0 {
        return Ok(());
    }
    let text = format!("{setting} is 0, so no record could flow. Set it to at least 1");
    let cause = io::Error::new(io::ErrorKind::InvalidInput, text);
    Err(TaskError::io("starting the job")(cause))
}
