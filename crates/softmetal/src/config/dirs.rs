//! `--share`: host directories and their mount points.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::Config;
use crate::os_text;

/// A host directory that the guest mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SharedDir {
    /// The canonical host path.
    pub(crate) path: PathBuf,
    pub(crate) read_only: bool,
    /// The mount point in the guest.
    pub(crate) at: String,
}

impl Config {
    /// Resolves the values of `--share`, in order.
    pub(crate) fn shared_dirs(&self) -> Result<Vec<SharedDir>> {
        let mut dirs: Vec<SharedDir> = Vec::new();
        for text in &self.storage.share {
            let (dir, mount_point, read_only) = split_share_spec(text);
            let path = std::fs::canonicalize(dir);
            let path = path.with_context(|| format!("cannot share {}", dir.display()))?;
            let at = match mount_point {
                None if dirs.is_empty() && !self.storage.host_tools => "/mnt".as_ref(),
                mount_point => mount_point.unwrap_or(path.as_os_str()),
            };
            let Some(at) = at.to_str().map(str::to_owned) else {
                bail!(
                    "the mount point for {} is not UTF-8: name another, as in --share DIR:/mnt/two",
                    path.display()
                );
            };
            if dirs.iter().any(|other| other.at == at) {
                bail!(
                    "two shared directories cannot both be at {at}: name a mount point, as in --share DIR:/mnt/two"
                );
            }
            dirs.push(SharedDir {
                path,
                read_only,
                at,
            });
        }
        Ok(dirs)
    }
}

/// Splits `DIR[:MOUNTPOINT][:ro]`. The name of an existing directory is never split at its colons.
fn split_share_spec(text: &OsStr) -> (&OsStr, Option<&OsStr>, bool) {
    let is_dir = |text: &OsStr| Path::new(text).is_dir();
    if is_dir(text) {
        return (text, None, false);
    }
    let (text, read_only) = match os_text::strip_suffix(text, ":ro") {
        Some(text) => (text, true),
        None => (os_text::strip_suffix(text, ":rw").unwrap_or(text), false),
    };
    match os_text::rsplit_once(text, b':') {
        Some((dir, mount_point)) if Path::new(mount_point).is_absolute() && !is_dir(text) => {
            (dir, Some(mount_point), read_only)
        }
        _ => (text, None, read_only),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStrExt;

    use super::*;
    use clap::Parser;

    #[test]
    fn shares_get_mount_points() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        for name in ["a", "b:ro", "c"] {
            std::fs::create_dir(root.join(name)).unwrap();
        }
        let shared = |texts: &[&str]| {
            let texts = texts
                .iter()
                .map(|text| format!("--share={}/{text}", root.display()));
            let line = std::iter::once("run".to_owned()).chain(texts);
            Config::try_parse_from(line).unwrap().shared_dirs()
        };
        let found = shared(&["a:ro", "b:ro", "c:/srv/c:rw"]).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|one| (&one.at[..], one.read_only))
            .collect();
        let own = root.join("b:ro").display().to_string();
        assert_eq!(
            found,
            [("/mnt", true), (&own[..], false), ("/srv/c", false)]
        );
        let error = shared(&["a", "c:/mnt"]).unwrap_err().to_string();
        assert!(error.contains("both be at /mnt"), "{error}");
        assert!(shared(&["none"]).is_err());
    }

    #[test]
    fn share_accepts_non_utf8_path() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join(OsStr::from_bytes(b"M\xfcll"));
        std::fs::create_dir(&dir).unwrap();
        let line = |ends: &[&str]| {
            let shares = ends.iter().map(|end| {
                let mut share = OsString::from("--share=");
                share.push(&dir);
                share.push(end);
                share
            });
            Config::try_parse_from(std::iter::once("run".into()).chain(shares)).unwrap()
        };
        let found = line(&["", ":/two:ro"]).shared_dirs().unwrap();
        assert_eq!(found[0].path, dir.canonicalize().unwrap());
        assert_eq!((&*found[0].at, &*found[1].at), ("/mnt", "/two"));
        assert_eq!((&found[1].path, found[1].read_only), (&found[0].path, true));
        let error = line(&["", ""]).shared_dirs().unwrap_err().to_string();
        assert!(error.contains("name another"), "{error}");
    }
}
