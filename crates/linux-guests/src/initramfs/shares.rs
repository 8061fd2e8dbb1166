//! Mount commands for shared host directories.

use super::{HostFiles, SHARE, TOOLS, quoted, scripts};

impl HostFiles {
    /// Returns commands that mount this share and `folders` under `base`, parents first.
    pub(super) fn mounts(
        &self,
        base: &str,
        folders: &[(String, String)],
        by_virtio_fs: bool,
    ) -> String {
        let mount = match by_virtio_fs {
            true => "mount -t virtiofs".to_owned(),
            // `cache=mmap` allows writable file mappings, which databases need.
            false => format!("{MOUNT_9P},cache=mmap"),
        };
        let share = |base: &str| -> String {
            let others = folders.iter().map(|(tag, at)| (&at[..], &tag[..]));
            let mut all: Vec<_> = std::iter::once((&self.at[..], SHARE))
                .chain(others)
                .collect();
            all.sort_unstable();
            let mounts = all.into_iter().map(|(at, tag)| {
                let at = quoted(&format!("{base}{at}"));
                format!("mkdir -p {at}\n{mount} {tag} {at} || cannot 'mount the shared folder'\n")
            });
            mounts.collect()
        };
        share(if self.tools { "/host" } else { base })
    }

    /// Returns commands that mount the host's root at `/host`, if the guest runs the host's
    /// programs.
    pub(super) fn tools(&self, by_virtio_fs: bool, complete_root: &str) -> String {
        if !self.tools {
            return String::new();
        }
        // The host's files rarely change, so the guest may cache them.
        let mount = match by_virtio_fs {
            true => "mount -t virtiofs -o ro".to_owned(),
            false => format!("{MOUNT_9P},ro,cache=loose"),
        };
        let mount =
            format!("mkdir /host\n{mount} {TOOLS} /host || cannot 'mount the files of the host'\n");
        mount + complete_root + scripts::SETUP_HOSTS
    }
}

const MOUNT_9P: &str = "mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000";
