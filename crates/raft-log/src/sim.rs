//! A deterministic, single-threaded cluster simulator. One seed controls the network, clocks,
//! crashes, disks and clients.
//!
//! After every step, the simulator checks the invariants in figure 3 of the Raft paper, and checks
//! that every vote and acknowledgement is durable. At the end of a run the faults stop. The cluster
//! must then recover, and the clients' history must be linearizable. [`shrink`] minimizes a failing
//! scenario.
//!
//! ```
//! use raft_log::sim::{Scenario, run};
//!
//! let outcome = run(&Scenario::from_seed(7));
//! assert_eq!(outcome.violation, None);
//! ```

mod bytes;
mod clients;
mod cluster;
mod disk;
mod invariants;
mod machine;

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use crate::rng::Rng;

/// A kind of fault in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Messages are lost.
    Lose,
    /// Messages arrive twice.
    Repeat,
    /// Messages take up to 20 times as long, and overtake each other.
    Delay,
    /// The network is partitioned, in one or both directions.
    Part,
    /// Servers crash and restart. Unconfirmed writes may or may not reach the disk.
    Crash,
    /// Servers are paused for a while and then process the messages that arrived meanwhile.
    Pause,
    /// Clocks run up to 9 % too fast or too slow.
    Drift,
    /// Disks take up to several election timeouts for a write.
    SlowDisk,
    /// Bit rot: an acknowledged entry is corrupt when the server restarts.
    Rot,
    /// Members are replaced.
    Reconfigure,
    /// Leadership is handed over.
    Transfer,
    /// Logs are compacted aggressively, so that leaders have to send snapshots.
    Compact,
}

/// All kinds of faults.
pub(crate) const FAULTS: [Fault; 12] = [
    Fault::Lose,
    Fault::Repeat,
    Fault::Delay,
    Fault::Part,
    Fault::Crash,
    Fault::Pause,
    Fault::Drift,
    Fault::SlowDisk,
    Fault::Rot,
    Fault::Reconfigure,
    Fault::Transfer,
    Fault::Compact,
];

/// The parameters of a simulation run. They determine the run completely.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scenario {
    /// The seed of all random choices.
    pub seed: u64,
    /// Number of servers at the start, 1 to 7.
    pub servers: u64,
    /// Whether one of the servers is a witness.
    pub witness: bool,
    /// Whether reads use leases.
    pub lease: bool,
    /// The kinds of faults to inject.
    pub faults: Vec<Fault>,
    /// Whether disks are simulated byte by byte under a [`Wal`](crate::wal::Wal), with torn writes
    /// and corruption.
    pub bytes: bool,
    /// How many milliseconds each sync takes, with up to 25 % of jitter, or 0 for normal disks.
    /// Syncs stay slow after the faults have ended. The election timeout is 150 ms.
    pub sync: u64,
    /// How long faults are injected, in simulated milliseconds.
    pub duration: u64,
    /// The bug to inject into all servers.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::mutation::Mutation>,
}

impl Scenario {
    /// Derives a scenario from a seed. Each kind of fault is enabled with probability 1/2, so that
    /// it is also tested in the absence of other faults.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let servers = [3, 3, 3, 5, 2, 4, 1][usize::try_from(rng.below(7)).unwrap_or(0)];
        Self {
            seed,
            servers,
            witness: servers > 2 && rng.below(6) == 0,
            lease: rng.below(3) == 0,
            faults: FAULTS.into_iter().filter(|_| rng.below(2) == 0).collect(),
            bytes: false,
            sync: 0,
            duration: 4_000 + rng.below(8_000),
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }

    fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Number of calls into the Raft servers.
    pub steps: u64,
    /// Number of committed entries.
    pub committed: u64,
    /// Number of completed client operations.
    pub answered: u64,
    /// The first violation.
    pub violation: Option<Violation>,
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The simulated time of the violation, in milliseconds.
    pub at: u64,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} ms: {}", self.at, self.what)
    }
}

/// Runs a scenario to its end or to the first violation.
pub fn run(scenario: &Scenario) -> Outcome {
    cluster::Cluster::new(scenario).run(&mut |_| {})
}

/// Runs a scenario in which compacted entries stay on disk, and leaders read them for lagging
/// followers. Returns the outcome and the number of entries read.
#[cfg(test)]
pub(crate) fn run_with_archive(scenario: &Scenario) -> (Outcome, u64) {
    cluster::Cluster::with_history(scenario, true).run_counting_archive_reads()
}

/// Counts how often a run exercised follower reads and snapshot files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// Number of read indexes that followers received.
    pub(crate) follower_reads: u64,
    /// Number of snapshots that were restored from downloaded files.
    pub(crate) installations: u64,
    /// Number of downloads that resumed in the middle of a file after a crash.
    pub(crate) resumptions: u64,
}

/// Runs a scenario with [follower reads](crate::follower_reads) and [snapshot
/// files](crate::snapshot_files). Crashes tear unsynced writes to the snapshot files.
///
/// If [`Scenario::bytes`] is set, [`Fault::Rot`] is not injected. A corrupt log may fall back to an
/// earlier snapshot whose files have been removed, and handling that case is up to the driver.
#[cfg(test)]
pub(crate) fn run_extended(scenario: &Scenario) -> (Outcome, Coverage) {
    let mut scenario = scenario.clone();
    scenario
        .faults
        .retain(|fault| !scenario.bytes || *fault != Fault::Rot);
    cluster::Cluster::new(&scenario).run_extended()
}

/// Runs a scenario, and passes every event to `trace` in order.
pub fn run_traced(scenario: &Scenario, trace: &mut dyn FnMut(fmt::Arguments<'_>)) -> Outcome {
    cluster::Cluster::new(scenario).run(trace)
}

/// Minimizes a failing scenario. Removes servers and faults and shortens the run for as long as the
/// scenario still causes any violation. A passing scenario is returned unchanged.
pub fn shrink(scenario: &Scenario) -> Scenario {
    let mut best = scenario.clone();
    let Some(violation) = run(&best).violation else {
        return best;
    };
    best.duration = best.duration.min(violation.at + 1);
    if run(&best).violation.is_none() {
        best.duration = scenario.duration;
    }
    while let Some(smaller) = smaller_scenarios(&best)
        .into_iter()
        .find(|smaller| run(smaller).violation.is_some())
    {
        best = smaller;
    }
    best
}

fn smaller_scenarios(scenario: &Scenario) -> Vec<Scenario> {
    let mut all = Vec::new();
    for slot in 0..scenario.faults.len() {
        let mut candidate = scenario.clone();
        candidate.faults.remove(slot);
        all.push(candidate);
    }
    let mut candidate = scenario.clone();
    candidate.witness = false;
    all.push(candidate.clone());
    candidate.servers = scenario.servers.saturating_sub(1).max(1);
    all.push(candidate.clone());
    candidate = scenario.clone();
    candidate.bytes = false;
    all.push(candidate.clone());
    candidate = scenario.clone();
    candidate.lease = false;
    all.push(candidate.clone());
    candidate = scenario.clone();
    candidate.duration = scenario.duration / 2;
    all.push(candidate);
    all.retain(|candidate| candidate != scenario);
    all
}
