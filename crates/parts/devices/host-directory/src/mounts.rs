//! The host's mount points inside an export.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use crate::{Export, host};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mount {
    /// The mount point, relative to the export's root.
    path: PathBuf,
    is_autofs: bool,
}

impl Export {
    /// The mount points below the root and relative to it, parents first. Those of idle automounts
    /// are left out, because entering one would mount it. The host's table is read only once.
    #[must_use]
    pub fn mount_points(&self) -> Vec<PathBuf> {
        let mounts = self
            .mounts()
            .into_iter()
            .flatten()
            .filter(|mount| !mount.is_autofs);
        mounts.map(|mount| mount.path.clone()).collect()
    }

    /// The mounts below the root, or `None` if they are unknown.
    pub(crate) fn mounts(&self) -> Option<&[Mount]> {
        let read = || {
            let root = host::location(self.root()).ok()?;
            let table = fs::read("/proc/self/mountinfo").ok()?;
            let mounts = table.split(|&byte| byte == b'\n').filter_map(|line| {
                let mut fields = line.split(|&byte| byte == b' ');
                let path = unescape(fields.nth(4)?)
                    .strip_prefix(&root)
                    .ok()?
                    .to_owned();
                let is_autofs = fields.skip_while(|field| field != b"-").nth(1) == Some(b"autofs");
                path.file_name()
                    .is_some()
                    .then_some(Mount { path, is_autofs })
            });
            let mut mounts: Vec<_> = mounts.collect();
            mounts.sort_unstable();
            mounts.dedup();
            Some(mounts)
        };
        self.mounts.get_or_init(read).as_deref()
    }
}

/// Decodes a path of the mount table, in which a backslash precedes three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|&byte| byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
