//! The commands that a storage engine applies in one transaction.

use std::{fmt, io};

use super::{Context, StateMachine};

/// Keys and values that tell the node how far an engine has applied the log, and which commands
/// must not be applied again.
pub type CheckpointRecords = Vec<(u16, Vec<u8>)>;

pub(crate) type ApplyFn<'a, M> = dyn FnMut(<M as StateMachine>::Command, &Context) -> io::Result<<M as StateMachine>::Reply>
    + 'a;

pub(crate) trait BatchSource<M: StateMachine> {
    fn apply(&mut self, apply: &mut ApplyFn<'_, M>) -> io::Result<()>;

    /// Returns the records that have changed since the previous call.
    fn take_records(&mut self) -> CheckpointRecords;
}

/// The argument of [`StateMachine::apply_batch`].
pub struct Batch<'a, M: StateMachine> {
    source: &'a mut dyn BatchSource<M>,
    needs_sync: bool,
}

impl<'a, M: StateMachine> Batch<'a, M> {
    pub(crate) fn new(source: &'a mut dyn BatchSource<M>, needs_sync: bool) -> Self {
        Self { source, needs_sync }
    }

    /// Whether this transaction and all earlier ones must survive a power failure, because the node
    /// is about to discard its log. After other batches, the engine may fall back to any earlier
    /// transaction since the last such one.
    pub fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Calls `apply` for each command, which follows the rules of [`StateMachine::apply`]. Returns
    /// the records to store in the same transaction, each in place of the one with the same key.
    ///
    /// There is a header of about 100 bytes, and usually one record for each client in the batch,
    /// with the replies that it has not confirmed yet. The number of keys is bounded.
    ///
    /// # Errors
    ///
    /// If `apply` fails, or a command cannot be decoded. Roll the transaction back then.
    pub fn apply(
        self,
        mut apply: impl FnMut(M::Command, &Context) -> io::Result<M::Reply>,
    ) -> io::Result<CheckpointRecords> {
        self.source.apply(&mut apply)?;
        Ok(self.source.take_records())
    }

    pub(super) fn apply_without_checkpoint(self, apply: &mut ApplyFn<'_, M>) -> io::Result<()> {
        self.source.apply(apply)
    }
}

impl<M: StateMachine> fmt::Debug for Batch<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch")
            .field("needs_sync", &self.needs_sync)
            .finish_non_exhaustive()
    }
}
