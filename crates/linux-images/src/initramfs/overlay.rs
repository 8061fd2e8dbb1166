//! An overlay mount that lets the guest write to a host directory without changing it on the host.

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
    /// Creates an overlay for the directory at the canonical `path`. `mode` and `owner` (user and
    /// group) are the attributes that the directory has in the guest.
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

    /// Adds the plan steps that mount the overlay. If that fails, as on a kernel without overlayfs,
    /// the directory is bind-mounted and stays read-only.
    pub(super) fn plan_mount(&self, plan: &mut Plan) {
        let target = format!("/host{}", self.path);
        let [mode, uid, gid] = [self.mode, self.owner.0, self.owner.1].map(|id| Number(id.into()));
        plan.create_directory(UPPER)
            .create_directory(WORK)
            .create_directory(&target)
            .call(Call::Chown, &[Text(UPPER), uid, gid])
            .call(Call::Chmod, &[Text(UPPER), mode]);
        // Name the lower directory `.`, because commas and colons in its path would split the
        // option. Enable `xino`, because otherwise a remount would change the inode numbers of
        // directories.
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
