//! `flock` of directories, for which Linux sends no request.
//!
//! An agent reports the guest's locks periodically, and the server then takes them on the host. It
//! is too late to wait, so a conflict is a failure. Shorter locks can only be suspected.

use std::collections::VecDeque;
use std::fs::{self, File};

use rustix::fs::{FlockOperation, OFlags, flock, major, minor};
use rustix::io::{Errno, Result};

use super::Directory;
use super::nodes::{Name, ROOT};

const REPORT_PREFIX: &[u8] = b".virtio-fs-flock-";
const UNLISTED_MAX: usize = 64;

/// The latest directories that the guest has opened but neither listed nor synced, as a program
/// does to lock one: device and inode, and the path.
pub(super) type Unlisted = VecDeque<((u64, u64), String)>;

#[derive(Debug, Default)]
pub(super) struct OpenDirectory {
    pub(super) opens: usize,
    /// The guest's lock according to the report in progress.
    reported: Option<FlockOperation>,
    /// Holds the lock on the host.
    locked: Option<File>,
    has_conflict: bool,
}

impl Directory {
    /// The number of the agent's next report, if the guest may hold a lock on a directory. The
    /// agent looks up `.virtio-fs-flock-{READ,WRITE}-INODE` in the root directory for each `flock`
    /// lock in its `/proc/locks`, and finally `.virtio-fs-flock-end`.
    #[must_use]
    pub fn wanted_lock_report(&self) -> Option<u64> {
        (!self.open_directories.is_empty()).then_some(self.lock_reports)
    }

    pub(super) fn release_directory(&mut self, id: u64) {
        match self.open_directories.get_mut(&id) {
            Some(open) if open.opens > 1 => open.opens -= 1,
            _ => _ = self.open_directories.remove(&id),
        }
    }

    /// Returns whether `name` is part of the agent's report.
    pub(super) fn receive_lock_report(&mut self, name: Name<'_>) -> bool {
        let Some(report) = name
            .1
            .strip_prefix(REPORT_PREFIX)
            .filter(|_| name.0 == ROOT)
        else {
            return false;
        };
        let lock = match str::from_utf8(report).unwrap_or_default().split_once('-') {
            Some(("READ", inode)) => Some((FlockOperation::NonBlockingLockShared, inode)),
            Some(("WRITE", inode)) => Some((FlockOperation::NonBlockingLockExclusive, inode)),
            None if report == b"end" => None,
            _ => return false,
        };
        self.lock_reports += u64::from(lock.is_none());
        let mut directories = std::mem::take(&mut self.open_directories);
        for (&id, open) in &mut directories {
            if let Some((operation, inode)) = lock {
                if self.guest_inode(id) == inode.parse().ok() {
                    open.reported = Some(operation);
                }
                continue;
            }
            let has_conflict = self.apply_reported_lock(id, open) == Err(Errno::AGAIN);
            // Other servers lock a directory briefly, and release a guest's lock one report late.
            if std::mem::replace(&mut open.has_conflict, has_conflict) && has_conflict {
                let path = format!("./{}", self.nodes.path(id));
                self.fail(format!("the guest and another side both held the lock on the directory {path:?}; lock a file instead"));
            }
        }
        self.open_directories = directories;
        true
    }

    fn guest_inode(&mut self, id: u64) -> Option<u64> {
        let node = self.nodes.peek(id)?;
        Some(node.inode() ^ self.device_bits(node.device()))
    }

    fn apply_reported_lock(&mut self, id: u64, open: &mut OpenDirectory) -> Result<()> {
        let (Some(operation), locked) = (open.reported.take(), open.locked.take()) else {
            return Ok(());
        };
        self.set_unlisted(id, false);
        let found = self.nodes.directory(id)?;
        let file = locked.map_or_else(|| self.nodes.export.reopen(&found, OFlags::RDONLY), Ok)?;
        flock(&file, operation).inspect_err(|_| self.set_unlisted(id, true))?;
        open.locked = Some(file);
        Ok(())
    }

    /// The paths of the directories that the host has locked, and that the guest may believe to
    /// have locked too. This can take milliseconds.
    #[must_use]
    pub fn locked_directories(&self) -> Vec<String> {
        if self.unlisted.is_empty() {
            return Vec::new();
        }
        let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
        let locked = self.unlisted.iter().filter(|&&((device, inode), _)| {
            locks.contains(&format!(
                " {:02x}:{:02x}:{inode} ",
                major(device),
                minor(device)
            ))
        });
        locked.map(|(_, path)| format!("./{path}")).collect()
    }

    pub(super) fn set_unlisted(&mut self, id: u64, is_unlisted: bool) {
        let Some(file) = self
            .nodes
            .peek(id)
            .map(|node| (node.device(), node.inode()))
        else {
            return;
        };
        self.unlisted.retain(|other| other.0 != file);
        let open = self.open_directories.get(&id);
        if is_unlisted && open.is_none_or(|open| open.locked.is_none()) {
            self.unlisted.push_front((file, self.nodes.path(id)));
            self.unlisted.truncate(UNLISTED_MAX);
        }
    }
}
