//! Host-side metadata of a snapshot: its timestamp and disk image hashes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pc_board::Board;
use serde::{Deserialize, Serialize};

/// Snapshot metadata, which equality ignores.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Nanoseconds since 1970.
    saved_at: Option<u64>,
    /// Hashes of the devices' backing images, by slot.
    pub(super) contents: Vec<(usize, u64)>,
}

impl PartialEq for Origin {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Origin {
    pub(super) fn from_board(board: &mut Board) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).ok();
        Self {
            saved_at: since.and_then(|since| u64::try_from(since.as_nanos()).ok()),
            contents: board.contents(),
        }
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.saved_at.is_none() && self.contents.is_empty()
    }

    pub(super) fn saved_at(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_nanos(self.saved_at?))
    }
}
