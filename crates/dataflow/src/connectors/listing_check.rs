//! Checks that all hosts of a job list the same splits.
//!
//! A task reads only those splits of its own listing whose keys it owns, so a split that its host
//! lacks would never be read. Listings also change over time. The coordinator therefore lists
//! before and after another host does, and a difference counts only if its own two listings agree.

#![cfg_attr(
    not(any(feature = "processes", feature = "micro-batch")),
    expect(
        dead_code,
        reason = "only the runtimes for several hosts compare listings"
    )
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use chandy_lamport::state::stable_hash;

use crate::TaskError;

/// The time between two checks of a running job.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A hash of the names of each source's splits, by the source's operator.
pub(crate) type Digests = BTreeMap<u32, u64>;

/// A source that can list its splits without a task.
#[derive(Clone)]
pub(crate) struct ListingCheck {
    pub(crate) operator: u32,
    pub(crate) name: String,
    #[cfg_attr(
        not(feature = "processes"),
        allow(dead_code, reason = "only processes have shares")
    )]
    pub(crate) tasks: u32,
    pub(crate) may_delete_splits: bool,
    pub(crate) list: Arc<dyn Fn() -> Result<Vec<String>, TaskError> + Send + Sync>,
}

impl ListingCheck {
    fn digest(&self) -> Result<u64, TaskError> {
        Ok(stable_hash(&(self.list)()?))
    }
}

impl fmt::Debug for ListingCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "source {}", self.name)
    }
}

/// The sources of a job whose listings are compared.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListingChecks(pub(crate) Vec<ListingCheck>);

impl ListingChecks {
    /// Returns the name of a source that may delete the input that a completed snapshot holds.
    pub(crate) fn deleting_source(&self) -> Option<String> {
        let check = self.0.iter().find(|it| it.may_delete_splits)?;
        Some(check.name.clone())
    }

    /// In the coordinator, lists the sources that have a task with the index `subtask`.
    #[cfg(feature = "processes")]
    pub(crate) fn digests(&self, subtask: usize) -> Result<Digests, TaskError> {
        let checks = self.0.iter().filter(|it| subtask < it.tasks as usize);
        checks.map(|it| Ok((it.operator, it.digest()?))).collect()
    }

    /// In the coordinator, lists one source, if its listings are compared.
    #[cfg(feature = "micro-batch")]
    pub(crate) fn digest_of(&self, operator: u32) -> Result<Digests, TaskError> {
        let checks = self.0.iter().filter(|it| it.operator == operator);
        checks.map(|it| Ok((it.operator, it.digest()?))).collect()
    }

    /// On another host, returns those of the coordinator's digests that differ from its own.
    pub(crate) fn mismatches(&self, mut digests: Digests) -> Result<Digests, TaskError> {
        for check in &self.0 {
            if let Some(&digest) = digests.get(&check.operator)
                && digest == check.digest()?
            {
                digests.remove(&check.operator);
            }
        }
        Ok(digests)
    }

    /// In the coordinator, fails unless a change of the input explains each mismatch of `host`.
    pub(crate) fn check(&self, mismatches: &Digests, host: &str) -> Result<(), TaskError> {
        for check in &self.0 {
            if let Some(&digest) = mismatches.get(&check.operator)
                && digest == check.digest()?
            {
                let text = format!(
                    "{host} lists other splits than this process, so some would not be read. Give \
                     all hosts the same input, such as a directory that all of them mount"
                );
                let what = format!("checking source \"{}\"", check.name);
                return Err(TaskError::io(what)(io::Error::other(text)));
            }
        }
        Ok(())
    }
}
