//! Finds the shared libraries of a program in unpacked packages.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use linux_images::internal::ErrorContext;
use object::Endianness;
use object::elf::{DT_NEEDED, FileHeader64, PT_INTERP};
use object::read::elf::{Dyn, FileHeader, ProgramHeader};

use crate::{Error, Result};

pub(super) fn without_version(name: &str) -> &str {
    name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '.')
}

/// Lists the guest paths of all files under `dir`, whose own guest path is `place`.
pub(super) fn list(dir: &Path, place: &str, files: &mut Vec<String>) {
    let entries = fs::read_dir(dir).into_iter().flatten();
    for entry in entries.flatten() {
        let place = format!("{place}/{}", entry.file_name().to_string_lossy());
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => list(&entry.path(), &place, files),
            _ => files.push(place),
        }
    }
}

/// Reads the given files and their transitive shared libraries, keyed by guest path.
pub(super) fn read_with_dependencies(
    dirs: &[PathBuf],
    mut missing: Vec<(String, PathBuf)>,
) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    while let Some((path, file)) = missing.pop() {
        let bytes = fs::read(&file).at(&file)?;
        let needed = match bytes.starts_with(b"\x7fELF") {
            true => needed_libraries(&bytes)
                .map_err(|error| Error::invalid(&path, error.to_string()))?,
            false => Vec::new(),
        };
        for name in needed {
            let mut places = LIBRARY_DIRS.iter().map(|dir| match name.starts_with('/') {
                true => name.clone(),
                false => format!("/{dir}/{name}"),
            });
            let found = places.find_map(|place| Some((find(dirs, &place)?, place)));
            let (file, place) = found.ok_or_else(|| {
                Error::missing(format!("{path} needs {name}, which no package has"), "")
            })?;
            if place != path && !files.contains_key(&place) {
                missing.push((place, file));
            }
        }
        files.insert(path, bytes);
    }
    Ok(files)
}

/// Resolves `path` to a file in any of the package roots.
pub(super) fn find(dirs: &[PathBuf], path: &str) -> Option<PathBuf> {
    let mut path = PathBuf::from(path.trim_start_matches('/'));
    for _ in 0..LINKS_MAX {
        let mut places = dirs.iter().map(|dir| dir.join(&path));
        let place = places.find(|place| place.symlink_metadata().is_ok())?;
        let Ok(target) = fs::read_link(&place) else {
            return place.is_file().then_some(place);
        };
        // The symlink's target may be in another package.
        path = match target.strip_prefix("/") {
            Ok(target) => target.to_owned(),
            Err(_) => path.parent()?.join(target),
        };
    }
    None
}

/// The dynamic linker and the libraries that a program names.
fn needed_libraries(program: &[u8]) -> Result<Vec<String>, object::Error> {
    let header = FileHeader64::<Endianness>::parse(program)?;
    let endian = header.endian()?;
    let mut needed = Vec::new();
    for segment in header.program_headers(endian, program)? {
        if segment.p_type(endian) == PT_INTERP
            && let Some(name) = segment.interpreter(endian, program)?
        {
            needed.push(String::from_utf8_lossy(name).into_owned());
        }
    }
    let sections = header.sections(endian, program)?;
    if let Some((entries, strings)) = sections.dynamic(endian, program)? {
        let strings = sections.strings(endian, program, strings)?;
        for entry in entries
            .iter()
            .filter(|entry| entry.d_tag(endian) == DT_NEEDED)
        {
            let name = entry.string(endian, strings)?;
            needed.push(String::from_utf8_lossy(name).into_owned());
        }
    }
    Ok(needed)
}

const LINKS_MAX: usize = 40;
/// The search path of Debian's dynamic linker.
pub(super) const LIBRARY_DIRS: [&str; 4] = [
    "lib/x86_64-linux-gnu",
    "usr/lib/x86_64-linux-gnu",
    "lib",
    "usr/lib",
];
