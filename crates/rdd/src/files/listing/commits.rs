//! Refuses directories whose files are not all committed rows.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use crate::files::commit_logs::{COMMIT_LOGS, ICEBERG_LOG, is_log_entry};
use crate::files::file_system::{
    Entry, FileSystem, INCOMPLETE_MARKER, SUCCESS_MARKER, invalid_data, map_concurrently, with_path,
};

/// Fails if the directory holds the marker of an unfinished save. `has` tests whether the directory
/// contains a given name.
pub(super) fn check_finished(
    path: &Path,
    has: &dyn Fn(&str) -> io::Result<bool>,
) -> io::Result<()> {
    // Spark and Hadoop keep uncommitted parts in `_temporary`.
    for marker in [INCOMPLETE_MARKER, "_temporary"] {
        if has(marker)? && !has(SUCCESS_MARKER)? {
            let message = format!(
                "{marker} shows that a save is running or has failed: wait for it, or remove the \
                 directory and save again"
            );
            return Err(with_path(path, &io::Error::other(message)));
        }
    }
    Ok(())
}

/// A partitioned dataset keeps its markers above its `name=value` directories.
pub(super) fn check_parents_finished(file_system: &dyn FileSystem, path: &Path) -> io::Result<()> {
    let partitions = path.ancestors().take_while(|path| is_partition(path));
    for parent in partitions.filter_map(Path::parent) {
        check_finished(parent, &|name| {
            Ok(if_visible(file_system.entry(&parent.join(name)))?.is_some())
        })?;
    }
    Ok(())
}

/// Returns the names of commit logs that a directory `has`.
pub(super) fn log_names(has: &dyn Fn(&str) -> bool) -> Vec<&'static str> {
    COMMIT_LOGS
        .iter()
        .map(|log| log.0)
        .filter(|name| has(name))
        .collect()
}

/// Returns the paths whose ancestors may be the table of a directory. They differ if the path that
/// `named` it leads through a symbolic link.
pub(super) fn spellings(named: &Path, canonical: PathBuf) -> Vec<PathBuf> {
    let leaves_ancestor = named.components().any(|part| part == Component::ParentDir);
    if named == canonical || leaves_ancestor {
        vec![canonical]
    } else {
        vec![canonical, named.to_owned()]
    }
}

/// Fails if a commit log governs one of `directories`. `listed` has the [`log_names`] of the
/// directories whose entries are known. A save has none, and passes `None`.
pub(super) fn check_no_log(
    file_system: &dyn FileSystem,
    directories: &[PathBuf],
    listed: Option<&HashMap<PathBuf, Vec<&str>>>,
) -> io::Result<()> {
    let is_save = listed.is_none();
    let logs_in = |directory: &Path| listed?.get(directory);
    let mut suspects = BTreeSet::new();
    for directory in directories {
        let mut child = Path::new("");
        for table in directory.ancestors() {
            // Any directory may have a large `metadata`, so a read looks only where Iceberg keeps
            // its own files.
            let suits_iceberg = is_save || child.ends_with("data") || is_partition(child);
            for (log, kind) in COMMIT_LOGS {
                let may_exist = logs_in(table)
                    .map_or(log != ICEBERG_LOG || suits_iceberg, |names| {
                        names.contains(&log)
                    });
                // The files of the log itself may be read.
                if may_exist && !child.ends_with(log) {
                    suspects.insert((table, log, kind));
                }
            }
            child = table;
        }
    }
    let checked = map_concurrently(&Vec::from_iter(suspects), &|&(table, log, kind)| {
        let is_listed = log != ICEBERG_LOG && logs_in(table).is_some();
        if !is_listed && !is_log(file_system, &table.join(log))? {
            return Ok(());
        }
        let message = format!(
            "this is {kind}, whose files may hold deleted or uncommitted rows: export it with a \
             program that reads its {log}"
        );
        Err(with_path(table, &invalid_data(message)))
    });
    checked.map(drop)
}

/// Fails if files that are added to the absolute path `dataset` would lie in a table with a log.
pub(crate) fn check_accepts_files(file_system: &dyn FileSystem, dataset: &Path) -> io::Result<()> {
    let canonical = dataset.ancestors().find_map(|existing| {
        let Ok(Entry::Directory(canonical)) = file_system.entry(existing) else {
            return None;
        };
        Some(canonical.join(dataset.strip_prefix(existing).ok()?))
    });
    let paths = canonical.map_or_else(Vec::new, |canonical| spellings(dataset, canonical));
    match check_no_log(file_system, &paths, None) {
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(io::Error::other(
            "it belongs to a table with a commit log, whose readers would ignore new files: save \
             elsewhere",
        )),
        result => result,
    }
}

/// Returns whether `path`, which has the name of a commit log, may be one.
fn is_log(file_system: &dyn FileSystem, path: &Path) -> io::Result<bool> {
    let entries = match file_system.list(path) {
        // A local directory can be seen without the right to list it.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let entry = if_visible(file_system.entry(path))?;
            return Ok(matches!(entry, Some(Entry::Directory(_))));
        }
        result => if_visible(result)?.unwrap_or_default(),
    };
    let directory = path.file_name().unwrap_or_default().to_string_lossy();
    let mut names = entries.iter().map(|(name, _)| name.to_string_lossy());
    Ok(names.any(|name| is_log_entry(&directory, &name)))
}

fn is_partition(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().contains(&b'='))
}

/// A reader needs no rights outside its input. Any other failure leaves the question open.
fn if_visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
