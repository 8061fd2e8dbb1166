//! Debug information and source files on this host.

use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, bail};
use linux_guests::Lines;
use race_finder::{Location, SourceFile, SourceLine, Sources};

use crate::config::{Config, SearchArgs};

pub(super) struct HostSources {
    lines: Lines,
    /// The tree of `--source`.
    tree: Option<PathBuf>,
}

/// Rejects an invalid `--source` before the search starts.
pub(super) fn validate(search: &SearchArgs) -> Result<()> {
    match &search.source {
        Some(tree) if !tree.is_dir() => bail!(
            "--source {} is not a directory: name the top of the unpacked source",
            tree.display()
        ),
        _ => Ok(()),
    }
}

impl HostSources {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            lines: Lines::of(config.payload.custom_kernel(), &config.payload.own_modules),
            tree: config.search.source.clone(),
        }
    }

    pub(super) fn describe(&self, address: u64, place: Location<'_>) -> Option<String> {
        self.lines
            .find(address, place.function, place.offset, place.module)
    }
}

impl Sources for HostSources {
    fn lines(&self, addresses: &[(u64, Location<'_>)]) -> Vec<Vec<SourceLine>> {
        let module = addresses.first().and_then(|(_, place)| place.module);
        let places = addresses.iter();
        let places = places.map(|(address, place)| (*address, place.function, place.offset));
        let all = self.lines.levels(module, &places.collect::<Vec<_>>());
        let line = |(function, path, number)| SourceLine {
            function,
            path,
            number,
        };
        let lines = |levels: Vec<_>| levels.into_iter().map(line).collect();
        all.into_iter().map(lines).collect()
    }

    fn file(&self, path: &str) -> Option<SourceFile> {
        let (top, name) = match &self.tree {
            Some(tree) => (tree.clone(), longest_suffix_in_tree(tree, Path::new(path))?),
            None => split_at_source_root(Path::new(path))?,
        };
        Some(SourceFile {
            text: fs::read_to_string(top.join(&name)).ok()?,
            name: name.to_str()?.to_owned(),
        })
    }
}

/// The longest suffix of `path` that names a file in `tree`.
fn longest_suffix_in_tree(tree: &Path, path: &Path) -> Option<PathBuf> {
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => parts.push(name),
            Component::ParentDir => drop(parts.pop()),
            _ => {}
        }
    }
    let mut ends = (0..parts.len()).map(|first| parts[first..].iter().collect::<PathBuf>());
    ends.find(|end| tree.join(end).is_file())
}

/// Splits a file's path into the root of its source tree and the path relative to that root. The
/// root is the enclosing Linux tree or git repository, or else the file's own directory.
fn split_at_source_root(path: &Path) -> Option<(PathBuf, PathBuf)> {
    let path = path.canonicalize().ok().filter(|path| path.is_file())?;
    let is_linux = |top: &Path| top.join("MAINTAINERS").exists() && top.join("Kbuild").exists();
    let mut dirs = path.ancestors().skip(1);
    let top = dirs.find(|top| is_linux(top) || top.join(".git").exists());
    let top = top.or_else(|| path.parent())?;
    Some((top.to_owned(), path.strip_prefix(top).ok()?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_path_is_relative_to_tree() {
        let tree = tempfile::tempdir().unwrap();
        let tree = tree.path().canonicalize().unwrap();
        fs::create_dir_all(tree.join("fs/fuse")).unwrap();
        for name in ["fs/fuse/dev.c", "dev.c", "MAINTAINERS", "Kbuild"] {
            fs::write(tree.join(name), "").unwrap();
        }
        let name = PathBuf::from("fs/fuse/dev.c");
        let elsewhere = Path::new("debian/build/amd64/fs/x/../fuse/dev.c");
        assert_eq!(longest_suffix_in_tree(&tree, elsewhere), Some(name.clone()));
        assert_eq!(
            longest_suffix_in_tree(&tree, Path::new("/fs/fuse/dir.c")),
            None
        );
        assert_eq!(split_at_source_root(&tree.join(&name)), Some((tree, name)));
    }
}
