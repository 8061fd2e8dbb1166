//! Judges the keys of a whole file.
//!
//! A row may omit the key of a null. So an optional field is wrong only if no row of the file has
//! its key, and an object has a key that no field reads, which may be the one that is meant.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::reader::Seen;
use crate::files::layout::{Form, Layout, missing_column};
use crate::files::listing::InputFile;
use crate::storage::task::Halt;

/// Reads a file from its start, until the callback returns true for what its rows have shown.
pub(super) type Search<'a> = &'a dyn Fn(&mut dyn FnMut(&[Seen]) -> bool) -> Result<(), Halt>;

/// For each slot, whether some row of a file has its key.
type Found = Arc<Mutex<Vec<bool>>>;

/// What this process has learned about the files in which a split lacked a key.
#[derive(Default)]
pub(super) struct KeyJudge(Mutex<HashMap<PathBuf, Found>>);

/// A field whose key must be somewhere in the file.
struct Needed {
    parent: usize,
    field: usize,
}

impl KeyJudge {
    /// Fails unless the file has each key that the rows of one split have made necessary.
    pub(super) fn judge(
        &self,
        file: &InputFile,
        layout: &Layout,
        seen: &[Seen],
        search: Search<'_>,
    ) -> Result<(), Halt> {
        let mut needed = Vec::new();
        for (parent, slot) in layout.slots.iter().enumerate() {
            let is_read = slot.form == Form::Struct && seen[parent].is_complete;
            for &field in slot.members.iter().filter(|_| is_read) {
                let is_doubtful = !seen[parent].unread.is_empty() || !layout[field].is_optional();
                if is_doubtful && !layout[field].may_be_absent && !seen[field].has_key() {
                    needed.push(Needed { parent, field });
                }
            }
        }
        if needed.is_empty() {
            return Ok(());
        }
        // The tasks of one file take turns, so that only one of them searches for a key.
        let found = self.0.lock().entry(file.path.clone()).or_default().clone();
        let mut found = found.lock();
        found.resize(seen.len(), false);
        needed.retain(|it| !found[it.field]);
        if !needed.is_empty() {
            search(&mut |seen| {
                needed.retain(|it| {
                    found[it.field] = seen[it.field].has_key();
                    !found[it.field]
                });
                needed.is_empty()
            })?;
        }
        needed.first().map_or(Ok(()), |it| {
            let unread = Vec::from_iter(&seen[it.parent].unread);
            Err(file
                .error(missing_column(&layout[it.field], &unread))
                .into())
        })
    }
}
