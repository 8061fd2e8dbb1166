//! Finds kernels in the host's package sources, and in Debian's other suites.

use std::path::{Path, PathBuf};
use std::{env, fs};

use super::apt::Apt;
use super::kernel_packages;
use crate::error::ErrorContext;
use crate::{Error, Flavour, Result, cache};

/// The version that stands for the newest kernel of Debian unstable.
pub const LATEST: &str = "latest";

/// The Debian suites, in search order. They are listed by role, because code names would need an
/// update with each release.
const SUITES: [&str; 6] = [
    "stable",
    "unstable",
    "testing",
    "stable-backports",
    "oldstable",
    "oldoldstable",
];
/// The directory in the cache that has an index and packages for each suite.
pub(super) const DIRECTORY: &str = "suites";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const MIRROR_VARIABLE: &str = "SOFTMETAL_DEBIAN_MIRROR";

/// The kernels of one package source.
#[derive(Debug)]
#[non_exhaustive]
pub struct KernelSource {
    /// A suite of Debian such as `testing`, or `None` for the host's own sources.
    pub suite: Option<&'static str>,
    /// Versions such as 6.1, oldest first, or the reason why the index is unavailable.
    pub versions: Result<Vec<String>>,
}

/// Lists the versions that [`obtain_version`](super::obtain_version) accepts. Fetches the index of
/// each suite, at most once a day.
///
/// # Errors
///
/// If the cache cannot be used.
pub fn kernel_sources() -> Result<Vec<KernelSource>> {
    let host = Apt::new(cache::directory()?)?;
    let mut sources = vec![KernelSource {
        suite: None,
        versions: versions(&host),
    }];
    sources.extend(SUITES.map(|suite| KernelSource {
        suite: Some(suite),
        versions: open_and_update_suite(&host, suite).and_then(|apt| versions(&apt)),
    }));
    Ok(sources)
}

/// Returns the directory with the newest kernel of a version and its modules.
pub(super) fn newest_kernel_dir(host: &Apt, version: &str, flavour: Flavour) -> Result<PathBuf> {
    if version == LATEST {
        return open_and_update_suite(host, "unstable")?.kernel_dir(flavour);
    }
    if let Some(directory) = host.newest_kernel_dir(version, flavour)? {
        let _ = fs::remove_file(unavailability_note(&cache::directory()?, version, flavour));
        return Ok(directory);
    }
    // Search the cached indexes first, so that a previously found version needs no network.
    for suite in SUITES {
        if let Ok(apt) = open(host, suite)
            && apt.has_private_index()
            && let Some(directory) = apt.newest_kernel_dir(version, flavour)?
        {
            return Ok(directory);
        }
    }
    let (mut names, mut failure) = (host.kernel_names()?, None);
    for suite in SUITES {
        match open_and_update_suite(host, suite) {
            Ok(apt) => match apt.newest_kernel_dir(version, flavour)? {
                Some(directory) => return Ok(directory),
                None => names += &apt.kernel_names()?,
            },
            Err(error) => {
                failure.get_or_insert_with(|| format!(" (without {suite}: {error})"));
            }
        }
    }
    let known = kernel_packages::versions(&names).join(", ");
    let failure = failure.unwrap_or_default();
    Err(Error::missing(
        format!("the package index has no kernel {version}, but {known}{failure}"),
        "choose one of these, or name a kernel's file",
    ))
}

/// Opens the source from which the cached file `kernel` was downloaded.
pub(super) fn source_of(host: Apt, kernel: &Path) -> Result<Apt> {
    let suites = cache::directory()?.join(DIRECTORY);
    match SUITES
        .iter()
        .find(|suite| kernel.starts_with(suites.join(suite)))
    {
        Some(suite) => open(&host, suite),
        None => Ok(host),
    }
}

fn versions(apt: &Apt) -> Result<Vec<String>> {
    Ok(kernel_packages::versions(&apt.kernel_names()?))
}

fn open_and_update_suite(host: &Apt, suite: &str) -> Result<Apt> {
    let apt = open(host, suite)?;
    apt.update_daily()?;
    Ok(apt)
}

fn open(host: &Apt, suite: &str) -> Result<Apt> {
    if !Path::new(KEYRING).exists() {
        return Err(Error::missing(
            format!("the signatures of Debian {suite} cannot be checked without {KEYRING}"),
            "install the package debian-archive-keyring",
        ));
    }
    let mirror = env::var(MIRROR_VARIABLE).ok();
    let mirror = mirror.or_else(|| host.debian_mirror());
    let is_url = |url: &String| url.contains(':') && !url.contains(char::is_whitespace);
    let mirror = mirror.filter(is_url).ok_or_else(|| {
        Error::missing(
            "no mirror of Debian is known",
            format!("set {MIRROR_VARIABLE} to the URL of one"),
        )
    })?;
    let directory = cache::directory()?.join(DIRECTORY).join(suite);
    fs::create_dir_all(&directory).at(&directory)?;
    Apt::with_source(directory, source(&mirror, suite))
}

/// Returns the `sources.list` line for a suite. Its options enforce signature checks, even if the
/// host's apt is configured to accept unsigned sources.
fn source(mirror: &str, suite: &str) -> String {
    let checks = format!("signed-by={KEYRING} allow-insecure=no allow-weak=no");
    format!("deb [arch=amd64 target=Packages {checks}] {mirror} {suite} main\n")
}

pub(super) fn unavailability_note(cache: &Path, version: &str, flavour: Flavour) -> PathBuf {
    cache.join(format!("unavailable-{version}-{flavour:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::sha256_hex;

    #[test]
    fn apt_suite_without_signature_is_refused() {
        test_support::require!(program "apt-get");
        let (mirror, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let suite = mirror.path().join("dists/unstable");
        let (index, packages) = ("main/binary-amd64/Packages", "Package: a\nVersion: 1\n");
        fs::create_dir_all(suite.join("main/binary-amd64")).unwrap();
        fs::write(suite.join(index), packages).unwrap();
        let sum = sha256_hex(packages.as_ref());
        let size = packages.len();
        let release = format!("Suite: unstable\nSHA256:\n {sum} {size} {index}\n");
        fs::write(suite.join("Release"), release).unwrap();
        let source = source(&format!("file:{}", mirror.path().display()), "unstable");
        let apt = Apt::with_source(cache.path().to_owned(), source).unwrap();
        let error = apt.update_daily().unwrap_err().to_string();
        assert!(error.contains("is not signed"), "{error}");
        assert!(!apt.has_private_index());
    }
}
