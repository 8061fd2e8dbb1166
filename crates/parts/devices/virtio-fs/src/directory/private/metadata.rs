//! The owner, mode, times and extended attributes of a file, as the guest sees them.

use std::collections::BTreeMap;
use std::fs::File;

use host_directory::Export;
use host_directory::host::{self, Time};
use rustix::fs::{Statx, Timespec, Timestamps, XattrFlags};
use rustix::io::{Errno, Result};

pub(super) type Xattrs = BTreeMap<Box<[u8]>, Vec<u8>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) atime: Time,
    pub(super) mtime: Time,
    pub(super) xattrs: Xattrs,
}

impl Metadata {
    /// Leaves out the extended attributes.
    pub(super) fn of(status: &Statx) -> Self {
        Self {
            mode: host::mode(status),
            owner: (status.stx_uid, status.stx_gid),
            atime: host::time(status.stx_atime),
            mtime: host::time(status.stx_mtime),
            xattrs: Xattrs::new(),
        }
    }

    pub(super) fn read(export: &Export, file: &File) -> Result<Self> {
        let xattrs = read_xattrs(export, file)?;
        Ok(Self {
            xattrs,
            ..Self::of(&export.attributes(file)?)
        })
    }

    pub(super) fn equals_except_times(&self, other: &Self) -> bool {
        (self.mode, self.owner, &self.xattrs) == (other.mode, other.owner, &other.xattrs)
    }

    /// Changes only what differs, so that an unchanged file keeps its ctime.
    pub(super) fn write(&self, export: &Export, file: &File) -> Result<()> {
        let old = Self::read(export, file)?;
        if self.owner != old.owner {
            export.set_owner(file, Some(self.owner.0), Some(self.owner.1))?;
        }
        for name in old
            .xattrs
            .keys()
            .filter(|&name| !self.xattrs.contains_key(name))
        {
            export.remove_xattr(file, name)?;
        }
        // The guest's tmpfs takes larger values than the host's file system may.
        let mut result = Ok(());
        for (name, value) in &self.xattrs {
            if old.xattrs.get(name) != Some(value) {
                let stored = export.set_xattr(file, name, value, XattrFlags::empty());
                result = result.and(stored);
            }
        }
        if self.mode != old.mode {
            export.set_mode(file, self.mode)?;
        }
        if (self.atime, self.mtime) != (old.atime, old.mtime) {
            self.write_times(export, file)?;
        }
        result
    }

    pub(super) fn write_changed_times(&self, export: &Export, file: &File) -> Result<()> {
        let old = Self::of(&host::status(file)?);
        match (self.atime, self.mtime) == (old.atime, old.mtime) {
            true => Ok(()),
            false => self.write_times(export, file),
        }
    }

    pub(super) fn correct_times(&mut self, correct: &dyn Fn(Time) -> Time) {
        self.atime = correct(self.atime);
        self.mtime = correct(self.mtime);
    }

    fn write_times(&self, export: &Export, file: &File) -> Result<()> {
        let [last_access, last_modification] =
            [self.atime, self.mtime].map(|(tv_sec, nanoseconds)| Timespec {
                tv_sec,
                tv_nsec: nanoseconds.into(),
            });
        match export.set_times(
            file,
            &Timestamps {
                last_access,
                last_modification,
            },
        ) {
            // Only its owner can set the times of a directory, which our renames have advanced.
            Err(Errno::PERM) if host::kind(&host::status(file)?).is_dir() => Ok(()),
            result => result,
        }
    }

    /// Combines the guest's changes since `base` with the host's. Returns `None` if they conflict.
    pub(super) fn merge(&self, base: &Self, host: &Self) -> Option<Self> {
        let all = [self, base, host];
        let (atime, mtime) = self.merge_times(base, host);
        Some(Self {
            mode: pick(all.map(|side| side.mode))?,
            owner: pick(all.map(|side| side.owner))?,
            atime,
            mtime,
            xattrs: pick(all.map(|side| &side.xattrs))?.clone(),
        })
    }

    /// Like [`merge`](Self::merge), for the atime and mtime, which never conflict.
    pub(super) fn merge_times(&self, base: &Self, host: &Self) -> (Time, Time) {
        let all = [self, base, host];
        let atime = pick(all.map(|side| side.atime)).unwrap_or(self.atime);
        let mtime = pick(all.map(|side| side.mtime)).unwrap_or_else(|| self.mtime.max(host.mtime));
        (atime, mtime)
    }
}

/// The value of the side that has changed it, or `None` if both have, in different ways.
fn pick<T: PartialEq>([guest, base, host]: [T; 3]) -> Option<T> {
    match guest == base {
        true => Some(host),
        false => (host == base || host == guest).then_some(guest),
    }
}

/// Whether overlayfs interprets this attribute. It doubles the prefix of those that it only stores.
pub(super) fn is_overlays(name: &[u8]) -> bool {
    name.strip_prefix(b"trusted.overlay.")
        .is_some_and(|rest| !rest.starts_with(b"overlay."))
}

pub(super) fn read_xattrs(export: &Export, file: &File) -> Result<Xattrs> {
    let names = match export.xattr_names(file) {
        Err(Errno::OPNOTSUPP) => Vec::new(),
        names => names?,
    };
    names
        .split(|&byte| byte == 0)
        .filter(|name| !name.is_empty() && !is_overlays(name))
        .map(|name| Ok((name.into(), export.xattr(file, name)?)))
        .collect()
}
