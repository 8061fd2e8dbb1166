//! Detects the host's locks on directories. Linux sends no request for `flock` of a directory, so
//! the guest's own cannot be shared.

use std::collections::VecDeque;
use std::fs;

use rustix::fs::{major, minor};

use super::Directory;

const UNLISTED_MAX: usize = 64;

/// The latest directories that the guest has opened but neither listed nor synced, as a program
/// does to lock one: device and inode, and the path.
pub(super) type Unlisted = VecDeque<((u64, u64), String)>;

impl Directory {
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
        if is_unlisted {
            self.unlisted.push_front((file, self.nodes.path(id)));
            self.unlisted.truncate(UNLISTED_MAX);
        }
    }
}
