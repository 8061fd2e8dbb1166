//! A host directory that the guest can write without changing it.

use std::fmt::Write;

use super::full_setup::HOST_FILES;
use super::{Streams, quoted};

/// An overlay on a directory of the host's root. Changes stay in the guest's memory, and are
/// reported with [`Streams::DISCARDED`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    path: String,
    mode: u32,
    owner: (u32, u32),
}

impl Overlay {
    /// Takes the directory's canonical path, and the mode, user and group that it has in the guest.
    #[must_use]
    pub fn new(path: String, mode: u32, owner: (u32, u32)) -> Self {
        let mode = mode & 0o7777;
        Self { path, mode, owner }
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the commands that mount it. Without overlayfs the directory is read-only.
    pub(super) fn mount(&self) -> String {
        let (path, mode, (uid, gid)) = (quoted(&self.path), self.mode, self.owner);
        let mut script = format!("mkdir -p -m {mode:o} {UPPER} {WORK} /host{path}\n");
        if self.owner != (0, 0) {
            let _ = writeln!(script, "chown {uid}:{gid} {UPPER}");
        }
        // Commas and colons in a path would split the option. Without `xino`, a remount would
        // change the inode numbers of directories.
        let options = format!("lowerdir=.,upperdir={UPPER},workdir={WORK},redirect_dir=on,xino=on");
        format!(
            "{script}cd /{HOST_FILES}{path} && {{\n\
             mount -t overlay -o {options} overlay /host{path} || mount -o bind . /host{path}\n\
             }} 2> /dev/null\ncd /\n"
        )
    }

    /// Returns the commands that report each changed entry. A name must not end its line.
    pub(super) fn report() -> String {
        format!(
            "for name in {UPPER}/* {UPPER}/.[!.]* {UPPER}/..?*; do\n\
             [ -e \"$name\" ] || [ -h \"$name\" ] || continue\n\
             name=${{name##*/}}\n\
             echo \"{}${{name//[!a-zA-Z0-9._+-]/?}}\" >&8\n\
             done\n",
            Streams::DISCARDED
        )
    }
}

const UPPER: &str = "/overlay/upper";
const WORK: &str = "/overlay/work";
