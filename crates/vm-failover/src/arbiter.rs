//! Decides which host continues when two hosts no longer hear from each other: the first to create
//! a file.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use anyhow::{Context, Result};

/// A directory that both hosts must share, as seen by one of them.
#[derive(Debug)]
pub(crate) struct Arbiter {
    folder: PathBuf,
    /// Unique per host, even if two users chose the same host name.
    own: String,
    /// The arbiter's answer is ignored, so each host believes that it was first.
    is_ignored: bool,
}

impl Arbiter {
    pub(crate) fn new(folder: PathBuf, name: &str) -> Result<Self> {
        let number = getrandom::u64().context("the host provides no random numbers")?;
        let own = format!("{name}-{number:016x}");
        // Checked now: a host that finds out at a takeover has lost the guest.
        let tried = folder.join(&own);
        fs::write(&tried, "")
            .and_then(|()| fs::remove_file(&tried))
            .with_context(|| format!("cannot write to the arbiter folder {}", folder.display()))?;
        Ok(Self {
            folder,
            own,
            is_ignored: false,
        })
    }

    /// An arbiter that lets every host continue, to show the consequences.
    pub(crate) fn ignored(self) -> Self {
        let is_ignored = true;
        Self { is_ignored, ..self }
    }

    /// Leaves a mark that lets the other host of pair `epoch` check that it uses the same
    /// directory.
    pub(crate) fn mark(&self, epoch: u64) -> io::Result<()> {
        fs::write(self.folder.join(format!("mark-{epoch}")), &self.own)
    }

    /// Returns whether the other host has marked this directory, and not another directory of the
    /// same name.
    pub(crate) fn is_shared(&self, epoch: u64) -> bool {
        fs::remove_file(self.folder.join(format!("mark-{epoch}"))).is_ok()
    }

    /// Test and set for pair `epoch`: returns whether this host continues. Repeated calls return
    /// the same answer.
    ///
    /// The complete file gets its name through a hard link, which is atomic on network file systems
    /// too.
    pub(crate) fn test_and_set(&self, epoch: u64) -> io::Result<bool> {
        if self.is_ignored {
            return Ok(true);
        }
        let taken = self.folder.join(format!("pair-{epoch}"));
        let own = self.folder.join(format!("pair-{epoch}-{}", self.own));
        fs::write(&own, &self.own)?;
        let linked = fs::hard_link(&own, &taken);
        fs::remove_file(&own)?;
        match linked {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Ok(fs::read_to_string(&taken)? == self.own)
            }
            Err(error) => Err(error),
        }
    }

    /// The directory, for messages.
    pub(crate) fn folder(&self) -> std::path::Display<'_> {
        self.folder.display()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts with the same user-given name.
    fn hosts(folder: &std::path::Path) -> [Arbiter; 2] {
        [0, 1].map(|_| Arbiter::new(folder.into(), "a").unwrap())
    }

    #[test]
    fn single_winner_is_stable() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b] = hosts(folder.path());
        assert!(a.test_and_set(1).unwrap());
        assert!(!b.test_and_set(1).unwrap());
        assert!(a.test_and_set(1).unwrap());
        assert!(b.test_and_set(2).unwrap());
        assert!(!a.test_and_set(2).unwrap());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    /// Each host has its own directory of that name, and would win alone.
    #[test]
    fn unshared_directory_is_detected() {
        let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [a, b] = hosts(folder.path());
        a.mark(7).unwrap();
        assert!(b.is_shared(7));
        let [elsewhere, _] = hosts(other.path());
        a.mark(8).unwrap();
        assert!(!elsewhere.is_shared(8));
    }

    #[test]
    fn unreachable_arbiter_gives_no_decision() {
        let folder = tempfile::tempdir().unwrap();
        let gone = folder.path().join("gone");
        assert!(Arbiter::new(gone.clone(), "a").is_err());
        fs::create_dir(&gone).unwrap();
        let [a, _] = hosts(&gone);
        fs::remove_dir(&gone).unwrap();
        assert!(a.test_and_set(1).is_err());
    }
}
