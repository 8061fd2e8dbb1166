//! Maps file owners for the guest, for a server without `CAP_CHOWN`.

use std::fmt;

use super::Folder;

/// A user and a group, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

impl Owner {
    /// User 0 and group 0.
    pub const ROOT: Self = Self { uid: 0, gid: 0 };

    /// Parses `UID:GID`, the format that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (uid, gid) = text.split_once(':')?;
        let id = |text: &str| text.parse().ok().filter(|&id| id != u32::MAX);
        Some(Self {
            uid: id(uid)?,
            gid: id(gid)?,
        })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.uid, self.gid)
    }
}

impl Folder {
    /// Maps the `host` user and group, which should be this process's, to `guest`, and gives the
    /// guest root's rights on that user's files, as [`host_directory`] describes.
    #[must_use]
    pub fn with_mapped_owners(mut self, host: Owner, guest: Owner) -> Self {
        self.export
            .map_owners((host.uid, host.gid), (guest.uid, guest.gid));
        self
    }

    /// A message for the user, if the host could not store some owners or modes.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.export.warning()
    }
}
