//! Prepares the directories that the guest has renamed.
//!
//! The guest has not looked at all that they contain, so their files enter the baseline now. Where
//! the host cannot rename a directory, it is rewritten as if the guest had moved each file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use host_directory::host;
use rustix::fs::fstatfs;
use rustix::io::{Errno, Result};

use super::baseline::Baseline;
use super::metadata::Metadata;
use super::share::{Share, join, parent};
use super::tree::{Change, Source, Tree};

const OVERLAYFS_MAGIC: i128 = 0x794c_7630;

/// Returns the directories that the host can rename as a whole, with their new paths.
pub(super) fn prepare(
    share: &Share<'_>,
    baseline: &mut Baseline,
    root: &mut Tree,
) -> BTreeMap<u64, PathBuf> {
    let mut moves = Moves {
        share,
        baseline,
        whole: BTreeMap::new(),
    };
    moves.visit(root, Path::new(""), Path::new(""));
    moves.whole
}

struct Moves<'a> {
    share: &'a Share<'a>,
    baseline: &'a mut Baseline,
    whole: BTreeMap<u64, PathBuf>,
}

impl Moves<'_> {
    /// `outer` is the present path of the innermost existing directory around the new `path`.
    fn visit(&mut self, tree: &mut Tree, path: &Path, outer: &Path) {
        if let Some(id) = tree.origin.filter(|_| tree.is_moved) {
            // A directory that cannot be split fails the write-back when it is renamed.
            let is_split = !self.can_rename(id, outer) && self.split(tree, id).is_ok();
            if !is_split {
                self.whole.insert(id, path.to_owned());
            }
        }
        let present = tree.origin.and_then(|id| self.baseline.path(id).ok());
        let outer = present.as_deref().unwrap_or(outer);
        for (name, change) in &mut tree.entries {
            if let Change::Directory(child) = change {
                self.visit(child, &join(path, name), outer);
            }
        }
    }

    fn can_rename(&self, id: u64, target: &Path) -> bool {
        let check = || -> Result<bool> {
            let old = self.baseline.path(id)?;
            // overlayfs cannot rename a directory of its lower layers.
            let kind = fstatfs(self.share.open(&old)?)?.f_type;
            let is_same_volume = self.share.volume(parent(&old))? == self.share.volume(target)?;
            Ok(i128::from(kind) != OVERLAYFS_MAGIC && is_same_volume)
        };
        check().unwrap_or(true)
    }

    /// Turns a renamed directory into a new one that gets each entry of the old one.
    fn split(&mut self, tree: &mut Tree, id: u64) -> Result<()> {
        let old = self.baseline.path(id)?;
        let mut carried = Vec::new();
        for (name, child) in self.baseline.note_entries(self.share, id)? {
            if tree.entries.contains_key(&name) {
                continue;
            }
            let (file, status) = self.share.find(&join(&old, &name))?.ok_or(Errno::NOENT)?;
            let change = match host::kind(&status).is_dir() {
                true => {
                    let metadata = Metadata::read(self.share.export, &file)?;
                    Change::Directory(Tree::new(Some(child), true, metadata).into())
                }
                false => Change::File(Source::Origin(child)),
            };
            carried.push((name, change));
        }
        tree.entries.extend(carried);
        for change in tree.entries.values_mut() {
            if let Change::Directory(child) = change {
                child.is_moved = child.origin.is_some();
            }
        }
        tree.origin = None;
        tree.is_moved = false;
        Ok(())
    }
}
