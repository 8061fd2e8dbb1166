//! Finds `libsoft_kvm.so`, or extracts the embedded copy.

use std::env;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{self, Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::geteuid;
use tempfile::NamedTempFile;

const LIBRARY: &str = "libsoft_kvm.so";
const VARIABLE: &str = "SOFT_KVM_LIBRARY";

/// Returns the path to put in `LD_PRELOAD`. Extracts `embedded` if no library is installed.
///
/// # Errors
///
/// If there is no library, or no directory to extract it to. The message includes a remedy.
pub fn library_path(embedded: Option<&[u8]>) -> io::Result<PathBuf> {
    match (
        library_from_environment()?.or_else(find_installed_library),
        embedded,
    ) {
        (Some(path), _) if has_separator(&path) => extract_library(&fs::read(path)?),
        (Some(path), _) => Ok(path),
        (None, Some(bytes)) => extract_library(bytes),
        (None, None) => Err(io::Error::other(format!(
            "{LIBRARY} is not beside this program: install the whole package, or set {VARIABLE}"
        ))),
    }
}

fn library_from_environment() -> io::Result<Option<PathBuf>> {
    let Some(path) = env::var_os(VARIABLE).filter(|path| !path.is_empty()) else {
        return Ok(None);
    };
    if !Path::new(&path).is_file() {
        return Err(io::Error::other(format!(
            "{VARIABLE}={path:?} is not a file: set it to the path of {LIBRARY}, or unset it"
        )));
    }
    path::absolute(path).map(Some)
}

fn find_installed_library() -> Option<PathBuf> {
    let executable = env::current_exe().ok()?.canonicalize().ok()?;
    let dir = executable.parent()?;
    let candidates = ["", "../lib/softmetal"].map(|name| dir.join(name).join(LIBRARY));
    candidates.into_iter().find(|path| path.is_file())
}

/// Whether a path contains a space or colon. The dynamic loader splits `LD_PRELOAD` at these, and
/// has no way to escape them.
fn has_separator(path: &Path) -> bool {
    path.to_string_lossy().contains([' ', ':'])
}

fn extract_library(library: &[u8]) -> io::Result<PathBuf> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".cache"));
    let cache = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(home);
    let temporary = env::temp_dir().join(format!("softmetal-lib-{}", geteuid().as_raw()));
    let dirs = cache.map(|dir| dir.join("softmetal/lib")).into_iter();
    let mut errors = Vec::new();
    for dir in dirs.chain([temporary]) {
        match create_private_dir(&dir).and_then(|()| write_library_if_missing(&dir, library)) {
            Ok(path) => return Ok(path),
            Err(error) => errors.push(format!("{}: {error}", dir.display())),
        }
    }
    Err(io::Error::other(format!(
        "cannot extract {LIBRARY} ({}): set XDG_CACHE_HOME to another directory",
        errors.join("; ")
    )))
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    if dir.is_relative() || has_separator(dir) {
        return Err(io::Error::other(
            "the path is relative, or contains a space or a colon",
        ));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Check the directory's ownership and mode, because anyone who can write to it can inject code
    // into the VMM.
    let metadata = fs::symlink_metadata(dir)?;
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
        return Err(io::Error::other("other users can write there"));
    }
    if statvfs(dir)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        return Err(io::Error::other("it is mounted noexec"));
    }
    Ok(())
}

/// Writes the library unless it already exists. A hash in the name keeps versions apart. Renaming
/// keeps concurrent launchers from loading a partial file.
fn write_library_if_missing(dir: &Path, library: &[u8]) -> io::Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    hasher.write(library);
    let path = dir.join(format!("libsoft_kvm-{:016x}.so", hasher.finish()));
    if !fs::read(&path).is_ok_and(|existing| existing == library) {
        let mut file = NamedTempFile::new_in(dir)?;
        file.write_all(library)?;
        file.persist(&path)?;
    }
    Ok(path)
}
