//! Folders of the host, as the guest mounts them.

use super::{HostFiles, SHARE, TOOLS, quoted, scripts};

impl HostFiles {
    /// Mounts them and further `folders` under `base`, each before those that are in it.
    pub(super) fn mounts(&self, base: &str, folders: &[(String, String)]) -> String {
        // Without this cache no program can map a file to write to it, as databases do.
        let share = |base: &str| -> String {
            let others = folders.iter().map(|(tag, at)| (&at[..], &tag[..]));
            let mut all: Vec<_> = std::iter::once((&self.at[..], SHARE))
                .chain(others)
                .collect();
            all.sort_unstable();
            let mounts = all.into_iter().map(|(at, tag)| {
                let at = quoted(&format!("{base}{at}"));
                format!(
                    "mkdir -p {at}\n{NINE},cache=mmap {tag} {at} || cannot 'mount the shared folder'\n"
                )
            });
            mounts.collect()
        };
        share(if self.tools { "/host" } else { base })
    }

    /// Mounts all files of the host, if the guest has its programs from there: each folder is in
    /// its place then, under `/host`.
    pub(super) fn tools(&self, by_virtio_fs: bool, complete_root: &str) -> String {
        if !self.tools {
            return String::new();
        }
        // The host's files rarely change, so the guest may cache them.
        let mount = match by_virtio_fs {
            true => "mount -t virtiofs -o ro".to_owned(),
            false => format!("{NINE},ro,cache=loose"),
        };
        let mount =
            format!("mkdir /host\n{mount} {TOOLS} /host || cannot 'mount the files of the host'\n");
        mount + complete_root + scripts::OWN_NAME
    }
}

const NINE: &str = "mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000";
