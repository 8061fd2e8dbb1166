//! Mount commands for shared host directories.

use super::{HostFiles, RamDisk, SHARE, TOOLS, quoted, scripts};

pub(super) const AGENT_PATH: &str = "bin/share-agent";
pub(super) const AGENT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/share-agent"));

impl RamDisk<'_> {
    /// Adds `/bin/share-agent`, and starts it for the directories that use virtio-fs. It extends
    /// locks to mapped files and directories, and needs nothing of the host but `virtio-fs`.
    #[must_use]
    pub fn with_share_agent(self, share_agent: bool) -> Self {
        Self {
            share_agent,
            ..self
        }
    }

    /// Returns the command that starts the agent, after all mounts.
    pub(super) fn start_share_agent(&self) -> Option<String> {
        let files = self.files.filter(|_| self.share_agent && self.virtio_fs)?;
        let overlay = self
            .overlay
            .map(|overlay| format!("--overlay /host{}", quoted(overlay.path())));
        let arguments: Vec<_> = overlay
            .into_iter()
            .chain(files.tools.then(|| "/host".to_owned()))
            .chain(self.virtio_fs_mount_points())
            .collect();
        Some(format!(
            "/{AGENT_PATH} {} || cannot 'start the agent for shared directories'\n",
            arguments.join(" ")
        ))
    }

    /// Mounts 9p directories with `cache=none`, which loses no data but refuses shared writable
    /// mappings, instead of `cache=mmap`.
    #[must_use]
    pub fn with_uncached_9p(self, uncached_9p: bool) -> Self {
        Self {
            uncached_9p,
            ..self
        }
    }
}

impl HostFiles {
    /// Returns commands that mount this share and the others of `disk` under `base`, parents first.
    pub(super) fn mounts(&self, base: &str, disk: &RamDisk<'_>) -> String {
        let mount = match disk.virtio_fs {
            true => "mount -t virtiofs".to_owned(),
            // By default, Linux asks for a contended lock only every 30 s.
            false if disk.uncached_9p => format!("{MOUNT_9P},cache=none,locktimeout=1"),
            false => format!("{MOUNT_9P},cache=mmap"),
        };
        let base = if self.tools { "/host" } else { base };
        let others = disk.folders.iter().map(|(tag, at)| (&at[..], &tag[..]));
        let mut all: Vec<_> = std::iter::once((&self.at[..], SHARE))
            .chain(others)
            .collect();
        all.sort_unstable();
        let mut script = String::new();
        for (at, tag) in all {
            let at = quoted(&format!("{base}{at}"));
            script += &format!("mkdir -p {at}\n");
            script += &format!("{mount} {tag} {at} || cannot 'mount the shared folder'\n");
            // The first open shows the 9P server how this kernel caches writes. The minimal setup
            // must not change, because stored counts depend on it.
            if disk.is_full() && !disk.virtio_fs {
                script += &format!("true 2> /dev/null < {at} || true\n");
            }
        }
        script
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
