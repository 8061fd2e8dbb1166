//! Keeps the `trusted` and `security` attributes of symbolic links, pipes and sockets in memory,
//! because Linux refuses the `user` attributes that would store them.

use std::collections::{BTreeMap, HashMap};

use rustix::fs::XattrFlags;
use rustix::io::{Errno, Result};

use crate::host::FileKey;

/// With values of at most 64 KiB, a guest can make the server keep 64 MiB.
const COUNT_MAX: usize = 1024;

/// Attributes by file.
#[derive(Debug, Default)]
pub(crate) struct UnstoredXattrs(HashMap<FileKey, BTreeMap<Vec<u8>, Vec<u8>>>);

impl UnstoredXattrs {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn of(&self, file: &FileKey) -> Option<&BTreeMap<Vec<u8>, Vec<u8>>> {
        self.0.get(file)
    }

    pub(crate) fn set(
        &mut self,
        file: FileKey,
        name: &[u8],
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        let is_full = self.0.values().map(BTreeMap::len).sum::<usize>() >= COUNT_MAX;
        match self.of(&file).is_some_and(|all| all.contains_key(name)) {
            true if flags.contains(XattrFlags::CREATE) => Err(Errno::EXIST),
            false if flags.contains(XattrFlags::REPLACE) => Err(Errno::NODATA),
            false if is_full => Err(Errno::NOSPC),
            _ => {
                self.0
                    .entry(file)
                    .or_default()
                    .insert(name.into(), value.into());
                Ok(())
            }
        }
    }

    pub(crate) fn remove(&mut self, file: &FileKey, name: &[u8]) -> Result<()> {
        let all = self.0.get_mut(file).ok_or(Errno::NODATA)?;
        all.remove(name).ok_or(Errno::NODATA)?;
        if all.is_empty() {
            self.remove_file(file);
        }
        Ok(())
    }

    pub(crate) fn remove_file(&mut self, file: &FileKey) {
        self.0.remove(file);
    }
}
