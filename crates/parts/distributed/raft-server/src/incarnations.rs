//! Detects data directories that were cloned or restored from a backup.
//!
//! Raft requires that a server never forgets a vote or an acknowledged entry (Raft paper, figure 2,
//! persistent state). A stale copy of a data directory breaks that rule, yet has the same directory
//! ID as the original.
//!
//! So at each start the server draws a random incarnation ID and appends it to the file `lives`,
//! and the leader registers it in the replicated log. A copy made before that start lacks the
//! registered ID. Its server is then fenced: it stays out of Raft until the cluster readmits it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use raft_log::{Index, Term};
use serde::{Deserialize, Serialize};

use crate::data_dir::write_durably;

/// The random ID of an incarnation: one run of a server, from start to exit.
pub(crate) type IncarnationId = u64;

const FILE: &str = "lives";
/// Maximum number of incarnations in the history. A history of this length is never considered
/// stale, because the registered incarnation may have been dropped from it.
const INCARNATIONS_MAX: usize = 64;

/// Whether a data directory contains all votes and entries that its server has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataDirState {
    /// The directory is up to date, as far as the server knows.
    Whole,
    /// The directory is a stale copy. The server is fenced until the cluster readmits it.
    Old,
    /// The directory is a clone of a running server's. This server is fenced until it is added as a
    /// new member.
    Copy,
}

/// A data directory's recent incarnations, as sent in the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationHistory {
    /// Incarnation IDs, from the last one registered in the local log to the current one.
    pub lives: Vec<IncarnationId>,
    /// The log index at which the first incarnation in `lives` was registered. Registrations up to
    /// this index are ignored when checking whether the directory is stale.
    pub since: Index,
    /// Whether the directory is known to be stale or cloned.
    pub standing: DataDirState,
    /// Whether this handshake is only a probe, which no Raft messages follow.
    pub asks: bool,
}

/// A server's latest registered incarnation, and the index of the entry that registered it.
pub(crate) type RecordedIncarnation = Option<(IncarnationId, Index)>;

/// The part of a handshake reply that lets the initiator detect that it is stale or cloned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerView {
    /// The initiator's latest registered incarnation.
    pub recorded: RecordedIncarnation,
    /// The address of another live incarnation of the initiator.
    pub elsewhere: Option<String>,
    /// The responder's current term.
    pub term: Term,
}

impl IncarnationHistory {
    /// The current incarnation.
    pub(crate) fn current(&self) -> IncarnationId {
        self.lives.last().copied().unwrap_or_default()
    }

    /// Whether the history lacks the incarnation `recorded`, which proves the directory stale.
    pub(crate) fn lacks(&self, recorded: RecordedIncarnation) -> bool {
        recorded.is_some_and(|(incarnation, at)| {
            at > self.since
                && !self.lives.contains(&incarnation)
                && self.lives.len() < INCARNATIONS_MAX
        })
    }
}

/// The persistent incarnation history of this server.
#[derive(Debug)]
pub(crate) struct IncarnationFile {
    dir: PathBuf,
    pub(crate) history: IncarnationHistory,
}

impl IncarnationFile {
    /// Loads the incarnation history and appends a new incarnation. `recorded` is the latest
    /// incarnation that is registered in the local log.
    ///
    /// If the history file is missing, the directory counts as up to date. An operator can
    /// therefore unfence the server by deleting the file.
    pub(crate) fn start_incarnation(dir: &Path, recorded: RecordedIncarnation) -> Result<Self> {
        let path = dir.join(FILE);
        let mut history = IncarnationHistory {
            lives: Vec::new(),
            since: if recorded.is_some() { Index::MAX } else { 0 },
            standing: DataDirState::Whole,
            asks: false,
        };
        if path.exists() {
            let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
            history = parse(&String::from_utf8_lossy(&bytes)).with_context(|| {
                format!(
                    "{} has an unrecognized format: remove it, unless the directory is a copy",
                    path.display()
                )
            })?;
        }
        if let Some((incarnation, at)) = recorded {
            match history.lives.iter().position(|known| *known == incarnation) {
                Some(index) => {
                    history.lives.drain(..index);
                    history.since = at;
                }
                // Never decrease `since`, because the log may still be catching up after a
                // readmission.
                None => history.since = history.since.max(at),
            }
        }
        history.lives.push(getrandom::u64()?);
        let excess = history.lives.len().saturating_sub(INCARNATIONS_MAX);
        history.lives.drain(..excess);
        let dir = dir.to_path_buf();
        let file = Self { dir, history };
        file.write()?;
        Ok(file)
    }

    /// Persists whether the directory is up to date, stale or cloned.
    pub(crate) fn persist_dir_state(&mut self, dir_state: DataDirState) -> Result<()> {
        self.history.standing = dir_state;
        self.write()
    }

    /// Lifts the fence and drops earlier incarnations. `at` is the index of the readmitting entry.
    pub(crate) fn readmit(&mut self, at: Index) -> Result<()> {
        self.history.lives = vec![self.history.current()];
        self.history.since = at;
        self.persist_dir_state(DataDirState::Whole)
    }

    fn write(&self) -> Result<()> {
        let (_, dir_state) = STATE_NAMES
            .into_iter()
            .find(|(dir_state, _)| *dir_state == self.history.standing)
            .unwrap_or(STATE_NAMES[0]);
        let mut text = format!("{dir_state} since {}\n", self.history.since);
        for incarnation in &self.history.lives {
            text += &format!("{incarnation:016x}\n");
        }
        write_durably(&self.dir, FILE, text.as_bytes())
    }
}

const STATE_NAMES: [(DataDirState, &str); 3] = [
    (DataDirState::Whole, "whole"),
    (DataDirState::Old, "old"),
    (DataDirState::Copy, "copy"),
];

fn parse(text: &str) -> Option<IncarnationHistory> {
    let mut lines = text.lines();
    let (word, since) = lines.next()?.split_once(" since ")?;
    let (dir_state, _) = STATE_NAMES.into_iter().find(|(_, known)| *known == word)?;
    let ids = lines.map(|line| u64::from_str_radix(line, 16).ok());
    Some(IncarnationHistory {
        lives: ids.collect::<Option<_>>()?,
        since: since.parse().ok()?,
        standing: dir_state,
        asks: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(dir: &Path, recorded: RecordedIncarnation) -> IncarnationHistory {
        IncarnationFile::start_incarnation(dir, recorded)
            .unwrap()
            .history
    }

    #[test]
    fn stale_data_directory_copy_lacks_the_recorded_incarnation() {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let first = start(dir.path(), None).current();
        fs::copy(dir.path().join(FILE), copy.path().join(FILE)).unwrap();
        let second = start(dir.path(), Some((first, 3)));
        let recorded = Some((second.current(), 9));
        assert!(!second.lacks(recorded));
        // Restart before the local log has the second incarnation's registration.
        let third = start(dir.path(), Some((first, 3)));
        assert_eq!(third.lives, [first, second.current(), third.current()]);
        assert!(!third.lacks(recorded));
        let old = start(copy.path(), Some((first, 3)));
        assert!(old.lacks(recorded));
        // A lagging peer's outdated registration does not make the directory stale.
        assert!(!start(dir.path(), recorded).lacks(Some((7, 2))));
        fs::remove_file(copy.path().join(FILE)).unwrap();
        assert!(!start(copy.path(), Some((first, 3))).lacks(recorded));
    }

    #[test]
    fn fenced_state_persists_until_readmission() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = IncarnationFile::start_incarnation(dir.path(), None).unwrap();
        for dir_state in [DataDirState::Old, DataDirState::Copy] {
            file.persist_dir_state(dir_state).unwrap();
            file = IncarnationFile::start_incarnation(dir.path(), None).unwrap();
            assert_eq!(file.history.standing, dir_state);
        }
        file.readmit(7).unwrap();
        let incarnation = file.history.current();
        let next = start(dir.path(), None);
        assert_eq!(
            (next.standing, next.since, next.lives[0]),
            (DataDirState::Whole, 7, incarnation)
        );
        // A registration from before the readmission, as in a log that is still catching up, does
        // not decrease `since`.
        assert_eq!(start(dir.path(), Some((5, 3))).since, 7);
        fs::write(dir.path().join(FILE), "another release\n").unwrap();
        assert!(IncarnationFile::start_incarnation(dir.path(), None).is_err());
    }
}
