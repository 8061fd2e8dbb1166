//! Runs Linux programs as unikernels. A program and its libraries are packed into an initramfs for
//! an image that calls `unikernel::linux::run`, such as the one in `examples/unikernels`.

mod libraries;
mod run;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use cpio::newc;

use linux_images::internal::{ErrorContext, SkippedFiles};

use crate::{Error, Packed, Result, debian};
use libraries::{LIBRARY_DIRS, find, list, read_with_dependencies, without_version};

pub use run::{Lines, run, server};
pub use snapshot::{CLOCK, restore, save};

/// A Linux program to run as a unikernel, with its arguments, environment and files.
#[derive(Clone, Debug, Default)]
pub struct Program {
    /// The program's path in the guest.
    path: String,
    arguments: Vec<String>,
    /// Environment variables, as `NAME=VALUE`.
    environment: Vec<String>,
    /// Options for the unikernel.
    options: Vec<String>,
    /// Keyed by path relative to the root.
    files: BTreeMap<String, File>,
    /// Directories to create, which the program may write to.
    folders: BTreeSet<String>,
    /// Shared host directories, in tag order.
    pub(crate) shares: Vec<Share>,
}

/// A host directory shared with a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    pub(crate) folder: PathBuf,
    /// The mount point in the guest.
    pub(crate) place: String,
    pub(crate) is_read_only: bool,
}

impl Share {
    /// The mount tag of share `number`.
    pub(crate) fn mount_tag(number: usize) -> String {
        format!("share{number}")
    }
}

impl FromStr for Share {
    type Err = String;

    /// Parses `DIRECTORY[:MOUNT_POINT][:ro]`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (rest, is_read_only) = match text.strip_suffix(":ro") {
            Some(rest) => (rest, true),
            None => (text, false),
        };
        let (folder, place) = rest.split_once(':').unwrap_or((rest, "/mnt"));
        let names = place.strip_prefix('/').unwrap_or("").split('/');
        if folder.is_empty() || !names.clone().all(|name| !matches!(name, "" | "." | "..")) {
            return Err(
                "expected DIRECTORY[:MOUNT_POINT][:ro], such as site:/srv/site or site:/srv/site:ro"
                    .into(),
            );
        }
        Ok(Self {
            folder: folder.into(),
            place: place.into(),
            is_read_only,
        })
    }
}

#[derive(Clone, Debug)]
struct File {
    bytes: Vec<u8>,
    mode: u32,
    /// Seconds since 1970.
    modified: u32,
}

impl Program {
    /// Packs a host program, looked up as a shell would, with its shared libraries.
    ///
    /// # Errors
    ///
    /// If the program or a library is missing.
    pub fn of_host(name: &str) -> Result<Self> {
        let mut packed = Packed::default();
        packed.add_program(&std::env::current_dir()?, name)?;
        let (files, _) = packed.files();
        let is_named = |path: &str| Path::new(path).file_name() == Path::new(name).file_name();
        let path = files.iter().find(|(path, _)| is_named(path));
        let (path, bytes) = path.ok_or_else(|| program_not_found(name))?;
        if !bytes.starts_with(b"\x7fELF") {
            let remedy = "is a script: name its interpreter, and the script with --file";
            return Err(Error::invalid(path, remedy));
        }
        let mut program = Self {
            path: path.clone(),
            ..Self::default()
        };
        for (path, bytes) in files {
            program.add_file(&path, bytes, 0o755);
        }
        let c_library = program.files.keys().find(|path| path.ends_with(C_LIBRARY));
        if let Some(path) = c_library.map(|path| format!("/{}", path.replace(C_LIBRARY, UNWINDER)))
            && let Ok(bytes) = fs::read(&path)
        {
            program.add_file(&path, bytes, 0o755);
        }
        Ok(program)
    }

    /// Packs a program from Debian packages, which need not be installed, with its libraries,
    /// `/etc` and `/var` files and, for an interpreter, its modules.
    ///
    /// # Errors
    ///
    /// Without apt or network, and when no package has the program or a library of it.
    pub fn of_packages(packages: &[&str], name: &str) -> Result<Self> {
        let folders = debian::packages(packages)?;
        let mut program = Self::from_roots(&folders, name)?;
        for folder in &folders {
            program.add_package_tree(folder, "etc");
            program.add_package_tree(folder, "var");
        }
        program.add_modules(&folders);
        Ok(program)
    }

    /// Adds directories named after the program, ignoring versions: `usr/lib/python3.11` for
    /// `python3`. Skips modules whose libraries are unavailable.
    fn add_modules(&mut self, packages: &[PathBuf]) {
        let name = Path::new(&self.path).file_name().unwrap_or_default();
        let name = without_version(&name.to_string_lossy()).to_owned();
        let mut modules = Vec::new();
        for place in LIBRARY_DIRS.into_iter().chain(["usr/share"]) {
            for package in packages {
                let entries = fs::read_dir(package.join(place)).into_iter().flatten();
                for entry in entries.flatten() {
                    let own = entry.file_name().to_string_lossy().into_owned();
                    if without_version(&own) == name {
                        list(&entry.path(), &format!("/{place}/{own}"), &mut modules);
                    }
                }
            }
        }
        for path in modules {
            let file = find(packages, &path);
            let with_libraries =
                file.and_then(|file| read_with_dependencies(packages, vec![(path, file)]).ok());
            for (path, bytes) in with_libraries.into_iter().flatten() {
                self.add_file(&path, bytes, 0o755);
            }
        }
    }

    /// Adds the files of `package` under `folder`, such as `etc` or `var`, recursively. Skips
    /// symlinks.
    fn add_package_tree(&mut self, package: &Path, folder: &str) {
        let Ok(entries) = fs::read_dir(package.join(folder)) else {
            return;
        };
        self.folders.insert(folder.to_owned());
        for entry in entries.flatten() {
            let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => self.add_package_tree(package, &name),
                Ok(metadata) if metadata.is_file() => {
                    if let Ok(bytes) = fs::read(entry.path()) {
                        self.add_file(&name, bytes, 0o644);
                    }
                }
                _ => {}
            }
        }
    }

    /// Packs a program found in `folders`, each of which is treated as a root.
    pub(crate) fn from_roots(folders: &[PathBuf], name: &str) -> Result<Self> {
        let mut program = Self::default();
        let places = if name.contains('/') {
            vec![name.to_owned()]
        } else {
            let places = ["usr/bin", "usr/sbin", "bin", "sbin"];
            places.map(|place| format!("{place}/{name}")).to_vec()
        };
        let found = places
            .iter()
            .find_map(|place| Some((place, find(folders, place)?)));
        let (place, file) =
            found.ok_or_else(|| Error::missing(format!("no package has a program {name}"), ""))?;
        program.path = format!("/{}", place.trim_start_matches('/'));
        let is_program = fs::read(&file).is_ok_and(|bytes| bytes.starts_with(b"\x7fELF"));
        if !is_program {
            return Err(Error::invalid(&program.path, "not an ELF executable"));
        }
        let mut missing = vec![(program.path.clone(), file)];
        let unwinders = LIBRARY_DIRS
            .iter()
            .map(|folder| format!("/{folder}/{UNWINDER}"));
        let found = unwinders.filter_map(|place| Some((find(folders, &place)?, place)));
        missing.extend(found.take(1).map(|(file, place)| (place, file)));
        for (path, bytes) in read_with_dependencies(folders, missing)? {
            program.add_file(&path, bytes, 0o755);
        }
        Ok(program)
    }

    /// Appends command-line arguments.
    #[must_use]
    pub fn arguments(mut self, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// The program's path in the guest.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Sets an environment variable, given as `NAME=VALUE`.
    ///
    /// # Errors
    ///
    /// If the text is malformed, or the name is reserved for a unikernel option.
    pub fn variable(mut self, variable: &str) -> Result<Self> {
        let name = variable.split_once('=').map(|(name, _)| name);
        match name {
            None | Some("") => return Err(Error::invalid(variable, "expected NAME=VALUE")),
            Some("ip" | "gateway" | "stdin" | "folder" | "share") => {
                let reason = "the variable has the name of an option of the unikernel";
                return Err(Error::invalid(variable, reason));
            }
            Some(_) => self.environment.push(variable.to_owned()),
        }
        Ok(self)
    }

    /// Sets the contents of standard input.
    #[must_use]
    pub fn input(mut self, bytes: Vec<u8>) -> Self {
        self.add_file("/run/stdin", bytes, 0o600);
        self.options.push("stdin=/run/stdin".into());
        self
    }

    /// Shares a host directory, which is accessed in place instead of being copied.
    #[must_use]
    pub fn share(mut self, share: Share) -> Self {
        let tag = Share::mount_tag(self.shares.len());
        self.options.push(format!("share={tag}:{}", share.place));
        self.shares.push(share);
        self
    }

    /// Adds a file.
    #[must_use]
    pub fn file(mut self, path: &str, bytes: Vec<u8>) -> Self {
        self.add_file(path, bytes, 0o644);
        self
    }

    /// Copies a host file or directory tree to the guest path `to`. Dangling symlinks inside a
    /// directory are skipped with a warning on standard error.
    ///
    /// # Errors
    ///
    /// When it cannot be read.
    pub fn files(mut self, from: &Path, to: &str) -> Result<Self> {
        let mut skipped = SkippedFiles::default();
        self.add_host_path(from, to, &mut skipped)?;
        skipped.warn();
        Ok(self)
    }

    fn add_host_path(&mut self, from: &Path, to: &str, skipped: &mut SkippedFiles) -> Result<()> {
        let metadata = from.metadata().at(from)?;
        if metadata.is_dir() {
            for entry in fs::read_dir(from).at(from)? {
                let entry = entry.at(from)?;
                let name = entry.file_name();
                let to = format!("{}/{}", to.trim_end_matches('/'), name.to_string_lossy());
                if !skipped.add_if_dangling(&entry.path()) {
                    self.add_host_path(&entry.path(), &to, skipped)?;
                }
            }
            return Ok(());
        }
        if !metadata.is_file() {
            return Err(Error::invalid(from.display(), "not a regular file"));
        }
        let bytes = fs::read(from).at(from)?;
        self.add_file(to, bytes, metadata.permissions().mode() & 0o777);
        if let Some(file) = self.files.get_mut(to.trim_start_matches('/')) {
            file.modified = u32::try_from(metadata.mtime()).unwrap_or(0);
        }
        Ok(())
    }

    fn add_file(&mut self, path: &str, bytes: Vec<u8>, mode: u32) {
        let path = path.trim_start_matches('/').to_owned();
        let modified = 0;
        let file = File {
            bytes,
            mode,
            modified,
        };
        self.files.insert(path, file);
    }

    /// Builds the initramfs. File contents are page-aligned, so that the guest need not copy them.
    ///
    /// # Errors
    ///
    /// If a file exceeds 4 GiB, or the host's RNG fails.
    pub fn archive(&self) -> Result<Vec<u8>> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(Error::random)?;
        let seed = File {
            bytes: seed.to_vec(),
            mode: 0o600,
            modified: 0,
        };
        let mut archive = Vec::new();
        for name in &self.folders {
            let entry = newc::Builder::new(name).mode(0o040_755).nlink(2);
            archive = entry.write(archive, 0).finish()?;
        }
        for (name, file) in self.files.iter().chain([(&".seed".to_owned(), &seed)]) {
            let end = archive.len() + HEADER + name.len() + 1;
            let name = format!("{name}{}", "\0".repeat(end.next_multiple_of(PAGE) - end));
            let entry = newc::Builder::new(&name)
                .mode(0o100_000 | file.mode)
                .mtime(file.modified)
                .nlink(1);
            let size = u32::try_from(file.bytes.len());
            let size = size.map_err(|_| Error::invalid(&name, "has more than 4 GiB"))?;
            let mut writer = entry.write(archive, size);
            writer.write_all(&file.bytes)?;
            archive = writer.finish()?;
        }
        Ok(newc::trailer(archive)?)
    }

    /// Returns the kernel command line for the `linux` unikernel image.
    #[must_use]
    pub fn command_line(&self) -> String {
        let options = ["ip=10.0.2.15/24", "gateway=10.0.2.2"].into_iter();
        let words = options
            .chain(self.options.iter().map(String::as_str))
            .chain(self.environment.iter().map(String::as_str))
            .chain(["--", &self.path])
            .chain(self.arguments.iter().map(String::as_str));
        let words: Vec<_> = words.map(quote_argument).collect();
        words.join(" ")
    }
}

fn program_not_found(name: &str) -> Error {
    Error::missing(format!("there is no program {name}"), "")
}

/// Quotes a word for the unikernel's command line.
fn quote_argument(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\';
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    let mut quoted = String::from('"');
    for character in word.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}

/// The size of a cpio `newc` header.
const HEADER: usize = 110;
const PAGE: usize = 4096;
const C_LIBRARY: &str = "libc.so.6";
/// The library that glibc loads to cancel a thread. Programs do not declare it as a dependency.
const UNWINDER: &str = "libgcc_s.so.1";
