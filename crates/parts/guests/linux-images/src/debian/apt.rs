//! Finds packages in the host's package index, or in a private one.

mod fallback;
mod host;
mod index;
mod unpack;

use std::cell::{Cell, OnceCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use durable_files::FileLock;

use super::commands::run;
use super::record::{Record, missing_package_error};
use super::{dependencies, kernel_packages};
use crate::error::ErrorContext;
use crate::{Error, Flavour, Result, cache, new_file, programs};

pub(super) use host::has_sources;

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
    /// Whether this value has tried to fetch an index. A second attempt would only add delay.
    has_fetched: Cell<bool>,
    /// Why that attempt failed, which explains any query that finds nothing.
    fetch_failure: OnceCell<String>,
    /// Whether an older index or package can be used, so that apt should give up early.
    has_fallback: Cell<bool>,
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
            has_fetched: Cell::new(false),
            fetch_failure: OnceCell::new(),
            has_fallback: Cell::new(false),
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
        self.private_index().is_some()
    }

    /// Fetches the private index if it is missing or a day old. Offline, an old one stays in use.
    pub(super) fn update_daily(&self) -> Result<()> {
        if !self.has_private_index() {
            return self.fetch_index();
        }
        self.refresh_if_older(index::DAY);
        Ok(())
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
        let request = metas.join(" or ");
        let found = self.newest_or_previous(&request, || {
            let query_args = [&kernel_packages::DEPENDS_ARGS[..], metas].concat();
            let packages = kernel_packages::resolve_meta_packages(metas, &self.query(&query_args)?);
            if packages.is_empty() {
                return Ok(None);
            }
            self.unpack_together(&packages).map(Some)
        });
        found?.ok_or_else(|| missing_package_error(&request))
    }

    /// The directory with the newest kernel of a version and its modules, if there is one.
    pub(super) fn newest_kernel_dir(
        &self,
        version: &str,
        flavour: Flavour,
    ) -> Result<Option<PathBuf>> {
        self.newest_or_previous(&format!("{version} {flavour:?}"), || {
            let names = self.kernel_names()?;
            let image = kernel_packages::newest_image(version, flavour == Flavour::Cloud, &names);
            let Some(image) = image else {
                return Ok(self.cached_release(version, flavour));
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
        let found = self.newest_or_previous(name, || {
            let names = kernel_packages::resolve_headers(name, &self.query(&["depends", name])?);
            self.unpack_together(&names).map(Some)
        });
        found?.ok_or_else(|| missing_package_error(name))
    }

    /// The directory that a package is unpacked in.
    pub(super) fn package(&self, name: &str) -> Result<PathBuf> {
        let found =
            self.newest_or_previous(name, || self.unpack_together(&[name.into()]).map(Some));
        found?.ok_or_else(|| missing_package_error(name))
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
        if got.is_ok() || !self.is_outdated.get() || self.has_fetched.get() {
            return got;
        }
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
        self.refresh_if_older(index::AGE_MAX);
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
            let _ = new_file::publish(&cached, format!("{state}\n{output}").as_bytes());
        }
        Ok(output)
    }

    /// Runs a query. If it finds nothing, fetches a private index and repeats it.
    fn run_query(&self, program: &str, arguments: &[&str]) -> Result<String> {
        self.refresh_if_sources_changed();
        let run_query = || run(self.command(program)?.args(arguments));
        let result = run_query();
        if result
            .as_ref()
            .is_ok_and(|output| !output.trim().is_empty())
        {
            return result;
        }
        self.is_outdated.set(true);
        if let Some(failure) = self.fetch_failure.get() {
            return Err(Error::program(index::UPDATE, failure));
        }
        if self.has_fetched.get() {
            return result;
        }
        self.fetch_index()?;
        run_query()
    }

    fn command(&self, program: &str) -> Result<Command> {
        self.command_with(program, self.private_index().as_deref())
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
        if self.has_fallback.get() {
            command.args(["-oAcquire::Retries=0", "-oAcquire::http::Timeout=10"]);
        }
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

/// The cache file name for a query.
fn file_name(query_args: &[&str]) -> String {
    let name = query_args.join("_");
    if name.len() <= 200 {
        return name;
    }
    index::fingerprint(name)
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
