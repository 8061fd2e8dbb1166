//! The parts of the host's root that a guest with host programs can read. The file server and the
//! sandbox both enforce this one list.

use std::collections::BTreeMap;
use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use linux_guests::debian;
use linux_guests::initramfs::Program;

use super::Config;

/// Directories on which the guest mounts its own file systems. The minimal setup does not mount the
/// last one.
pub(super) const GUEST_DIRECTORIES: [&str; 6] =
    ["/dev", "/proc", "/run", "/sys", "/tmp", "/var/tmp"];
/// The host directories that remain visible to the guest with `--isolate`.
const SYSTEM_DIRECTORIES: [&str; 8] = [
    "/bin",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix/store",
    "/sbin",
    "/usr",
];

/// The visibility of host paths in the guest. The longest matching path decides; `/` is always
/// present.
#[derive(Debug)]
pub(crate) struct Exports(pub(crate) BTreeMap<PathBuf, bool>);

impl Config {
    pub(crate) fn exports(&self) -> Result<Exports> {
        let isolate = self.program.isolate;
        let mut exports = Exports([("/".into(), !isolate)].into());
        for dir in GUEST_DIRECTORIES {
            if dir != "/var/tmp" || isolate || self.storage.shown_owner.is_some() {
                exports.set_visibility(dir.as_ref(), false);
            }
        }
        if isolate {
            for dir in SYSTEM_DIRECTORIES {
                exports.set_visibility(dir.as_ref(), true);
            }
            exports.hide_private_files("/etc".as_ref());
            exports.show_resolv_conf_target("/etc/resolv.conf".as_ref());
            // Hide the host's directories at the mount points of shares, and the home directory.
            // Each then appears as an empty directory.
            let mount_points = self
                .shared_dirs()?
                .into_iter()
                .map(|dir| PathBuf::from(dir.at));
            let home = home().filter(|home| !exports.0.contains_key(home));
            for dir in mount_points.chain(home) {
                exports.set_visibility(&dir, false);
            }
        }
        let modules = debian::module_directories(self.payload.custom_kernel());
        for dir in modules.iter().chain(&self.storage.lower_dirs) {
            exports.set_visibility(dir, true);
        }
        let named = &self.storage.named;
        exports.0.extend(
            named
                .existing
                .iter()
                .chain(&named.input)
                .map(|path| (path.clone(), true)),
        );
        for dir in &named.parents {
            exports.show_empty(dir);
        }
        if !named.existing.is_empty() || !named.parents.is_empty() {
            // The guest's setup looks for these, which must not count as a use of withheld files.
            let shares = self.shared_dirs()?.into_iter().map(|dir| dir.at.into());
            for dir in shares.chain(Program::DIRECTORIES.into_iter().filter_map(env::var_os)) {
                exports.show_empty(dir.as_ref());
            }
        }
        Ok(exports)
    }
}

/// The user's home directory, as a canonical path.
pub(super) fn home() -> Option<PathBuf> {
    let home = PathBuf::from(env::var_os("HOME")?);
    home.canonicalize()
        .ok()
        .filter(|path| home.is_absolute() && path.is_dir())
}

impl Exports {
    /// Shows or hides `path`. For a symbolic link the rule applies to its target, and the link
    /// itself is shown.
    fn set_visibility(&mut self, path: &Path, is_shown: bool) {
        if let Ok(target) = path.canonicalize() {
            if path.is_absolute() && path.is_symlink() {
                self.0.insert(path.to_owned(), true);
            }
            self.0.insert(target, is_shown);
        }
    }

    /// Makes a hidden directory appear, without its contents.
    fn show_empty(&mut self, dir: &Path) {
        if dir.ancestors().find_map(|path| self.0.get(path)) == Some(&false) {
            self.0.insert(dir.to_owned(), false);
        }
    }

    /// Makes the target of the `resolv.conf` symlink `link` visible if it is world-readable, as on
    /// WSL. The guest mounts its own resolver configuration over that file.
    fn show_resolv_conf_target(&mut self, link: &Path) {
        let is_public = |file: &PathBuf| {
            file.metadata()
                .is_ok_and(|file| file.is_file() && file.mode() & 0o4 != 0)
        };
        if let Some(file) = link.canonicalize().ok().filter(is_public)
            && !file.starts_with("/run")
        {
            self.0.insert(file, true);
        }
    }

    /// Hides files that are not world-readable, such as `/etc/shadow` when the caller is root.
    fn hide_private_files(&mut self, dir: &Path) {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let metadata = entry.metadata().ok();
            match metadata.map(|metadata| (metadata.is_dir(), metadata.mode() & 0o5)) {
                Some((true, 0o5)) => self.hide_private_files(&entry.path()),
                Some((false, 0o4 | 0o5)) => {}
                _ => drop(self.0.insert(entry.path(), false)),
            }
        }
    }

    /// Returns the files and directory trees that contain no hidden path. Landlock needs this form
    /// because it has no deny rules.
    pub(crate) fn shown_trees(&self) -> Vec<PathBuf> {
        let with = |wanted| {
            self.0
                .iter()
                .filter(move |rule| *rule.1 == wanted)
                .map(|rule| rule.0)
        };
        let (mut trees, mut pending) = (Vec::new(), Vec::from_iter(with(true).cloned()));
        while let Some(path) = pending.pop() {
            if with(false).any(|hidden| hidden.starts_with(&path)) {
                let entries = path.read_dir().into_iter().flatten().flatten();
                pending.extend(
                    entries
                        .map(|entry| entry.path())
                        .filter(|path| !self.0.contains_key(path)),
                );
            } else if !path.is_symlink() {
                trees.push(path);
            }
        }
        trees
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn resolv_conf_target_is_visible_only_if_world_readable() {
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let [file, link] =
            ["file", "link"].map(|name| top.path().canonicalize().unwrap().join(name));
        fs::write(&file, "").unwrap();
        symlink(&file, &link).unwrap();
        for (mode, is_shown) in [(0o644, true), (0o600, false)] {
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            let mut exports = Exports([("/".into(), false)].into());
            exports.show_resolv_conf_target(&link);
            assert_eq!(exports.shown_trees().contains(&file), is_shown);
        }
    }

    #[test]
    fn private_files_and_their_symlinks_are_hidden() {
        let top = tempfile::tempdir().unwrap();
        let path = |name| top.path().canonicalize().unwrap().join(name);
        for (name, mode) in [
            ("a", 0o755),
            ("a/open", 0o755),
            ("a/keys", 0o750),
            ("b", 0o755),
        ] {
            fs::create_dir(path(name)).unwrap();
            fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
        }
        symlink("a/keys", path("link")).unwrap();
        let mut exports = Exports([(path(""), true)].into());
        exports.hide_private_files(&path(""));
        let mut trees = exports.shown_trees();
        trees.sort();
        assert_eq!(trees, [path("a/open"), path("b")]);
    }
}
