//! Finds the files that a pattern selects. The directories of one depth are listed concurrently.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use super::commits::{check_finished, check_no_log, log_names, spellings};
use crate::files::file_system::{Entry, FileSystem, Version, map_concurrently, with_path};
use crate::files::pattern::{Selection, Selector};

/// Returns the selected files at or below `path`, sorted by name.
pub(super) fn walk(
    file_system: &dyn FileSystem,
    selector: &Selector,
    path: PathBuf,
    entry: Entry,
) -> io::Result<Vec<(PathBuf, Version)>> {
    let (mut all, mut with_files, mut logs) = (Found::default(), Vec::new(), HashMap::new());
    let root = Position {
        path,
        names: Vec::new(),
        canonical: Vec::new(),
    };
    all.add(root, entry, Selection::Included)?;
    while !all.directories.is_empty() {
        let level = std::mem::take(&mut all.directories);
        let found = map_concurrently(&level, &|directory| visit(file_system, selector, directory))?;
        for (mut directory, found) in level.into_iter().zip(found) {
            let canonical = directory.canonical.pop().expect("a directory has its own");
            for path in spellings(&directory.path, canonical) {
                if !found.files.is_empty() {
                    with_files.push(path.clone());
                }
                logs.insert(path, found.logs.clone());
            }
            all.files.extend(found.files);
            all.directories.extend(found.directories);
        }
    }
    check_no_log(file_system, &with_files, Some(&logs))?;
    all.files.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(all.files)
}

#[derive(Clone)]
struct Position {
    path: PathBuf,
    /// The components of the path, relative to the root of the walk.
    names: Vec<String>,
    /// The canonical path of each directory from the root to here, to detect cycles.
    canonical: Vec<PathBuf>,
}

#[derive(Default)]
struct Found {
    files: Vec<(PathBuf, Version)>,
    directories: Vec<Position>,
    logs: Vec<&'static str>,
}

impl Found {
    fn add(&mut self, mut at: Position, entry: Entry, selection: Selection) -> io::Result<()> {
        let refuse = |message| {
            Err(with_path(
                &at.path,
                &io::Error::new(ErrorKind::InvalidInput, message),
            ))
        };
        match entry {
            Entry::Directory(canonical) if at.canonical.contains(&canonical) => {
                return refuse(
                    "symbolic links form a cycle: remove one, or use a narrower pattern",
                );
            }
            Entry::Directory(canonical) => {
                at.canonical.push(canonical);
                self.directories.push(at);
            }
            Entry::DanglingLink => {
                return refuse(
                    "a symbolic link to a missing file: restore that, or remove the link",
                );
            }
            _ if selection == Selection::MayContainMatches => {}
            Entry::File(version) => self.files.push((at.path, version)),
            Entry::Special => {
                return refuse(
                    "not a regular file, so tasks cannot read it twice: copy its data to a file",
                );
            }
        }
        Ok(())
    }
}

fn visit(
    file_system: &dyn FileSystem,
    selector: &Selector,
    directory: &Position,
) -> io::Result<Found> {
    let path = &directory.path;
    let mut entries = file_system
        .list(path)
        .map_err(|error| with_path(path, &error))?;
    entries.sort_by(|a, b| a.0.cmp(&b.0));
    let has = |wanted: &str| entries.iter().any(|(name, _)| name == wanted);
    check_finished(path, &|marker| Ok(has(marker)))?;
    let mut found = Found {
        logs: log_names(&has),
        ..Found::default()
    };
    for (name, entry) in entries {
        let mut at = directory.clone();
        at.names.push(name.to_string_lossy().into_owned());
        at.path.push(name);
        let aliases: Vec<_> = at
            .names
            .iter()
            .map(|name| file_system.alias(name))
            .collect();
        let selection = selector.select(&at.names).max(selector.select(&aliases));
        if selection != Selection::Excluded {
            let entry = entry.map_or_else(|| file_system.entry(&at.path), Ok);
            let entry = entry.map_err(|error| with_path(&at.path, &error))?;
            found.add(at, entry, selection)?;
        }
    }
    Ok(found)
}
