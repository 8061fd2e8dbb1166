//! `--private`: the runs that cannot have it, and the shares that it adds.

use std::path::Path;

use anyhow::{Context, Result, bail};
use machine::devices::virtio_fs::Directory;

use super::{Config, ShareProtocol, virtio_fs_obstacle};

impl Config {
    pub(super) fn with_private_shares(mut self) -> Result<Self> {
        if !self.storage.private {
            return Ok(self);
        }
        if let Some(obstacle) = self.private_obstacle() {
            bail!("--private cannot be used {obstacle}: leave it out");
        }
        let dirs = self.shared_dirs()?;
        if dirs.iter().all(|dir| dir.read_only) {
            bail!("--private needs a writable share: add --share DIR, or leave it out");
        }
        // An overlay hides the mounts in its lower layer, so each becomes a share of its own.
        for dir in dirs.iter().filter(|dir| !dir.read_only) {
            let directory = Directory::open(&dir.path, true)
                .with_context(|| format!("cannot share {}", dir.path.display()))?;
            for point in directory.mount_points() {
                let (path, at) = (dir.path.join(&point), Path::new(&dir.at).join(&point));
                let around = dirs.iter().filter(|other| at.starts_with(&other.at));
                if path.is_dir() && around.max_by_key(|other| other.at.len()) == Some(dir) {
                    let parts = [path.as_os_str(), at.as_os_str()];
                    self.storage.share.push(parts.join(":".as_ref()));
                }
            }
        }
        Ok(self)
    }

    fn private_obstacle(&self) -> Option<&'static str> {
        let protocol = self.storage.share_protocol;
        let obstacles = [
            (self.state.saves_or_restores(), "with --save or --restore"),
            (
                protocol.is_some_and(|it| it != ShareProtocol::VirtioFs),
                "with 9p",
            ),
            (!self.program.supervisor, "without a command"),
            (
                !self.has_generated_initramfs(),
                "without the generated initramfs",
            ),
            (!self.has_full_setup(), "with --setup minimal"),
        ];
        let own = obstacles
            .into_iter()
            .find_map(|(applies, text)| applies.then_some(text));
        virtio_fs_obstacle(self).or(own)
    }
}
