//! Finds packages in the host's package index, or in a private one.

mod unpack;

use std::cell::Cell;
use std::env;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use durable_files::FileLock;

use super::commands::{run, run_with_stderr, update_failure};
use super::record::{Record, missing_package_error};
use super::{dependencies, kernel_packages};
use crate::error::ErrorContext;
use crate::output::{complain, say};
use crate::{Error, Flavour, Result, cache, new_file, programs};

/// The host's apt with our cache directory, which stays locked while this value exists.
pub(super) struct Apt {
    cache: PathBuf,
    _lock: FileLock,
    /// The packages' architecture, if it is not the host's.
    architecture: Option<&'static str>,
    /// The line of `sources.list` that replaces the host's sources.
    source: Option<String>,
    /// A package was missing or failed to download, so the index may be stale.
    is_outdated: Cell<bool>,
}

impl Apt {
    pub(super) fn new(cache: PathBuf) -> Result<Self> {
        let path = cache.join(cache::LOCK);
        let lock = FileLock::acquire(&path).at(&path)?;
        Ok(Self {
            cache,
            _lock: lock,
            architecture: None,
            source: None,
            is_outdated: Cell::new(false),
        })
    }

    /// Opens apt for another architecture, with a separate index and cache.
    pub(super) fn open_for_architecture(cache: &Path, architecture: &'static str) -> Result<Self> {
        let cache = cache.join(architecture);
        fs::create_dir_all(&cache).at(&cache)?;
        let mut apt = Self::new(cache)?;
        apt.architecture = Some(architecture);
        if !apt.has_private_index() {
            apt.fetch_index()?;
        }
        Ok(apt)
    }

    /// Opens apt for one line of `sources.list`, with a separate index and cache.
    pub(super) fn with_source(cache: PathBuf, source: String) -> Result<Self> {
        let mut apt = Self::new(cache)?;
        let path = apt.cache.join(SOURCES);
        fs::write(&path, &source).at(&path)?;
        apt.source = Some(source);
        Ok(apt)
    }

    pub(super) fn has_private_index(&self) -> bool {
        self.private_index_dir().exists()
    }

    /// Fetches the private index if it is missing or a day old. Offline, an old one stays in use.
    pub(super) fn update_daily(&self, suite: &str) -> Result<()> {
        let lists = self.private_index_dir();
        let age = file_stamp(&lists).map(|(_, _, modified)| modified.elapsed().unwrap_or_default());
        if age.is_some_and(|age| age < Duration::from_secs(24 * 3600)) {
            return Ok(());
        }
        complain(format_args!(
            "package: downloading the index of Debian {suite}"
        ));
        match self.fetch_index() {
            Err(error) if age.is_some() => {
                complain(format_args!(
                    "package: keeping the old index for a day: {error}"
                ));
                let directory = File::open(&lists).at(&lists)?;
                directory.set_modified(SystemTime::now()).at(&lists)
            }
            result => result,
        }
    }

    /// The URL of Debian's main archive among the sources.
    pub(super) fn debian_mirror(&self) -> Option<String> {
        let arguments = ["indextargets", "--format", "$(LABEL)=$(REPO_URI)"];
        let sources = self.run_cached_query("apt-get", &arguments).ok()?;
        let mirror = sources
            .lines()
            .find_map(|line| line.strip_prefix("Debian="));
        mirror.map(str::to_owned)
    }

    /// The names of all installable kernel images, one on each line.
    pub(super) fn kernel_names(&self) -> Result<String> {
        let names = self.query(&["pkgnames", "linux-"])?;
        Ok(kernel_packages::complete_images(&names).join("\n") + "\n")
    }

    /// The directory with the newest kernel of a flavour and its modules.
    pub(super) fn kernel_dir(&self, flavour: Flavour) -> Result<PathBuf> {
        // List the package names for both Debian and Ubuntu. apt ignores the one that it does not
        // know.
        let metas = match flavour {
            Flavour::Full => ["linux-image-amd64", "linux-image-generic"],
            _ => ["linux-image-cloud-amd64", "linux-image-virtual"],
        };
        self.kernel_dir_for_meta_packages(&metas)
    }

    /// The directory with the kernel of the first of these meta-packages that apt knows.
    pub(super) fn kernel_dir_for_meta_packages(&self, metas: &[&str]) -> Result<PathBuf> {
        self.with_index(|| {
            let query_args = [&kernel_packages::DEPENDS_ARGS[..], metas].concat();
            let packages = kernel_packages::resolve_meta_packages(metas, &self.query(&query_args)?);
            if packages.is_empty() {
                return Err(missing_package_error(&metas.join(" or ")));
            }
            self.unpack_together(&packages)
        })
    }

    /// The directory with the newest kernel of a version and its modules, if there is one.
    pub(super) fn newest_kernel_dir(
        &self,
        version: &str,
        flavour: Flavour,
    ) -> Result<Option<PathBuf>> {
        self.with_index(|| {
            let names = self.kernel_names()?;
            let image = kernel_packages::newest_image(version, flavour == Flavour::Cloud, &names);
            let Some(image) = image else {
                return Ok(None);
            };
            let query_args = [&kernel_packages::DEPENDS_ARGS[..], &[image]].concat();
            let mut packages = vec![image.to_owned()];
            packages.extend(kernel_packages::resolve_meta_packages(
                &[image],
                &self.query(&query_args)?,
            ));
            self.unpack_together(&packages).map(Some)
        })
    }

    /// The directory with a package of kernel headers, their common part and the build tools.
    pub(super) fn headers_dir(&self, name: &str) -> Result<PathBuf> {
        self.with_index(|| {
            let output = self.query(&["depends", name])?;
            self.unpack_together(&kernel_packages::resolve_headers(name, &output))
        })
    }

    /// The directory that a package is unpacked in.
    pub(super) fn package(&self, name: &str) -> Result<PathBuf> {
        self.with_index(|| self.unpack_together(&[name.to_owned()]))
    }

    /// Unpacks `names` and their dependencies, except base system tools, into one directory each.
    pub(super) fn with_dependencies(&self, names: &[&str]) -> Result<Vec<PathBuf>> {
        self.with_index(|| {
            let mut simulation = vec!["--simulate", "--no-install-recommends", "install"];
            simulation.extend(names);
            let chosen = self.run_cached_query("apt-get", &simulation)?;
            let mut query_args = vec!["show", "--no-all-versions"];
            query_args.extend(dependencies::packages_to_install(&chosen));
            let output = self.query(&query_args)?;
            let needed = dependencies::transitive_dependencies(names, &output)?;
            let record = |name| Ok(vec![Record::find(name, &output)?]);
            let groups: Result<Vec<_>> = needed.into_iter().map(record).collect();
            self.unpack_groups(&groups?)
        })
    }

    /// Runs `get`, and retries once with a fresh index if the old one appears stale.
    fn with_index<T>(&self, get: impl Fn() -> Result<T>) -> Result<T> {
        self.is_outdated.set(false);
        let got = get();
        if got.is_ok() || !self.is_outdated.get() {
            return got;
        }
        say("package: the package index is outdated, fetching a new one");
        self.fetch_index()?;
        get()
    }

    /// Unpacks related packages into one directory, named after the first.
    fn unpack_together(&self, names: &[String]) -> Result<PathBuf> {
        let mut query_args = vec!["show", "--no-all-versions"];
        query_args.extend(names.iter().map(String::as_str));
        let output = self.query(&query_args)?;
        let records: Result<Vec<_>> = names
            .iter()
            .map(|name| Record::find(name, &output))
            .collect();
        let records = records.inspect_err(|_| self.is_outdated.set(true));
        Ok(self.unpack_groups(&[records?])?.remove(0))
    }

    /// Queries the package index and caches the result. A query takes a second if apt's own cache
    /// is disabled, as in container images.
    fn query(&self, arguments: &[&str]) -> Result<String> {
        self.run_cached_query("apt-cache", arguments)
    }

    fn run_cached_query(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let cached = self.cache.join("answers").join(file_name(arguments));
        let state = self.index_state();
        if let (Some(state), Ok(text)) = (&state, fs::read_to_string(&cached))
            && let Some((known, output)) = text.split_once('\n')
            && known == state
        {
            return Ok(output.to_owned());
        }
        let output = self.run_query(program, arguments)?;
        // The query may have fetched an index. Caching the result is best effort.
        if let Some(state) = self.index_state() {
            let _ = fs::create_dir_all(self.cache.join("answers"));
            let _ = new_file::write(&cached, format!("{state}\n{output}").as_bytes());
        }
        Ok(output)
    }

    /// Runs a query, fetching a private index if the host has none.
    fn run_query(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let run_query = || run(self.command(program)?.args(arguments));
        match run_query() {
            Ok(output) if !output.trim().is_empty() => Ok(output),
            _ if self.has_private_index() => run_query(),
            _ => {
                complain("package: downloading the package index");
                self.fetch_index()?;
                run_query()
            }
        }
    }

    /// Fetches a private index. A failed fetch leaves the old index in place.
    fn fetch_index(&self) -> Result<()> {
        let lists = self.private_index_dir();
        let new = lists.with_extension("new");
        let _ = fs::remove_dir_all(&new);
        fs::create_dir_all(new.join("partial")).at(&new)?;
        let mut update = self.command_with("apt-get", Some(&new))?;
        let (_, stderr) = run_with_stderr(update.args(["update", "-q"]))?;
        // Check that an index was fetched, because apt-get exits successfully even without a
        // network or on a full disk.
        let mut names = fs::read_dir(&new)
            .at(&new)?
            .flatten()
            .map(|entry| entry.file_name());
        let has_packages = names.any(|name| name.to_string_lossy().contains("_Packages"));
        if !has_packages {
            let _ = fs::remove_dir_all(&new);
            let reason = format!("fetched no package index: {}", update_failure(&stderr));
            return Err(Error::program("apt-get update", reason));
        }
        new_file::sync_below(&new).at(&new)?;
        let _ = fs::remove_dir_all(&lists);
        fs::rename(new, &lists).at(&lists)
    }

    /// A fingerprint of the index and apt's settings, which invalidates cached queries.
    fn index_state(&self) -> Option<String> {
        let lists = match self.private_index_dir() {
            own if own.exists() => own,
            _ => system_index_dir()?,
        };
        let mut hasher = DefaultHasher::new();
        // Invalidates results cached by earlier releases, which included installed packages.
        "index alone".hash(&mut hasher);
        for file in directory_stamps(&lists)?
            .into_iter()
            .chain(system_config_stamps())
            .chain(apt_config_file().and_then(|settings| file_stamp(&settings)))
        {
            file.hash(&mut hasher);
        }
        Some(format!("{:016x}", hasher.finish()))
    }

    /// The directory of the private index, for non-root users and containers without package lists.
    /// There is one per source or `APT_CONFIG`, which may select another release.
    fn private_index_dir(&self) -> PathBuf {
        match self
            .source
            .as_ref()
            .map(PathBuf::from)
            .or_else(apt_config_file)
        {
            None => self.cache.join("lists"),
            Some(settings) => {
                let mut hasher = DefaultHasher::new();
                settings.hash(&mut hasher);
                self.cache.join(format!("lists-{:016x}", hasher.finish()))
            }
        }
    }

    fn command(&self, program: &str) -> Result<Command> {
        let lists = Some(self.private_index_dir()).filter(|lists| lists.exists());
        self.command_with(program, lists.as_deref())
    }

    fn command_with(&self, program: &str, lists: Option<&Path>) -> Result<Command> {
        let mut command = programs::command(program)?;
        command.env("LC_ALL", "C");
        // Point TMPDIR at our directory. apt checks signatures in temporary files, and `/tmp` may
        // be read-only in a container.
        command.env("TMPDIR", &self.cache);
        // Downloads go to our own directory, which apt's sandbox user may not be able to write.
        command.args(["-o", "APT::Sandbox::User=root", "-o", "Debug::NoLocking=1"]);
        // Ignore installed versions: they may be newer than the index and cannot be downloaded.
        command.args(["-o", "Dir::State::status=/dev/null"]);
        if let Some(architecture) = self.architecture {
            for key in ["Architecture", "Architectures"] {
                command.args(["-o", &format!("APT::{key}={architecture}")]);
            }
        }
        if self.source.is_some() {
            let sources = self.cache.join(SOURCES);
            command.arg(format!("-oDir::Etc::SourceList={}", sources.display()));
            for key in ["SourceParts", "Preferences", "PreferencesParts"] {
                command.arg(format!("-oDir::Etc::{key}=/dev/null"));
            }
            command.arg("-oAPT::Default-Release=");
        }
        // Container images disable apt's binary caches, which makes each query take seconds.
        for (key, file) in APT_CACHES {
            let setting = format!("Dir::Cache::{key}={}", self.cache.join(file).display());
            command.args(["-o", &setting]);
        }
        if let Some(lists) = lists {
            let cache = self.cache.join("cache");
            fs::create_dir_all(cache.join("archives/partial")).at(&cache)?;
            for (key, place) in [("State::lists", lists), ("Cache", &cache)] {
                let setting = format!("Dir::{key}={}", place.display());
                command.args(["-o", &setting]);
            }
        }
        Ok(command)
    }
}

/// Deletes apt's binary caches: they are large, and we cache query results ourselves.
impl Drop for Apt {
    fn drop(&mut self) {
        for (_, file) in APT_CACHES {
            let _ = fs::remove_file(self.cache.join(file));
        }
    }
}

const SOURCES: &str = "sources.list";

/// The setting and file name of each of apt's binary caches.
const APT_CACHES: [(&str, &str); 2] = [
    ("pkgcache", "pkgcache.bin"),
    ("srcpkgcache", "srcpkgcache.bin"),
];

/// Whether apt has package sources. Other distributions have apt without sources, or an `apt-get`
/// that wraps their own tool. A positive answer is cached, because the query would delay each
/// start.
pub(super) fn has_sources() -> bool {
    let Ok(mut apt) = programs::command("apt-get") else {
        return false;
    };
    let mut hasher = DefaultHasher::new();
    (
        file_stamp(apt.get_program().as_ref()),
        system_config_stamps(),
    )
        .hash(&mut hasher);
    let state = hasher.finish().to_le_bytes();
    // `APT_CONFIG` may name sources outside `/etc/apt`.
    let cache = cache::directory()
        .ok()
        .filter(|_| apt_config_file().is_none());
    let cached = cache.map(|dir| dir.join("has-sources"));
    if let Some(file) = &cached
        && fs::read(file).is_ok_and(|known| known == state)
    {
        return true;
    }
    // Hide the indexes from apt, which would otherwise spend a second reading them all.
    apt.args([
        "-oDir::State::lists=/nonexistent",
        "-oDir::State::status=/dev/null",
    ]);
    apt.args(["-oDir::Cache::pkgcache=", "-oDir::Cache::srcpkgcache="]);
    let listed = apt.args(["indextargets", "--no-release-info"]).output();
    let found = listed.is_ok_and(|listed| listed.status.success() && !listed.stdout.is_empty());
    if found && let Some(file) = cached {
        let _ = new_file::write(&file, &state);
    }
    found
}

fn system_config_stamps() -> Vec<Stamp> {
    let dirs = ["", "sources.list.d", "preferences.d", "apt.conf.d"];
    let stamps = dirs.map(|dir| directory_stamps(&Path::new("/etc/apt").join(dir)));
    stamps.into_iter().flatten().flatten().collect()
}

/// The additional configuration file named by `APT_CONFIG`.
fn apt_config_file() -> Option<PathBuf> {
    env::var_os("APT_CONFIG").map(PathBuf::from)
}

/// Where the host's own index is.
fn system_index_dir() -> Option<PathBuf> {
    if apt_config_file().is_none() {
        return Some(PathBuf::from("/var/lib/apt/lists"));
    }
    let mut command = programs::command("apt-config").ok()?;
    let output = run(command.args(["shell", "lists", "Dir::State::lists/d"])).ok()?;
    let path = output.trim().strip_prefix("lists='")?.strip_suffix('\'')?;
    Some(PathBuf::from(path))
}

/// The cache file name for a query.
fn file_name(query_args: &[&str]) -> String {
    let name = query_args.join("_");
    if name.len() <= 200 {
        return name;
    }
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

type Stamp = (PathBuf, u64, SystemTime);

/// The sorted path, size and mtime of each entry; `None` if the directory is unreadable.
fn directory_stamps(directory: &Path) -> Option<Vec<Stamp>> {
    let entries = fs::read_dir(directory).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut stamps: Vec<_> = paths.filter_map(|path| file_stamp(&path)).collect();
    stamps.sort();
    Some(stamps)
}

fn file_stamp(path: &Path) -> Option<Stamp> {
    let metadata = fs::metadata(path).ok()?;
    Some((
        path.to_path_buf(),
        metadata.len(),
        metadata.modified().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_cached_until_index_changes() {
        let cache = tempfile::tempdir().unwrap();
        let lists = cache.path().join("lists");
        fs::create_dir(&lists).unwrap();
        let apt = Apt::new(cache.path().to_path_buf()).unwrap();
        let state = apt.index_state().unwrap();
        let cached = cache.path().join("answers");
        fs::create_dir(&cached).unwrap();
        fs::write(
            cached.join("show_no-such-package"),
            format!("{state}\nknown"),
        )
        .unwrap();
        assert_eq!(apt.query(&["show", "no-such-package"]).unwrap(), "known");
        fs::write(lists.join("Packages"), "").unwrap();
        assert_ne!(apt.index_state().unwrap(), state);
    }
}
