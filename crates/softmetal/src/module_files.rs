//! Finds a project's kernel modules, and reads which kernel they are built for.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use machine::kernel::KernelImage;

const SUFFIXES: [&str; 4] = [".ko", ".ko.gz", ".ko.xz", ".ko.zst"];
/// The number of directory entries after which a search ends.
const ENTRIES_MAX: usize = 50_000;

#[derive(Debug)]
pub(crate) struct ModuleFile {
    pub(crate) path: PathBuf,
    /// The kernel's release, from the module's `vermagic`.
    pub(crate) release: String,
}

impl ModuleFile {
    pub(crate) fn read(path: PathBuf) -> Option<Self> {
        const KEY: &[u8] = b"vermagic=";
        let file = path.is_file().then(|| KernelImage::read(&path))?.ok()?;
        let bytes = file.decompressed().ok()?.bytes;
        let value = &bytes[memchr::memmem::find(&bytes, KEY)? + KEY.len()..];
        let release = value.iter().take_while(|byte| byte.is_ascii_graphic());
        let release = release.take(64).copied().map(char::from).collect();
        Some(Self { path, release })
    }
}

/// Returns the name that the kernel gives the module in this file, or `None` for other files.
pub(crate) fn module_name(path: &Path) -> Option<String> {
    let file = path.file_name()?.to_str()?;
    let stem = SUFFIXES.iter().find_map(|end| file.strip_suffix(end))?;
    Some(stem.replace('-', "_"))
}

/// Finds the modules at and below `paths`, nearest first. `name` limits the search to one module.
pub(crate) fn search(paths: &[PathBuf], name: Option<&str>) -> impl Iterator<Item = ModuleFile> {
    let is_wanted =
        |path: &PathBuf| module_name(path).is_some_and(|own| name.is_none_or(|name| name == own));
    let mut found: Vec<_> = paths
        .iter()
        .filter(|path| is_wanted(path))
        .cloned()
        .collect();
    let mut pending = VecDeque::from(paths.to_vec());
    let mut budget = 0..ENTRIES_MAX;
    while let Some(dir) = pending.pop_front().filter(|_| !budget.is_empty()) {
        for (entry, _) in dir
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .zip(&mut budget)
        {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.extend((!path.ends_with(".git")).then_some(path));
            } else if is_wanted(&path) {
                found.push(path);
            }
        }
    }
    found.into_iter().filter_map(ModuleFile::read)
}
