//! The starts of a server, from the file `lives` in its folder. They tell the folder from its
//! copies.
//!
//! A copy has the number of its folder, but not the starts after the copy was made. A server whose
//! folder was restored from a backup, or cloned, therefore lacks the start that the log has
//! recorded last.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use raft_log::{Index, Term};
use serde::{Deserialize, Serialize};

use crate::data_dir::write_durably;
use crate::tls::random;

/// Number of one start of a server.
pub type IncarnationId = u64;

const FILE: &str = "lives";
/// Maximum number of remembered starts after the one that the log has recorded. After more, a copy
/// cannot be detected.
const INCARNATIONS_MAX: usize = 64;

/// Whether a folder contains all votes and entries that its server has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Standing")]
pub enum DataDirState {
    /// It does, as far as the server knows.
    Whole,
    /// It is an old copy. The server takes no part until the others admit it.
    Old,
    /// The server runs elsewhere with the same folder. This one takes part only if it is added as a
    /// new member.
    Copy,
}

/// The state of a server's folder, in its greeting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Past")]
pub struct IncarnationHistory {
    /// Its starts from the one that its log had recorded last to the present one.
    pub lives: Vec<IncarnationId>,
    /// The entry of that record.
    pub since: Index,
    /// Whether the folder is complete.
    pub standing: DataDirState,
    /// Whether the server only asks for the reply.
    pub asks: bool,
}

/// The last start of a server that the log has recorded, and the entry of that record.
pub type RecordedIncarnation = Option<(IncarnationId, Index)>;

/// The knowledge of the replying server about the greeting server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "View")]
pub struct PeerView {
    /// The last recorded start.
    pub recorded: RecordedIncarnation,
    /// The address of another server that runs with this folder.
    pub elsewhere: Option<String>,
    /// The term of the replying server.
    pub term: Term,
}

impl IncarnationHistory {
    /// The present start.
    pub fn current(&self) -> IncarnationId {
        self.lives.last().copied().unwrap_or_default()
    }

    /// The former name of [`current`](Self::current).
    #[deprecated = "renamed to `current`"]
    pub fn life(&self) -> IncarnationId {
        self.current()
    }

    /// Whether the folder lacks the start `recorded`, so that it is an old copy.
    pub fn lacks(&self, recorded: RecordedIncarnation) -> bool {
        recorded.is_some_and(|(incarnation, at)| {
            at > self.since
                && !self.lives.contains(&incarnation)
                && self.lives.len() < INCARNATIONS_MAX
        })
    }
}

/// The file and its contents.
#[derive(Debug)]
pub(crate) struct IncarnationFile {
    dir: PathBuf,
    pub(crate) history: IncarnationHistory,
}

impl IncarnationFile {
    /// Adds a start to the file; `recorded` is the last one in the log.
    ///
    /// If the file is missing, the folder counts as complete. An operator who knows that nothing is
    /// lost may delete it.
    pub(crate) fn start(dir: &Path, recorded: RecordedIncarnation) -> Result<Self> {
        let path = dir.join(FILE);
        let mut history = IncarnationHistory {
            lives: Vec::new(),
            since: if recorded.is_some() { Index::MAX } else { 0 },
            standing: DataDirState::Whole,
            asks: false,
        };
        if path.exists() {
            let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            history = parse(&text).with_context(|| {
                format!("{} says what this release does not know", path.display())
            })?;
        }
        if let Some((incarnation, at)) = recorded {
            match history.lives.iter().position(|known| *known == incarnation) {
                Some(index) => {
                    history.lives.drain(..index);
                    history.since = at;
                }
                // Let in again, and not there yet.
                None => history.since = history.since.max(at),
            }
        }
        history.lives.push(random()?);
        let excess = history.lives.len().saturating_sub(INCARNATIONS_MAX);
        history.lives.drain(..excess);
        let dir = dir.to_path_buf();
        let file = Self { dir, history };
        file.write()?;
        Ok(file)
    }

    /// Records that the folder is not complete.
    pub(crate) fn mark(&mut self, dir_state: DataDirState) -> Result<()> {
        self.history.standing = dir_state;
        self.write()
    }

    /// Forgets the earlier starts, as the other servers have admitted this one by the entry at
    /// `at`.
    pub(crate) fn readmit(&mut self, at: Index) -> Result<()> {
        self.history.lives = vec![self.history.current()];
        self.history.since = at;
        self.mark(DataDirState::Whole)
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
        IncarnationFile::start(dir, recorded).unwrap().history
    }

    #[test]
    fn stale_copy_lacks_recorded_incarnation() {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let first = start(dir.path(), None).current();
        fs::copy(dir.path().join(FILE), copy.path().join(FILE)).unwrap();
        let second = start(dir.path(), Some((first, 3)));
        let recorded = Some((second.current(), 9));
        assert!(!second.lacks(recorded));
        // Once more, though its log has not heard of the start before.
        let third = start(dir.path(), Some((first, 3)));
        assert_eq!(third.lives, [first, second.current(), third.current()]);
        assert!(!third.lacks(recorded));
        let old = start(copy.path(), Some((first, 3)));
        assert!(old.lacks(recorded));
        // Who is behind says what was so once.
        assert!(!start(dir.path(), recorded).lacks(Some((7, 2))));
        fs::remove_file(copy.path().join(FILE)).unwrap();
        assert!(!start(copy.path(), Some((first, 3))).lacks(recorded));
    }

    #[test]
    fn fenced_state_persists_until_readmission() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = IncarnationFile::start(dir.path(), None).unwrap();
        for dir_state in [DataDirState::Old, DataDirState::Copy] {
            file.mark(dir_state).unwrap();
            file = IncarnationFile::start(dir.path(), None).unwrap();
            assert_eq!(file.history.standing, dir_state);
        }
        file.readmit(7).unwrap();
        let incarnation = file.history.current();
        let next = start(dir.path(), None);
        assert_eq!(
            (next.standing, next.since, next.lives[0]),
            (DataDirState::Whole, 7, incarnation)
        );
        // Its log is on the way there, and has an earlier start still.
        assert_eq!(start(dir.path(), Some((5, 3))).since, 7);
        fs::write(dir.path().join(FILE), "another release\n").unwrap();
        assert!(IncarnationFile::start(dir.path(), None).is_err());
    }
}
