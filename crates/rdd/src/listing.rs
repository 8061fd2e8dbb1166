//! Finds the input files that a path names: one file, a directory tree, or a pattern's matches.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use glob::Pattern;

/// The components of a pattern below its last literal directory.
#[derive(Default)]
pub(crate) struct Selector(Vec<Pattern>);

/// How a path relates to a [`Selector`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Selection {
    No,
    /// Paths below this one may be selected.
    Below,
    Yes,
}

impl Selector {
    pub(crate) fn new<'a>(components: impl Iterator<Item = &'a str>) -> io::Result<Self> {
        let patterns = components.map(Pattern::new).collect::<Result<_, _>>();
        patterns
            .map(Self)
            .map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))
    }

    /// Everything below a selected directory is selected too, except for hidden names.
    pub(crate) fn select(&self, names: &[String]) -> Selection {
        select(&self.0, names)
    }
}

fn select(patterns: &[Pattern], names: &[String]) -> Selection {
    let is_hidden = |name: &str| name.starts_with(['_', '.']);
    match (patterns, names) {
        ([], _) if names.iter().any(|name| is_hidden(name)) => Selection::No,
        ([], _) => Selection::Yes,
        ([pattern, rest @ ..], [name, below @ ..]) if pattern.as_str() == "**" => {
            let here = select(rest, names);
            if is_hidden(name) {
                here
            } else {
                here.max(select(patterns, below))
            }
        }
        ([pattern, rest @ ..], [name, below @ ..]) => {
            let visible = !is_hidden(name) || is_hidden(pattern.as_str());
            if visible && pattern.matches(name) {
                select(rest, below)
            } else {
                Selection::No
            }
        }
        (_, []) => Selection::Below,
    }
}

pub(crate) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// The files of `path`, at least one, in the order of their names. Dangling symbolic links in a
/// directory are left out, with a note on standard error if `notes` is set.
pub(crate) fn files(path: &Path, notes: bool) -> io::Result<Vec<PathBuf>> {
    let (base, selector) = match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => return Ok(vec![path.to_owned()]),
        Ok(metadata) if metadata.is_dir() => (path, Selector::default()),
        Ok(_) => return Err(not_regular()),
        Err(error) => {
            // An existing path is literal, even if it contains wildcards.
            let base = path.ancestors().find(|base| base.exists());
            let base = base.unwrap_or_else(|| Path::new(""));
            let rest = path.strip_prefix(base).ok().and_then(Path::to_str);
            let rest = rest.filter(|rest| is_pattern(rest)).ok_or(error)?;
            let components = rest
                .split(std::path::is_separator)
                .filter(|name| !name.is_empty());
            (base, Selector::new(components)?)
        }
    };
    let mut walk = Walk {
        selector,
        notes,
        ..Walk::default()
    };
    walk.directory(&Path::new(".").join(base))?;
    if walk.files.is_empty() {
        let message = if base == path {
            "the folder has no files to read"
        } else {
            "no file matches the pattern"
        };
        return Err(io::Error::new(ErrorKind::NotFound, message));
    }
    walk.files.sort_unstable();
    Ok(walk.files)
}

#[derive(Default)]
struct Walk {
    selector: Selector,
    notes: bool,
    /// The current path, relative to the start.
    names: Vec<String>,
    /// Canonical paths of the open directories, to detect cycles.
    ancestors: Vec<PathBuf>,
    files: Vec<PathBuf>,
}

impl Walk {
    fn directory(&mut self, path: &Path) -> io::Result<()> {
        let failed = |error| with_path(path, &error);
        let canonical = path.canonicalize().map_err(failed)?;
        if self.ancestors.contains(&canonical) {
            let message = "symbolic links form a cycle: remove one, or use a narrower pattern";
            return Err(failed(io::Error::other(message)));
        }
        self.ancestors.push(canonical);
        for entry in fs::read_dir(path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            self.names
                .push(entry.file_name().to_string_lossy().into_owned());
            self.entry(entry.path())?;
            self.names.pop();
        }
        self.ancestors.pop();
        Ok(())
    }

    fn entry(&mut self, path: PathBuf) -> io::Result<()> {
        let selection = self.selector.select(&self.names);
        if selection == Selection::No {
            return Ok(());
        }
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_dir() => self.directory(&path)?,
            Ok(_) if selection == Selection::Below => {}
            Ok(metadata) if metadata.is_file() => self.files.push(path),
            Ok(_) => return Err(with_path(&path, &not_regular())),
            Err(error) if path.is_symlink() && error.kind() != ErrorKind::PermissionDenied => {
                if self.notes {
                    eprintln!("rdd: skipped {}, a dangling symbolic link", path.display());
                }
            }
            Err(error) => return Err(with_path(&path, &error)),
        }
        Ok(())
    }
}

fn not_regular() -> io::Error {
    let message =
        "not a regular file, so tasks cannot read it twice: copy its data to a file first";
    io::Error::new(ErrorKind::InvalidInput, message)
}

pub(crate) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
