//! Packs host directories into additional cpio archives. Linux unpacks concatenated archives in
//! order, and later files win.

use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::archive::{Archive, FILE, LINK};
use crate::Result;
use crate::error::ErrorContext;
use crate::skipped::SkippedFiles;

/// Merges the trees under `roots` into an archive to append to that of [`build`](super::build).
/// Skips manuals, licences and translations. Unreadable files are skipped with a warning on
/// standard error.
///
/// # Errors
///
/// When one of the directories cannot be read.
pub fn of_folders(roots: &[PathBuf]) -> Result<Vec<u8>> {
    of_dirs_excluding(roots, &[])
}

/// Like [`of_folders`], but also skips paths that end with an entry of `unused`.
#[doc(hidden)]
pub fn of_dirs_excluding(roots: &[PathBuf], unused: &[&str]) -> Result<Vec<u8>> {
    let unused = [&SKIPPED_PATHS[..], unused].concat();
    let mut archive = Archive::default();
    let mut skipped = SkippedFiles::default();
    for root in roots {
        fs::read_dir(root).at(root)?;
        add_directory(&mut archive, root, root, &unused, &mut skipped);
    }
    skipped.warn();
    archive.finish().doing(|| "build the initramfs".into())
}

fn path_to_string(path: &Path) -> String {
    path.display().to_string()
}

fn add_directory(
    archive: &mut Archive,
    root: &Path,
    dir: &Path,
    unused: &[&str],
    skipped: &mut SkippedFiles,
) {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut paths: Vec<_> = match entries {
        Ok(entries) => entries.iter().map(DirEntry::path).collect(),
        Err(error) => {
            skipped.add(dir, error);
            return;
        }
    };
    // Sort to make the archive reproducible.
    paths.sort_unstable();
    for path in paths {
        let inside = path.strip_prefix(root).unwrap_or(&path);
        if unused.iter().any(|dir| inside.ends_with(dir)) || inside == Path::new(CHECKSUM_FILE) {
            continue;
        }
        let added = match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                add_directory(archive, root, &path, unused, skipped);
                Ok(())
            }
            Ok(metadata) if metadata.is_symlink() || metadata.is_file() => {
                add_file(archive, &path, &path_to_string(inside), &metadata)
            }
            Ok(metadata) => {
                skipped.add_special(&path, &metadata);
                Ok(())
            }
            Err(error) => Err(error),
        };
        if let Err(error) = added {
            skipped.add(&path, error);
        }
    }
}

fn add_file(archive: &mut Archive, path: &Path, name: &str, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        let to = fs::read_link(path)?;
        return archive.add_with_parents(name, LINK, path_to_string(&to).as_bytes());
    }
    let bytes = fs::read(path)?;
    let mut mode = FILE & !0o777 | metadata.permissions().mode() & 0o7777;
    // Some packages do not mark their ELF files executable.
    if bytes.starts_with(b"\x7fELF") {
        mode |= 0o111;
    }
    archive.add_with_parents(name, mode, &bytes)
}

const SKIPPED_PATHS: [&str; 6] = [
    "share/doc",
    "share/man",
    "share/locale",
    "share/lintian",
    "share/info",
    // Character set converters, which servers do not need.
    "x86_64-linux-gnu/gconv",
];
/// Our checksum file in an unpacked package.
const CHECKSUM_FILE: &str = ".sha256";
