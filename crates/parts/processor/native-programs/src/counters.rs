//! Errors and statistics of native execution.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use crate::stubs::StubError;

/// Why user code cannot run natively.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The VM has more than one vCPU.
    #[error("native execution requires a VM with one vCPU")]
    Processors,
    /// Guest memory is not in files that a stub process can map.
    #[error("the guest's memory is not in files that a stub process could map")]
    Memory,
    /// The host cannot run a stub process.
    #[error(transparent)]
    Stub(#[from] StubError),
}

/// Statistics on native execution and on fallbacks to the translator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Host time in native user code, including stub entry and exit.
    pub time: Duration,
    /// Programs that were switched to native execution.
    pub programs: u64,
    /// System calls and exceptions that entered the guest kernel.
    pub exits: u64,
    /// Pages that were mapped when they were first used.
    pub faults: u64,
    /// Fallbacks to the translator, temporary or permanent, by reason.
    pub returns: BTreeMap<String, u64>,
}

impl AddAssign<&Self> for Counters {
    /// Adds the counters of another vCPU.
    fn add_assign(&mut self, other: &Self) {
        self.time += other.time;
        self.programs += other.programs;
        self.exits += other.exits;
        self.faults += other.faults;
        for (reason, count) in &other.returns {
            *self.returns.entry(reason.clone()).or_default() += count;
        }
    }
}
