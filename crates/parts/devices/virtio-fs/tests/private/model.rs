//! A tree of files in memory, and the upper layer that turns one such tree into another.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::guest::{DIRECTORY, Entry, FILE, Guest, WHITEOUT, record};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) permissions: u32,
    /// `None` for a directory.
    pub(super) contents: Option<Vec<u8>>,
}

impl Node {
    pub(super) fn file(contents: impl Into<Vec<u8>>) -> Self {
        Self {
            permissions: 0o644,
            contents: Some(contents.into()),
        }
    }

    pub(super) fn directory() -> Self {
        Self {
            permissions: 0o755,
            contents: None,
        }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.contents.is_none()
    }
}

/// The root has the empty path.
pub(super) type Files = BTreeMap<PathBuf, Node>;

pub(super) fn read(top: &Path) -> Files {
    let mut files = Files::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(path) = pending.pop() {
        let full = top.join(&path);
        let status = full.symlink_metadata().unwrap();
        if status.is_dir() {
            let entries = fs::read_dir(&full).unwrap();
            pending.extend(entries.map(|entry| path.join(entry.unwrap().file_name())));
        }
        let node = Node {
            permissions: status.mode() & 0o7777,
            contents: (!status.is_dir()).then(|| fs::read(&full).unwrap()),
        };
        files.insert(path, node);
    }
    files
}

pub(super) fn write(top: &Path, files: &Files) {
    for (path, node) in files {
        let path = top.join(path);
        match &node.contents {
            Some(contents) => fs::write(&path, contents).unwrap(),
            None => fs::create_dir_all(&path).unwrap(),
        }
        fs::set_permissions(path, Permissions::from_mode(node.permissions)).unwrap();
    }
}

/// What a guest sees in its overlay.
pub(super) struct Overlay {
    pub(super) lower: Files,
    pub(super) files: Files,
    /// The lower path of each file that is not new.
    pub(super) origins: BTreeMap<PathBuf, PathBuf>,
}

impl Overlay {
    pub(super) fn new(lower: Files) -> Self {
        let origins = lower.keys().map(|path| (path.clone(), path.clone()));
        Self {
            origins: origins.collect(),
            files: lower.clone(),
            lower,
        }
    }

    pub(super) fn create(&mut self, path: impl AsRef<Path>, node: Node) {
        self.remove(&path);
        self.files.insert(path.as_ref().into(), node);
    }

    pub(super) fn remove(&mut self, top: impl AsRef<Path>) {
        self.files.retain(|path, _| !path.starts_with(&top));
        self.origins.retain(|path, _| !path.starts_with(&top));
    }

    pub(super) fn rename(&mut self, from: impl AsRef<Path>, to: impl AsRef<Path>) {
        let renamed = |path: &PathBuf| match path.strip_prefix(&from) {
            Ok(below) => to.as_ref().iter().chain(below).collect(),
            Err(_) => path.clone(),
        };
        self.remove(&to);
        let files = self.files.iter();
        self.files = files
            .map(|(path, it)| (renamed(path), it.clone()))
            .collect();
        let origins = self.origins.iter();
        self.origins = origins
            .map(|(path, it)| (renamed(path), it.clone()))
            .collect();
    }

    /// Looks up the files at `top` that Linux would have, and returns the agent's stream.
    pub(super) fn stream(&self, guest: &mut Guest, top: &Path) -> Vec<u8> {
        self.encode(guest, top, Path::new(""))
    }

    fn encode(&self, guest: &mut Guest, top: &Path, path: &Path) -> Vec<u8> {
        let node = &self.files[path];
        let origin = self.origins.get(path);
        let contents = node.contents.as_deref().unwrap_or_default();
        let kind = if node.is_directory() { DIRECTORY } else { FILE };
        let name = path.file_name().map_or("root", |it| it.to_str().unwrap());
        let mut entry = Entry::new(name, kind | node.permissions, contents.len());
        if let Some(origin) = origin {
            entry.origin = Some(guest.look_up(origin));
            // Modified files keep their times too, as they would with `touch -r`.
            entry.copy_times(&top.join(origin).metadata().unwrap());
        }
        let mut stream = entry.encode();
        if !node.is_directory() {
            stream.extend(record(2, 0, contents));
            return stream;
        }
        for old in origin.into_iter().flat_map(|it| children(&self.lower, it)) {
            let name = old.file_name().unwrap();
            if self.origins.get(&path.join(name)) != Some(old) {
                self.look_up_removed(guest, old);
            }
            if !self.files.contains_key(&path.join(name)) {
                stream.extend(Entry::new(name.to_str().unwrap(), WHITEOUT, 0).encode());
            }
        }
        for child in children(&self.files, path) {
            let old = origin.map(|origin| origin.join(child.file_name().unwrap()));
            if !old.is_some_and(|old| self.is_unchanged(child, &old)) {
                stream.extend(self.encode(guest, top, child));
            }
        }
        stream.extend(record(3, 0, b""));
        stream
    }

    fn look_up_removed(&self, guest: &mut Guest, old: &Path) {
        guest.look_up(old);
        if !self.origins.values().any(|origin| origin == old) {
            for child in children(&self.lower, old) {
                self.look_up_removed(guest, child);
            }
        }
    }

    fn is_unchanged(&self, path: &Path, old: &Path) -> bool {
        let is_same_file = self.origins.get(path).is_some_and(|origin| origin == old);
        is_same_file
            && self.files[path] == self.lower[old]
            && children(&self.files, path).count() == children(&self.lower, old).count()
            && children(&self.files, path)
                .all(|child| self.is_unchanged(child, &old.join(child.file_name().unwrap())))
    }
}

fn children<'a>(files: &'a Files, directory: &'a Path) -> impl Iterator<Item = &'a PathBuf> {
    let paths = files.keys();
    paths.filter(move |path| path.parent() == Some(directory))
}
