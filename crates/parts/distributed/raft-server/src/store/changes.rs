//! Tracks changes of the values: their digest and size, and the keys that a delta must contain.

use raft_log::Index;
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use serde_bytes::Bytes;
use twox_hash::XxHash3_64;

use super::{StoreError, VALUES};

/// One row for each database commit: the applied indexes before and after it, and the keys that
/// changed in between. After a gap between rows, the next snapshot must be a base.
pub(super) const CHANGED_KEYS: TableDefinition<'_, (Index, Index), &[u8]> =
    TableDefinition::new("changed keys");
/// The maximum total size of the changed keys that are tracked between two commits. If it is
/// exceeded, no row is stored for that commit, which leaves a gap in `CHANGED_KEYS`.
const KEY_BYTES_MAX: usize = 32 << 20;

/// A summary of the values. It depends only on the current rows, not on the order of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The sum of the rows' hashes. Servers compare it, so the function must not change.
    pub(crate) digest: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ChangeTracker {
    pub(super) summary: Summary,
    /// The applied index at the last commit, and the encoded keys that have changed since.
    pub(super) keys: Option<(Index, Vec<u8>)>,
}

impl ChangeTracker {
    pub(super) fn scan(transaction: &WriteTransaction, applied: Index) -> Result<Self, StoreError> {
        let mut tracker = Self::default();
        for row in transaction.open_table(VALUES)?.iter()? {
            let (key, value) = row?;
            tracker.record(key.value(), None, Some(value.value()));
        }
        tracker.keys = Some((applied, Vec::new()));
        Ok(tracker)
    }

    pub(crate) fn record(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) {
        let key_hash = u128::from(XxHash3_64::oneshot(key)) << 64;
        let [old, new] = [old, new].map(|value| {
            value.map_or_else(Summary::default, |value| {
                let hashes = key_hash | u128::from(XxHash3_64::oneshot(value));
                Summary {
                    digest: XxHash3_64::oneshot(&hashes.to_le_bytes()),
                    bytes: (key.len() + value.len()) as u64,
                }
            })
        });
        let Summary { digest, bytes } = &mut self.summary;
        *digest = digest.wrapping_add(new.digest).wrapping_sub(old.digest);
        *bytes = (*bytes + new.bytes).saturating_sub(old.bytes);
        self.keys.take_if(|(_, keys)| {
            keys.len() > KEY_BYTES_MAX || postcard::to_extend(Bytes::new(key), keys).is_err()
        });
    }

    /// Stores the keys that changed since the last commit, and deletes the rows that are not needed
    /// for a delta on top of the snapshot at index `snapshot`.
    pub(super) fn commit(
        &mut self,
        transaction: &WriteTransaction,
        applied: Index,
        snapshot: Option<Index>,
    ) -> Result<(), StoreError> {
        let mut table = transaction.open_table(CHANGED_KEYS)?;
        let snapshot = snapshot.unwrap_or(Index::MAX);
        table.retain_in(..(snapshot, 0), |(_, to), _| to > snapshot)?;
        if let Some((from, keys)) = self.keys.replace((applied, Vec::new()))
            && applied > from.max(snapshot)
        {
            table.insert((from, applied), keys.as_slice())?;
        }
        Ok(())
    }
}

/// Returns the encoded keys that changed after index `from` and up to index `to`, possibly along
/// with other keys. Returns `None` if the stored rows do not cover that range.
pub(super) fn changed_keys(
    transaction: &ReadTransaction,
    mut from: Index,
    to: Index,
) -> Result<Option<Vec<u8>>, StoreError> {
    let mut all = Vec::new();
    for row in transaction.open_table(CHANGED_KEYS)?.iter()? {
        let (range, keys) = row?;
        let (start, end) = range.value();
        if (start..end).contains(&from) {
            all.extend_from_slice(keys.value());
            from = end;
        }
    }
    Ok((from == to).then_some(all))
}
