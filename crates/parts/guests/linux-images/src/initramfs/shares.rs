//! Mount commands for shared host directories.

use super::full_setup::HOST_FILES;
use super::{HostFiles, RamDisk, SHARE, TOOLS, quoted, scripts};

pub(super) const AGENT_PATH: &str = "bin/share-agent";
pub(super) const AGENT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/share-agent"));

impl RamDisk<'_> {
    /// Adds `/bin/share-agent`, and starts it for the directories that use virtio-fs. The agent
    /// makes locks work for memory-mapped files and for directories. On the host it needs only the
    /// `virtio-fs` server.
    #[must_use]
    pub fn with_share_agent(self, share_agent: bool) -> Self {
        Self {
            share_agent,
            ..self
        }
    }

    /// Returns the program and arguments that start the agent, after all mounts.
    pub(super) fn share_agent_command(&self) -> Option<Vec<String>> {
        let files = self.files.filter(|_| self.share_agent && self.virtio_fs)?;
        let mut command = vec![format!("/{AGENT_PATH}")];
        if let Some(overlay) = self.overlay.filter(|_| self.is_supervised()) {
            command.extend(["--overlay".to_owned(), format!("/host{}", overlay.path())]);
        }
        command.extend(files.tools.then(|| match self.root_overlay() {
            Some(_) => format!("/{HOST_FILES}"),
            None => "/host".to_owned(),
        }));
        command.extend(self.virtio_fs_mount_points());
        (command.len() > 1).then_some(command)
    }

    /// Returns the shell command that starts the agent.
    pub(super) fn start_share_agent(&self) -> Option<String> {
        let words = self.share_agent_command()?.into_iter();
        let command: String = words.map(|word| quoted(&word) + " ").collect();
        Some(command + "|| cannot 'start the agent for shared directories'\n")
    }

    pub(super) fn options_9p(&self) -> String {
        match self.uncached_9p {
            // Set `locktimeout`, because by default Linux retries a contended lock only every 30 s.
            true => format!("{OPTIONS_9P},cache=none,locktimeout=1"),
            false => format!("{OPTIONS_9P},cache=mmap"),
        }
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
    /// The mount point and tag of this share and the others of `disk`, parents first.
    pub(super) fn mount_order<'a>(&'a self, disk: &RamDisk<'a>) -> Vec<(&'a str, &'a str)> {
        let others = disk.folders.iter().map(|(tag, at)| (&at[..], &tag[..]));
        let mut all: Vec<_> = std::iter::once((&self.at[..], SHARE))
            .chain(others)
            .collect();
        all.sort_unstable();
        all
    }

    /// Returns the commands that mount all shares.
    pub(super) fn mounts(&self, disk: &RamDisk<'_>) -> String {
        let mount = match disk.virtio_fs {
            true => "mount -t virtiofs".to_owned(),
            false => format!("mount -t 9p -o {}", disk.options_9p()),
        };
        let (base, mut script) = (disk.root_path(), String::new());
        for (at, tag) in self.mount_order(disk) {
            let at = quoted(&format!("{base}{at}"));
            script += &format!("mkdir -p {at}\n");
            script += &format!("{mount} {tag} {at} || cannot 'mount the shared folder'\n");
            // Open the share once, so that the 9P server learns how this kernel caches writes. Skip
            // this in the minimal setup, where it would change stored instruction counts.
            if disk.has_full_setup() && !disk.virtio_fs {
                script += &format!("true 2> /dev/null < {at} || true\n");
            }
        }
        script
    }

    /// Returns commands that mount the host's root at `/host`, if the guest runs the host's
    /// programs.
    pub(super) fn mount_host_root(&self, by_virtio_fs: bool, root_setup: &str) -> String {
        if !self.tools {
            return String::new();
        }
        // The host's files rarely change, so the guest may cache them.
        let mount = match by_virtio_fs {
            true => "mount -t virtiofs -o ro".to_owned(),
            false => format!("mount -t 9p -o {OPTIONS_9P},ro,cache=loose"),
        };
        let mount =
            format!("mkdir /host\n{mount} {TOOLS} /host || cannot 'mount the files of the host'\n");
        mount + root_setup + scripts::SETUP_HOSTS
    }
}

pub(super) const OPTIONS_9P: &str = "trans=virtio,version=9p2000.L,msize=512000";
