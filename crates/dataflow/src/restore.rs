//! Finds a job's snapshot, and matches its state and outputs to the job's operators.

mod identity;
pub(crate) mod metadata;
pub(crate) mod output_history;
pub(crate) mod recovery;
pub(crate) mod state_assignment;
