//! Prevents split brain. When two hosts lose contact, each tries to create the same file in a
//! shared directory. Only the host that succeeds keeps running the guest.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Once;

use anyhow::{Context, Result, bail};

use crate::event::Observer;

/// One host's handle to the directory that both hosts share.
#[derive(Debug)]
pub(crate) struct Arbiter {
    directory: PathBuf,
    /// Unique per host, even if two users chose the same host name.
    host_id: String,
    /// Fault injection: every test-and-set succeeds.
    is_disabled: bool,
    first_failure: Once,
}

impl Arbiter {
    pub(crate) fn new(directory: PathBuf, name: &str) -> Result<Self> {
        let number = getrandom::u64().context("the host provides no random numbers")?;
        let host_id = format!("{name}-{number:016x}");
        // This also checks write access: finding out during a failover would lose the guest.
        create(&directory.join(&host_id), &host_id).with_context(|| unwritable(&directory))?;
        Ok(Self {
            directory,
            host_id,
            is_disabled: false,
            first_failure: Once::new(),
        })
    }

    /// Disables arbitration, so that tests can provoke split brain.
    pub(crate) fn without_arbitration(mut self) -> Self {
        self.is_disabled = true;
        self
    }

    /// Writes a marker file for `epoch`, so that the other host can check that both hosts use the
    /// same directory.
    pub(crate) fn write_epoch_marker(&self, epoch: u64) -> io::Result<()> {
        create(&self.directory.join(format!("mark-{epoch}")), &self.host_id)
    }

    /// Returns whether the other host's marker file is here, and removes it. The marker is missing
    /// if the hosts have separate directories with the same name.
    pub(crate) fn is_shared(&self, epoch: u64) -> bool {
        fs::remove_file(self.directory.join(format!("mark-{epoch}"))).is_ok()
    }

    /// Returns whether this host continues the guest, or `None` if it must ask again.
    pub(crate) fn ask(&self, epoch: u64, observer: &dyn Observer) -> Option<bool> {
        let report = |error| {
            let directory = self.directory();
            let message = format!("the guest waits for {directory} to be restored: {error}");
            self.first_failure.call_once(|| observer.problem(&message));
        };
        self.test_and_set(epoch).map_err(report).ok()
    }

    /// Tries to claim the guest for the pair `epoch`. Returns `true` if this host wins. Repeated
    /// calls return the same answer.
    ///
    /// The claim is a hard link to the file that [`new`](Self::new) wrote. That is atomic even on
    /// network file systems, and fails in the empty directory that a lost mount leaves behind.
    fn test_and_set(&self, epoch: u64) -> io::Result<bool> {
        if self.is_disabled {
            return Ok(true);
        }
        let winner_file = self.directory.join(format!("pair-{epoch}"));
        match fs::hard_link(self.directory.join(&self.host_id), &winner_file) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                // Check whether this host created the existing file itself, in an earlier attempt.
                Ok(fs::read_to_string(&winner_file)? == self.host_id)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the directory's path for use in messages.
    pub(crate) fn directory(&self) -> std::path::Display<'_> {
        self.directory.display()
    }
}

impl Drop for Arbiter {
    fn drop(&mut self) {
        _ = fs::remove_file(self.directory.join(&self.host_id));
    }
}

/// Records that the host `name` boots a guest, and fails if it has done so before. Its backup may
/// have continued that guest, so a primary that restarts must not boot another.
pub(crate) fn record_first_start(directory: &Path, name: &str) -> Result<()> {
    let record = directory.join(format!("booted-{name}"));
    match create(&record, "").and_then(|()| durable_files::sync_dir(directory)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(
            "the host {name} has booted a guest before, which its backup may still run: join that \
             host, or delete {} to boot a new guest",
            record.display()
        ),
        created => created.with_context(|| unwritable(directory)),
    }
}

fn create(path: &Path, text: &str) -> io::Result<()> {
    let mut options = durable_files::private_options();
    let mut file = options.write(true).create_new(true).open(path)?;
    file.write_all(text.as_bytes())
}

fn unwritable(directory: &Path) -> String {
    format!("cannot write to the arbiter folder {}", directory.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts with the same user-given name.
    fn hosts(directory: &Path) -> [Arbiter; 2] {
        [0, 1].map(|_| Arbiter::new(directory.into(), "a").unwrap())
    }

    #[test]
    fn arbiter_picks_one_winner_per_epoch_and_never_changes_it() {
        let directory = tempfile::tempdir().unwrap();
        let [a, b] = hosts(directory.path());
        assert!(a.test_and_set(1).unwrap());
        assert!(!b.test_and_set(1).unwrap());
        assert!(a.test_and_set(1).unwrap());
        assert!(b.test_and_set(2).unwrap());
        assert!(!a.test_and_set(2).unwrap());
        drop((a, b));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    /// If each host had a separate directory, both hosts would win the arbitration.
    #[test]
    fn unshared_directory_is_detected() {
        let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [a, b] = hosts(directory.path());
        a.write_epoch_marker(7).unwrap();
        assert!(b.is_shared(7));
        let [elsewhere, _] = hosts(other.path());
        a.write_epoch_marker(8).unwrap();
        assert!(!elsewhere.is_shared(8));
    }

    #[test]
    fn unreachable_arbiter_gives_no_decision() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("gone");
        assert!(Arbiter::new(missing.clone(), "a").is_err());
        fs::create_dir(&missing).unwrap();
        let [a, _] = hosts(&missing);
        fs::remove_dir_all(&missing).unwrap();
        assert!(a.test_and_set(1).is_err());
        fs::create_dir(&missing).unwrap();
        assert!(a.test_and_set(1).is_err());
    }
}
