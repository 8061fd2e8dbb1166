//! The version of a directory that this tool stores: a race report or Docker's image store.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use linux_guests::new_file::NewFile;

/// The file that holds the version. A directory without this file has version 1.
pub(crate) const FILE: &str = "format-version";
const VERSION: &str = "1";
const LENGTH_MAX: u64 = 32;

/// Records the version in `dir`, unless it has one.
pub(crate) fn write(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    if path.exists() {
        return Ok(());
    }
    let write = || -> io::Result<()> {
        let new = NewFile::create(&path)?;
        writeln!(new.file(), "{VERSION}")?;
        new.keep().map(drop)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Fails if `dir` has a version that this program cannot read.
pub(crate) fn check_format_version(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    let text = match File::open(&path).and_then(|file| io::read_to_string(file.take(LENGTH_MAX))) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(());
        }
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let found = text.trim_start_matches('\u{feff}').trim();
    ensure!(
        found == VERSION,
        "{} has format version {found:?}, but this program reads version {VERSION}: \
         use the release that wrote it",
        dir.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_format_version_1_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, file) = (dir.path(), dir.path().join(FILE));
        check_format_version(dir).unwrap();
        write(dir).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "1\n");
        check_format_version(dir).unwrap();
        fs::write(&file, "\u{feff}1\r\n").unwrap();
        check_format_version(dir).unwrap();
        fs::write(&file, "2\n").unwrap();
        assert!(
            check_format_version(dir)
                .unwrap_err()
                .to_string()
                .contains("version \"2\"")
        );
    }
}
