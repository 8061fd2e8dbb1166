//! Shows the host's mount points inside the directory as mount points of the guest.
//!
//! Linux mounts a directory that has `FUSE_ATTR_SUBMOUNT` only when a program enters it, so the
//! `lstat` of `rm --one-file-system` would see no boundary. It also makes a new superblock each
//! time, whose locks and mappings the agent would not cover. So only a hidden alias has the flag.
//! The agent enters the alias once, and moves the resulting mount to the mount point.
//!
//! Each submount has its own tree of nodes. The guest can still reach its files through a bind
//! mount of the parent, and then has a second cache of them, as with two shares of one directory.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::io::{Errno, Result};

use super::Directory;
use super::nodes::{Name, Node};

const ALIAS: &[u8] = b".virtio-fs-submount";
/// `FUSE_ATTR_SUBMOUNT`, for the last field of an entry.
const ATTR_SUBMOUNT: u32 = 1;

#[derive(Debug, Default)]
pub(super) struct Submounts {
    /// The mount points relative to the root, parents first, or `None` if they are not wanted.
    points: Option<Vec<PathBuf>>,
    pub(super) has_driver_support: bool,
    /// Whether the next lookup of the alias succeeds.
    is_offered: bool,
    /// The first directory that the guest has opened behind a mount point that it cannot see.
    hidden: Option<String>,
}

impl Submounts {
    pub(super) fn points(&self) -> &[PathBuf] {
        self.points
            .as_deref()
            .filter(|_| self.has_driver_support)
            .unwrap_or_default()
    }

    /// Returns the path of a mount point, in which the agent then looks up the alias.
    pub(super) fn offer(&mut self, index: u64) -> Result<Vec<u8>> {
        let point = usize::try_from(index)
            .ok()
            .and_then(|index| self.points().get(index));
        let point = point.ok_or(Errno::INVAL)?.as_os_str().as_bytes().to_vec();
        self.is_offered = true;
        Ok(point)
    }

    pub(super) fn warning(&self) -> Option<String> {
        self.hidden.as_ref().map(|path| {
            format!("the guest cannot see that {path:?} is on another file system, so options such as --one-file-system enter it: share it by itself")
        })
    }
}

impl Directory {
    /// Lets the guest's agent repeat the mounts that are now inside the directory. If the guest
    /// enters any other file system, [`warnings`](Self::warnings) says so.
    #[must_use]
    pub fn with_submounts(mut self) -> Self {
        self.submounts.points = Some(self.nodes.export.mount_points());
        self
    }

    /// Replies to the lookup of a submount's alias. Returns `None` for other names.
    pub(super) fn look_up_submount(
        &mut self,
        name: Name<'_>,
        reply: &mut Vec<u8>,
    ) -> Option<Result<()>> {
        (name.1 == ALIAS && std::mem::take(&mut self.submounts.is_offered)).then(|| {
            let (id, status) = self.nodes.insert_submount(name.0)?;
            self.put_entry(id, &status, false, reply)?;
            reply.truncate(reply.len() - size_of_val(&ATTR_SUBMOUNT));
            reply.extend(ATTR_SUBMOUNT.to_le_bytes());
            Ok(())
        })
    }

    pub(super) fn note_hidden_mount(&mut self, id: u64) {
        let device = |id| self.nodes.peek(id).map(Node::device);
        if self.submounts.points.is_some() && device(id) != device(self.nodes.tree(id)) {
            self.submounts
                .hidden
                .get_or_insert_with(|| self.nodes.path(id));
        }
    }
}
