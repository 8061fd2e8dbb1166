//! Collects host programs and their dependencies for a guest without shared directories.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::debian::modules;
use crate::error::ErrorContext;
use crate::skipped::SkippedFiles;
use crate::{Error, Result};
use crate::{libraries, programs};

/// The host files collected for a guest: regular files, keyed by their path in the guest, and
/// kernel modules.
#[derive(Clone, Debug, Default)]
pub struct Packed {
    files: BTreeMap<String, Vec<u8>>,
    modules: Vec<PathBuf>,
}

/// The state of a directory walk.
struct DirWalk<'a> {
    top: &'a Path,
    exclude: &'a dyn Fn(&Path) -> bool,
    /// The remaining size budget in bytes.
    left: u64,
    skipped: SkippedFiles,
}

impl Packed {
    /// Collects a directory's files under their host paths, except those that `exclude` matches,
    /// along with the libraries and interpreters of executables. Kernel modules are listed
    /// separately. Unreadable and special files are skipped, with one warning on standard error.
    ///
    /// # Errors
    ///
    /// When the directory cannot be read, or has more than [`MOST`](Self::MOST) bytes.
    pub fn folder(folder: &Path, exclude: &dyn Fn(&Path) -> bool) -> Result<Self> {
        let mut packed = Self::default();
        fs::read_dir(folder).at(folder)?;
        let mut walk = DirWalk {
            top: folder,
            exclude,
            left: Self::MOST,
            skipped: SkippedFiles::default(),
        };
        packed.add_directory(folder, &mut walk)?;
        walk.skipped.warn();
        Ok(packed)
    }

    /// The maximum total file size, since the files occupy guest memory.
    pub const MOST: u64 = 128 << 20;

    fn add_directory(&mut self, folder: &Path, walk: &mut DirWalk<'_>) -> Result<()> {
        let entries = match fs::read_dir(folder) {
            Ok(entries) => entries,
            Err(error) => {
                walk.skipped.add(folder, error);
                return Ok(());
            }
        };
        for entry in entries {
            let path = match entry {
                Ok(entry) => entry.path(),
                Err(error) => {
                    walk.skipped.add(folder, error);
                    break;
                }
            };
            if (walk.exclude)(&path) {
                continue;
            }
            // Follow symlinks.
            match path.metadata() {
                Err(_) if walk.skipped.add_if_dangling(&path) => {}
                Err(error) => walk.skipped.add(&path, error),
                Ok(metadata) if metadata.is_dir() => {
                    // A directory symlink could form a cycle.
                    if !path.is_symlink() {
                        self.add_directory(&path, walk)?;
                    }
                }
                Ok(metadata) if metadata.is_file() => self.add_file(path, &metadata, walk)?,
                Ok(metadata) => walk.skipped.add_special(&path, &metadata),
            }
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        path: PathBuf,
        metadata: &Metadata,
        walk: &mut DirWalk<'_>,
    ) -> Result<()> {
        let Some(rest) = walk.left.checked_sub(metadata.len()) else {
            let reason = format!(
                "more than {} MiB of files, and all of them would be in the guest's memory: run this in a directory with only the files that the program needs",
                Self::MOST >> 20
            );
            return Err(Error::invalid(walk.top.display(), reason));
        };
        if modules::name(&path).is_some() {
            walk.left = rest;
            self.modules.push(path);
            return Ok(());
        }
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) => {
                walk.skipped.add(&path, error);
                return Ok(());
            }
        };
        walk.left = rest;
        // A program for another architecture, or with a missing interpreter, is still copied.
        if metadata.permissions().mode() & 0o111 != 0
            && let Err(error) = self.add_dependencies(&bytes)
        {
            let reason = format!("its libraries or interpreter: {error}");
            walk.skipped.add(&path, reason);
        }
        self.files.insert(path.display().to_string(), bytes);
        Ok(())
    }

    /// Adds a program unless already present, resolving its name as a shell in `folder` would.
    ///
    /// # Errors
    ///
    /// If the program is not found.
    pub fn add_program(&mut self, folder: &Path, program: &str) -> Result<()> {
        let found = match program.contains('/') {
            true => Some(folder.join(program)).filter(|path| path.is_file()),
            false => programs::find(program),
        };
        let path =
            found.ok_or_else(|| Error::missing(format!("there is no program {program}"), ""))?;
        let name = path.display().to_string();
        if !self.files.contains_key(&name) {
            let bytes = fs::read(&path).at(&path)?;
            self.add_dependencies(&bytes).at(&path)?;
            self.files.insert(name, bytes);
        }
        Ok(())
    }

    /// Adds a program's libraries and interpreter.
    fn add_dependencies(&mut self, program: &[u8]) -> io::Result<()> {
        for (path, library) in libraries::read_loader_and_libraries(program)? {
            self.files.entry(path).or_insert(library);
        }
        let Some(interpreter) = shebang_interpreter(program) else {
            return Ok(());
        };
        if !self.files.contains_key(&interpreter) && interpreter != SHELL {
            let bytes = fs::read(&interpreter)?;
            self.files.insert(interpreter, bytes.clone());
            self.add_dependencies(&bytes)?;
        }
        Ok(())
    }

    /// The files, for [`RamDisk::with_programs`](crate::initramfs::RamDisk::with_programs).
    #[must_use]
    pub fn files(self) -> (Vec<(String, Vec<u8>)>, Vec<PathBuf>) {
        (self.files.into_iter().collect(), self.modules)
    }
}

/// The interpreter in a script's shebang line.
fn shebang_interpreter(script: &[u8]) -> Option<String> {
    let line = script
        .strip_prefix(b"#!")?
        .split(|&byte| byte == b'\n')
        .next()?;
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    let first = words.next()?;
    match words.next() {
        Some(name) if first.ends_with("/env") => Some(programs::find(name)?.display().to_string()),
        _ => Some(first.to_owned()),
    }
}

/// Provided by the guest's busybox.
const SHELL: &str = "/bin/sh";

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;

    #[test]
    fn directory_includes_program_dependencies() {
        let folder = tempfile::tempdir().unwrap();
        let inside = |name: &str| folder.path().join(name);
        fs::create_dir(inside("data")).unwrap();
        fs::write(inside("data/input"), "text").unwrap();
        fs::write(inside("driver.ko"), "\0depends=\0").unwrap();
        fs::write(inside("script"), "#!/usr/bin/env cat\n").unwrap();
        fs::set_permissions(inside("script"), Permissions::from_mode(0o755)).unwrap();
        let mut packed = Packed::folder(folder.path(), &|_| false).unwrap();
        packed.add_program(folder.path(), "./script").unwrap();
        assert!(packed.add_program(folder.path(), "./none").is_err());
        let (files, modules) = packed.files();
        let has = |path: &str| files.iter().any(|(name, _)| name == path);
        let cat = programs::find("cat").unwrap();
        assert!(has(&inside("data/input").display().to_string()));
        assert!(has(&cat.display().to_string()));
        let needs_libraries = !libraries::read_loader_and_libraries(&fs::read(&cat).unwrap())
            .unwrap()
            .is_empty();
        assert_eq!(
            files.iter().any(|(name, _)| name.contains("libc")),
            needs_libraries
        );
        assert_eq!(modules, [inside("driver.ko")]);
    }

    #[test]
    fn special_and_unreadable_files_are_skipped() {
        let folder = tempfile::tempdir().unwrap();
        let inside = |name: &str| folder.path().join(name);
        fs::write(inside("data"), "text").unwrap();
        fs::write(inside("old.py"), "#!/no/such/python\n").unwrap();
        fs::set_permissions(inside("old.py"), Permissions::from_mode(0o755)).unwrap();
        std::os::unix::fs::symlink("nowhere", inside("dangling")).unwrap();
        std::os::unix::fs::symlink(".", inside("loop")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(inside("socket")).unwrap();
        let pipe = rustix::fs::CWD;
        rustix::fs::mkfifoat(pipe, inside("pipe"), 0o600.into()).unwrap();
        for name in ["secret", "closed"] {
            fs::create_dir(inside(name)).unwrap();
        }
        fs::write(inside("secret/file"), "text").unwrap();
        fs::set_permissions(inside("secret/file"), Permissions::from_mode(0o000)).unwrap();
        fs::set_permissions(inside("closed"), Permissions::from_mode(0o000)).unwrap();
        let packed = Packed::folder(folder.path(), &|_| false).unwrap();
        let (files, _) = packed.files();
        let names = files.iter().map(|(name, _)| Path::new(name));
        let names: Vec<_> = names
            .filter_map(|name| name.strip_prefix(folder.path()).ok()?.to_str())
            // Root can read this file regardless.
            .filter(|name| *name != "secret/file")
            .collect();
        assert_eq!(names, ["data", "old.py"]);
    }

    #[test]
    fn oversized_directory_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let file = fs::File::create(folder.path().join("large")).unwrap();
        file.set_len(Packed::MOST + 1).unwrap();
        let error = Packed::folder(folder.path(), &|_| false).unwrap_err();
        assert!(error.to_string().contains("more than 128 MiB"), "{error}");
    }
}
