//! Additional work for the guest besides serving clients.

use anyhow::{Result, ensure};
use clap::ValueEnum;

/// Programs of busybox, run in a loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Work {
    /// Compute checksums of a file.
    Sha256sum,
    /// Compress a file.
    Gzip,
    /// Count lines of text.
    Awk,
    /// Start processes and wait for them.
    Forks,
    /// Write a file to the disk, synced to the host's storage.
    Writes,
    /// Increment every byte of an array of 4 MiB: no input, and much changed state.
    Array,
}

/// The array is a file in memory, and is changed in place.
const ARRAY: &str = "[ -e /tmp/array ] || head -c 4194304 /dev/zero > /tmp/array; \
    tr '\\000-\\377' '\\001-\\377\\000' < /tmp/array 1<> /tmp/array";

impl Work {
    /// The commands for the guest's shell.
    pub(crate) fn script(self) -> String {
        let once = match self {
            Self::Sha256sum => "sha256sum /bin/busybox",
            Self::Gzip => "gzip -c /bin/busybox",
            Self::Awk => "fold -w 60 /proc/kallsyms | awk '{ n += length($0) } END { print n }'",
            Self::Forks => "/bin/busybox true",
            Self::Writes => "dd if=/bin/busybox of=/disk/fault-tolerant.work bs=1M 2> /dev/null",
            Self::Array => ARRAY,
        };
        format!("(while :; do {once}; done > /dev/null) &\n")
    }

    /// Checks that the work's requirements are met.
    pub(crate) fn check(work: Option<Self>, has_disk: bool) -> Result<()> {
        let has_all = has_disk || work != Some(Self::Writes);
        ensure!(has_all, "--busy writes needs --disk");
        Ok(())
    }

    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::ARRAY;

    #[test]
    fn each_pass_increments_each_byte_of_the_array() {
        let folder = tempfile::tempdir().unwrap();
        let pass = ARRAY.replace("/tmp/array", "array");
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("{pass}; {pass}")])
            .current_dir(&folder);
        assert!(shell.status().unwrap().success());
        let array = std::fs::read(folder.path().join("array")).unwrap();
        assert!(array == vec![2; 4 << 20]);
    }
}
