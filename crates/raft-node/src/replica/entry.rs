//! The contents of a log entry.

use serde::{Deserialize, Serialize};

use super::sessions::CommandId;
use crate::release::Release;

#[derive(Serialize, Deserialize)]
pub(crate) enum EntryBody<'a> {
    Command {
        id: CommandId,
        /// The leader's wall clock.
        unix_millis: u64,
        #[serde(with = "serde_bytes")]
        bytes: &'a [u8],
    },
    /// All members support this release.
    Release(Release),
    /// Each replica takes a digest here.
    Digest,
    /// The group ends here.
    Delete,
}
