//! Starting a server from its disk.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::log::Log;
use crate::{Entry, HardState, Index, Membership, Payload, Position, Snapshot, StartError, Term};

/// The contents of a server's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistentState {
    /// The last hard state written.
    pub hard_state: HardState,
    /// The latest snapshot; for a new cluster, an empty one at position 0 with the initial members.
    pub snapshot: Snapshot,
    /// Entries without a gap. They may start before the end of the snapshot.
    pub entries: Vec<Entry>,
    /// The last entry that the state machine has applied; at least the end of the snapshot.
    pub applied: Index,
    /// Entries on disk after a gap of lost ones: they are valid again once the leader has filled
    /// the gap.
    pub beyond: EntriesAfterGap,
}

/// The term of each entry after a gap, 0 if it is unknown, and the entry unless it is lost, too.
pub type EntriesAfterGap = BTreeMap<Index, (Term, Option<Entry>)>;

impl PersistentState {
    /// The empty disk of an initial member. All initial members must be given the same membership.
    pub fn bootstrap(membership: Membership) -> Self {
        Self {
            hard_state: HardState::default(),
            snapshot: Snapshot::new(Position::default(), Arc::new(membership), Arc::from([])),
            entries: Vec::new(),
            applied: 0,
            beyond: EntriesAfterGap::new(),
        }
    }

    /// The empty disk of a server that joins later: it waits for a leader.
    pub fn joining() -> Self {
        Self::bootstrap(Membership::default())
    }

    /// The empty disk of a server that has lost its old one, and returns under its old node ID.
    ///
    /// Such a server has forgotten which entries it acknowledged and for whom it voted. So it must
    /// not send anything before an entry that names it was committed without its help: from then on
    /// a majority of the others has everything that it may have promised. Messages that it sent
    /// before must not arrive after that either. It does not stand for election before it has a
    /// log, and tells its leader to start over.
    pub fn after_disk_loss() -> Self {
        let mut state = Self::joining();
        state.hard_state.floor.index = 1;
        state
    }

    /// The log, after validation.
    pub(crate) fn log(&self) -> Result<Log, StartError> {
        let mut log = Log::new(self.snapshot.clone());
        let covered = self.snapshot.last();
        for entry in self
            .entries
            .iter()
            .filter(|entry| entry.at.index > covered.index)
        {
            let last = log.last();
            let follows = last.index.checked_add(1) == Some(entry.at.index);
            if !follows || entry.at.term < last.term || entry.at.term > self.hard_state.term {
                return Err(StartError::Entry(entry.at.index));
            }
            if let Payload::Membership(membership) = &entry.payload {
                membership.validate()?;
            }
            log.push(entry.clone());
        }
        if self.applied < covered.index || self.applied > log.last().index {
            return Err(StartError::Applied(self.applied));
        }
        log.mark_durable();
        Ok(log)
    }
}
