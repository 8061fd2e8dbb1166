//! Unpacks the archives in `data`. Opening data changes it, so each test has a copy of its own.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lzma_rust2::XzReader;
use tempfile::TempDir;

/// A temporary copy of an archive's only top directory.
pub(crate) struct Unpacked {
    directory: TempDir,
}

/// Unpacks the entries of `archive` whose paths begin with one of `prefixes`, as text.
pub(crate) fn unpack(archive: &str, prefixes: &[&str]) -> Unpacked {
    let directory = TempDir::new().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("data")
        .join(archive);
    let decoder = XzReader::new(File::open(archive).unwrap(), true);
    let mut archive = tar::Archive::new(BufReader::with_capacity(1 << 20, decoder));
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = PathBuf::from_iter(entry.path().unwrap().iter().skip(1));
        let text = name.to_str().unwrap();
        let is_wanted = prefixes.iter().any(|prefix| text.starts_with(prefix));
        if is_wanted && !text.is_empty() {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            entry.unpack(path).unwrap();
        }
    }
    Unpacked { directory }
}

pub(crate) fn unpack_all(archive: &str) -> Unpacked {
    unpack(archive, &[""])
}

impl Unpacked {
    pub(crate) fn root(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.root().join(name)
    }

    pub(crate) fn bytes(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub(crate) fn text(&self, name: &str) -> String {
        String::from_utf8(self.bytes(name)).unwrap()
    }

    pub(crate) fn sorted_lines(&self, name: &str) -> Vec<String> {
        sorted(self.text(name).lines().map(str::to_owned))
    }

    /// Returns the sorted names in a directory.
    pub(crate) fn names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).unwrap();
        sorted(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()))
    }

    /// Makes this the current directory. A job's snapshot holds the relative paths of its outputs,
    /// and another path would mean that the outputs have moved.
    pub(crate) fn enter(&self) -> Entered {
        let turn = CURRENT_DIRECTORY.lock();
        let turn = turn.unwrap_or_else(PoisonError::into_inner);
        std::env::set_current_dir(self.root()).unwrap();
        Entered { _turn: turn }
    }
}

/// Under `cargo test`, all tests share one process, so only the holder may use relative paths.
static CURRENT_DIRECTORY: Mutex<()> = Mutex::new(());

/// Leaves the directory on drop, before that is deleted.
pub(crate) struct Entered {
    _turn: MutexGuard<'static, ()>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        std::env::set_current_dir(env!("CARGO_MANIFEST_DIR")).unwrap();
    }
}

pub(crate) fn sorted(lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::from_iter(lines);
    lines.sort();
    lines
}
