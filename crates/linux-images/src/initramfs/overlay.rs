//! A host directory that the guest can write without changing it.

use super::full_setup::HOST_FILES;
use super::plan::Field::{Number, Text};
use super::plan::{Call, Plan};

/// An overlay on a directory of the host's root. Changes stay in the guest's memory, and are
/// reported with [`Streams::DISCARDED`](super::Streams::DISCARDED).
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

    /// Without overlayfs the directory is read-only.
    pub(super) fn mount(&self, plan: &mut Plan) {
        let target = format!("/host{}", self.path);
        let [mode, uid, gid] = [self.mode, self.owner.0, self.owner.1].map(|id| Number(id.into()));
        plan.create_directory(UPPER)
            .create_directory(WORK)
            .create_directory(&target)
            .call(Call::Chown, &[Text(UPPER), uid, gid])
            .call(Call::Chmod, &[Text(UPPER), mode]);
        // Commas and colons in a path would split the option. Without `xino`, a remount would
        // change the inode numbers of directories.
        let options = format!("lowerdir=.,upperdir={UPPER},workdir={WORK},redirect_dir=on,xino=on");
        let lower = format!("/{HOST_FILES}{}", self.path);
        plan.call(Call::Chdir, &[Text(&lower)])
            .and()
            .mount(["overlay", &target, "overlay"], 0, &options)
            .or()
            .bind(&lower, &target, 0)
            .call(Call::Chdir, &[Text("/")]);
    }
}

pub(super) const UPPER: &str = "/overlay/upper";
const WORK: &str = "/overlay/work";
