//! What a check has found.

use std::fmt;

/// The kind of mistake. Each scenario adds one kind of event to the earlier ones, so the first that
/// fails names the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mistake {
    /// The replicas differ or fail, although they had the same commands, batches and clocks.
    #[error(
        "the state machine fails or is not deterministic: look for iteration over a `HashMap` or \
         `HashSet`, random numbers, and errors that belong into the reply"
    )]
    Nondeterminism,
    /// The replicas differ if their wall clocks or their monotonic clocks do.
    #[error(
        "the state depends on a clock of its node: use `Context::time` in place of `SystemTime`, \
         and `Context::elapsed` in place of `Instant`"
    )]
    Clock,
    /// The replicas differ if they form different batches.
    #[error(
        "the state depends on which commands share a batch: look for a command that rolls back \
         others, or that does not see their writes"
    )]
    BatchBoundaries,
    /// A query right after a command does not see it.
    #[error(
        "a query misses an applied command: commit before `apply_batch` returns, and give the \
         check only queries whose answers do not change with time"
    )]
    StaleRead,
    /// A new member or a restored backup does not have the state.
    #[error("a snapshot does not carry the whole state: check `save`, `load` and `open_scratch`")]
    Snapshot,
    /// A snapshot works in a new instance, but not in one that had a state.
    #[error("a part of the state survives `clear`")]
    Clear,
    /// The state is wrong after the process was killed.
    #[error(
        "the engine does not match its checkpoint after a crash: store the records in the same \
         transaction as the commands, and keep no state outside the engine"
    )]
    TornCheckpoint,
    /// The state is wrong or missing after a power failure.
    #[error(
        "the engine loses its checkpoint in a power failure: sync when `Batch::needs_sync` says \
         so"
    )]
    UnsyncedCheckpoint,
    /// The state is wrong after a rolling upgrade.
    #[error(
        "the new program treats old commands or data differently: raise `VERSION`, branch on \
         `Context::version`, and change types only in ways that can be migrated"
    )]
    Upgrade,
    /// Each kind of event is harmless alone.
    #[error("the state machine fails under a combination of crashes, partitions and snapshots")]
    Combination,
}

/// A failed check. Its `Debug` prints the message, so that `unwrap` shows it.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{mistake}\n  seen as: {symptom}\n  to repeat it, call `.seeds({seed}..={seed})`")]
#[non_exhaustive]
pub struct Failure {
    /// The seed of the failing run.
    pub seed: u64,
    /// The likely cause.
    pub mistake: Mistake,
    /// What the simulator has observed.
    pub symptom: String,
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
