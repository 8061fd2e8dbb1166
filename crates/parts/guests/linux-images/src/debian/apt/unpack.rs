//! Downloads, verifies and unpacks packages into the cache.

use std::fs;
use std::path::{Path, PathBuf};

use super::Apt;
use crate::cache::sha256_hex;
use crate::debian::commands::run;
use crate::debian::record::Record;
use crate::error::ErrorContext;
use crate::{Error, Result, new_file, programs};

/// The file with the checksums of a directory's packages. It is written last.
pub(super) const CHECKSUMS: &str = ".sha256";

impl Apt {
    /// Returns one directory for each group of packages, named after the group's first package.
    pub(super) fn unpack_groups(&self, groups: &[Vec<Record<'_>>]) -> Result<Vec<PathBuf>> {
        let (mut directories, mut missing) = (Vec::new(), Vec::new());
        // Print checksums only if there is a single group, because a package may have a hundred
        // dependencies.
        let lists_checksums = groups.len() == 1;
        for group in groups {
            let directory = self.unpack_dir_for(group)?;
            let cached = fs::read_to_string(directory.join(CHECKSUMS));
            if cached.is_ok_and(|cached| cached == checksum_file_contents(group)) {
                for record in group.iter().filter(|_| lists_checksums) {
                    let sum = record.sha256;
                    log::info!("package: {record}, kept from before, sha256 {sum}");
                }
            } else {
                missing.push((group, directory.clone()));
            }
            directories.push(directory);
        }
        if missing.is_empty() {
            return Ok(directories);
        }
        let archives = self
            .download(missing.iter().flat_map(|(group, _)| *group))
            .inspect_err(|_| self.is_outdated.set(true))?;
        for (group, directory) in missing {
            let _ = fs::remove_dir_all(&directory);
            for record in group {
                unpack(
                    record,
                    find_package_archive(record.name, &archives)?,
                    &directory,
                )?;
                if lists_checksums {
                    let Record { name, sha256, .. } = record;
                    log::info!("package: {name}, sha256 {sha256} as in the index");
                }
            }
            new_file::sync_below(&directory).at(&directory)?;
            let path = directory.join(CHECKSUMS);
            new_file::publish(&path, checksum_file_contents(group).as_bytes()).at(&path)?;
        }
        for archive in archives {
            fs::remove_file(&archive).at(&archive)?;
        }
        Ok(directories)
    }

    fn unpack_dir_for(&self, group: &[Record<'_>]) -> Result<PathBuf> {
        let first = group
            .first()
            .ok_or_else(|| Error::missing("no package was named", ""))?;
        let version = first.version.replace(':', "_");
        Ok(self.cache.join(format!("{}_{version}", first.name)))
    }

    /// Downloads all packages in one run of apt, which needs half a second to start.
    fn download<'a>(&self, records: impl Iterator<Item = &'a Record<'a>>) -> Result<Vec<PathBuf>> {
        let directory = self.cache.join("download");
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory).at(&directory)?;
        let mut command = self.command("apt-get")?;
        command.args(["download", "-q"]).current_dir(&directory);
        let records: Vec<_> = records.collect();
        // Report the download even in a quiet run, since it causes a delay.
        match records[..] {
            [] => {}
            [only] => log::info!(target: "progress", "package: downloading {only}"),
            [first, ref rest @ ..] => {
                let more = rest.len();
                log::info!(target: "progress", "package: downloading {first} and {more} more");
            }
        }
        for record in records {
            command.arg(format!("{}={}", record.name, record.version));
        }
        run(&mut command)?;
        let files = fs::read_dir(&directory).at(&directory)?;
        files.map(|file| Ok(file.at(&directory)?.path())).collect()
    }
}

fn checksum_file_contents(group: &[Record<'_>]) -> String {
    let sums: Vec<_> = group.iter().map(|record| record.sha256).collect();
    sums.join("\n")
}

/// apt names each archive `PACKAGE_VERSION_ARCHITECTURE.deb`.
fn find_package_archive<'a>(package: &str, archives: &'a [PathBuf]) -> Result<&'a PathBuf> {
    let prefix = format!("{package}_");
    let found = archives.iter().find(|archive| {
        let name = archive.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with(&prefix)
    });
    found.ok_or_else(|| Error::program("apt-get", format!("did not download {package}")))
}

fn unpack(record: &Record<'_>, archive: &Path, directory: &Path) -> Result<()> {
    let sum = sha256_hex(&fs::read(archive).at(archive)?);
    let Record { name, sha256, .. } = *record;
    if sum != sha256 {
        let reason = format!("sha256 is {sum}, the index says {sha256}");
        return Err(Error::invalid(name, reason));
    }
    let mut command = programs::command("dpkg-deb")?;
    run(command.arg("-x").arg(archive).arg(directory)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_are_found_by_whole_package_name() {
        let archives = ["d/libc6-dev_2_amd64.deb", "d/libc6_1%3a2_amd64.deb"].map(PathBuf::from);
        assert_eq!(
            find_package_archive("libc6", &archives).unwrap(),
            &archives[1]
        );
        let error = find_package_archive("libc", &archives)
            .unwrap_err()
            .to_string();
        assert!(error.contains("did not download libc"), "{error}");
    }
}
