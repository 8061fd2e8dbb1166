//! Checks that the tasks of a source read each part of an input once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The part of an input that one task reads, as its [source](crate::Source::input_share) declares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputShare {
    input: String,
    index: u32,
    count: u32,
    /// Whether the name means a different input on each host.
    is_local: bool,
    /// A hash of a local file's path and metadata, which is equal on all hosts that mount it.
    file: Option<u64>,
}

impl InputShare {
    /// Describes the partitions of `input` whose numbers are `index` modulo `count`. All tasks must
    /// use the same name for the same input. The whole input has the index 0 and the count 1.
    #[must_use]
    pub fn new(input: impl Into<String>, index: u32, count: u32) -> Self {
        Self {
            input: input.into(),
            index,
            count: count.max(1),
            is_local: false,
            file: None,
        }
    }

    #[cfg(feature = "files")]
    pub(crate) fn whole_file(path: &std::path::Path) -> Self {
        use std::os::unix::fs::MetadataExt;

        let resolved = path.canonicalize().unwrap_or_else(|_| path.into());
        let input = resolved.display().to_string();
        // Hosts that were cloned from one image have equal empty logs.
        let file = path.metadata().ok().filter(|file| file.len() > 0);
        let file = file.map(|it| (&input, it.ino(), it.len(), it.mtime(), it.mtime_nsec()));
        Self {
            is_local: true,
            file: file.as_ref().map(chandy_lamport::state::stable_hash),
            ..Self::new(input, 0, 1)
        }
    }

    /// Distinguishes a file of another host from the one that has its path on this host, unless it
    /// is the file of a `known` share.
    #[cfg(feature = "processes")]
    pub(crate) fn move_to_host(&mut self, host: std::net::IpAddr, known: &Claims) {
        let mut known = known.values().flatten();
        if let Some(same) = known.find(|other| other.file.is_some() && other.file == self.file) {
            self.input.clone_from(&same.input);
        } else if self.is_local {
            self.input = format!("{} on {host}", self.input);
        }
    }
}

/// The share of each source task that has started, by its operator and subtask.
pub(crate) type Claims = BTreeMap<(u32, u32), Option<InputShare>>;

/// The shares that the source tasks of a job have declared.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    pub(crate) source_tasks: usize,
    pub(crate) claims: Claims,
}

impl Shares {
    /// Fails if two tasks of one source read the same partition. Once all tasks have declared their
    /// shares, also fails if no source reads some partition.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut inputs = BTreeMap::<_, Vec<_>>::new();
        for (task, share) in &self.claims {
            if let Some(share) = share {
                inputs.entry(&share.input).or_default().push((*task, share));
            }
        }
        for (input, shares) in inputs {
            // The assignment repeats after the product of the counts.
            let counts: BTreeSet<_> = shares.iter().map(|(_, share)| share.count).collect();
            let period = counts.into_iter().fold(1, u32::saturating_mul);
            for partition in 0..period.min(PARTITIONS_MAX) {
                let readers = shares.iter();
                let readers = readers.filter(|(_, share)| partition % share.count == share.index);
                let tasks: Vec<_> = readers.map(|(task, _)| *task).collect();
                if let Some(pair) = tasks.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                    return Err(format!(
                        "tasks {} and {} of a source would read the same records of {input}. Use \
                         one task, or give each task its own input or share",
                        pair[0].1, pair[1].1
                    ));
                }
                if tasks.is_empty() && self.claims.len() == self.source_tasks {
                    return Err(format!(
                        "no task would read partition {partition} of {input}. Divide it into as \
                         many shares as the source has tasks. To leave it out on purpose, wrap \
                         the source in one that declares no input_share"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The number of partitions that are checked.
const PARTITIONS_MAX: u32 = 1 << 16;
