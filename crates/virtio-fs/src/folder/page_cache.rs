//! Detects host changes that outdate the guest's page cache.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::Statx;
use rustix::io::Result;

use super::Directory;
use super::host::{self, Time, Version};
use super::nodes::{Name, ROOT};
use super::wire::put;

/// With a node ID, this names an outdated file in the root directory.
const ALIAS_PREFIX: &str = ".virtio-fs-outdated-";

/// Identifies a file's content. Unlike the mtime, the ctime also reveals `cp -p`.
pub(super) type Stamp = (Version, Time);

pub(super) fn stamp(status: &Statx) -> Stamp {
    (host::version(status), host::time(status.stx_ctime))
}

pub(super) fn current_stamp(file: &OwnedFd) -> Option<Stamp> {
    host::status(file, b"").ok().map(|status| stamp(&status))
}

impl Directory {
    /// Lets the guest keep a file's pages after its own writes. By default Linux drops them for any
    /// new mtime. In return, an agent in the guest must open the
    /// [`outdated_files`](Self::outdated_files) periodically.
    #[must_use]
    pub fn with_refresh_agent(mut self) -> Self {
        self.has_refresh_agent = true;
        self
    }

    /// Unlisted names in the root directory for the guest's open files that the host has changed.
    /// Opening such a name drops the file's cached and mapped pages.
    #[must_use]
    pub fn outdated_files(&self) -> Vec<String> {
        let mut ids: Vec<_> = self.handles.nodes().collect();
        ids.sort_unstable();
        ids.dedup();
        let outdated = ids.into_iter().filter(|&id| self.outdated(id).is_some());
        outdated.map(|id| format!("{ALIAS_PREFIX}{id}")).collect()
    }

    fn outdated(&self, id: u64) -> Option<&Arc<OwnedFd>> {
        let node = self.nodes.peek(id)?;
        node.open
            .first()
            .filter(|file| current_stamp(file) != node.cached_content)
    }

    /// Replies to the lookup of an outdated file's alias. Returns `None` for other names.
    pub(super) fn look_up_alias(
        &mut self,
        pid: u32,
        name: Name<'_>,
        reply: &mut Vec<u8>,
    ) -> Option<Result<()>> {
        let id = name
            .1
            .strip_prefix(ALIAS_PREFIX.as_bytes())
            .filter(|_| name.0 == ROOT)?;
        let id = str::from_utf8(id).ok()?.parse().ok()?;
        let file = Arc::clone(self.outdated(id)?);
        let status = host::status(&file, b"").ok()?;
        self.nodes.get(id).ok()?.lookups += 1;
        // The file may have lost its real name.
        self.retries.add(pid, id, Some(file));
        put(reply, &[id, 0, 0, 0, 0], &[]);
        Some(self.put_attributes(id, &status, reply))
    }

    /// Runs a change that the guest also applies to its cache, which so stays valid.
    pub(super) fn own_change(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let open = self
            .writable()?
            .nodes
            .peek(id)
            .and_then(|node| node.open.first());
        let valid = open.cloned().filter(|_| self.outdated(id).is_none());
        change(self)?;
        if let Some(file) = valid {
            self.nodes.get(id)?.cached_content = current_stamp(&file);
        }
        Ok(())
    }
}
