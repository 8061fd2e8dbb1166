//! The persistent state from which a server starts.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::error::StartError;
use crate::log::Log;
use crate::{Entry, HardState, Index, Membership, Payload, Position, Snapshot, Term};

/// The durable state from which a server starts: hard state, snapshot and log entries.
///
/// After a restart, `wal::Wal::open` recovers this state. If you use your own storage, fill in the
/// fields yourself:
///
/// ```
/// use raft_log::{Entry, Membership, Options, Payload, PersistentState, Position, Raft};
///
/// let mut state = PersistentState::bootstrap(Membership::of([1, 2, 3]));
/// let at = Position { term: 2, index: 1 };
/// state.hard_state.term = 2;
/// state.entries.push(Entry { at, payload: Payload::Empty });
///
/// let raft = Raft::new(Options::new(1, 7), &state, 0)?;
/// assert_eq!((raft.term(), raft.log().last()), (2, at));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistentState {
    /// The last hard state written.
    pub hard_state: HardState,
    /// The latest snapshot. A new cluster starts with an empty snapshot at position 0 that holds
    /// the initial membership.
    pub snapshot: Snapshot,
    /// Consecutive log entries. They may include entries that the snapshot covers.
    pub entries: Vec<Entry>,
    /// The entries that follow a gap of lost entries on disk. They can be used again once the
    /// leader has filled the gap.
    pub beyond: EntriesAfterGap,
}

/// The log from its first corrupt entry on. Maps each index to its term (0 if unknown) and to the
/// entry, if that is intact.
pub type EntriesAfterGap = BTreeMap<Index, (Term, Option<Entry>)>;

impl PersistentState {
    /// Returns the initial state of a member of a new cluster. All initial members must be given
    /// the same membership.
    ///
    /// Use this once for each ID. A server that has lost its disk has forgotten its votes and its
    /// entries, so it must [join](Self::joining) under a new ID.
    pub fn bootstrap(membership: Membership) -> Self {
        Self {
            hard_state: HardState::default(),
            snapshot: Snapshot::new(Position::default(), Arc::new(membership), Arc::from([])),
            entries: Vec::new(),
            beyond: EntriesAfterGap::new(),
        }
    }

    /// Returns the initial state of a server that joins an existing cluster. It learns the
    /// membership from the leader.
    pub fn joining() -> Self {
        Self::bootstrap(Membership::default())
    }

    /// Validates the entries and builds the in-memory log.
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
        log.mark_durable();
        Ok(log)
    }
}
