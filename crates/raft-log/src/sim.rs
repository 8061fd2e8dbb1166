//! A whole cluster in one thread, driven by one seed: network, clocks, crashes, disks, clients.
//!
//! After every step the invariants of the paper's figure 3 are checked, along with the durability
//! of every promise; at the end the faults stop, the cluster must recover, and the clients' results
//! must be linearizable. [`shrink`] reduces a failing scenario.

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
    /// The network splits, in both directions or in one.
    Part,
    /// Servers stop and restart; unconfirmed writes may be on their disks or not.
    Crash,
    /// Servers are paused for a while and then process the messages that arrived meanwhile.
    Pause,
    /// Clocks run up to 9 % too fast or too slow.
    Drift,
    /// Disks take up to several election timeouts for a write.
    SlowDisk,
    /// An entry that a stopped server had acknowledged is unreadable when it starts.
    Rot,
    /// Members are replaced.
    Reconfigure,
    /// Leadership is handed over.
    Transfer,
    /// Logs are compacted and few entries kept, so that snapshots are sent.
    Compact,
}

/// All kinds of faults.
pub const FAULTS: [Fault; 12] = [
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

/// A run, determined entirely by these values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scenario {
    /// The seed of all random choices.
    pub seed: u64,
    /// Number of servers at the start, 1 to 7.
    pub servers: u64,
    /// One of the servers is a witness.
    pub witness: bool,
    /// Reads use leases.
    pub lease: bool,
    /// The kinds of faults.
    pub faults: Vec<Fault>,
    /// Disks are simulated as bytes under a [`Wal`](crate::wal::Wal), in which crashes leave
    /// incomplete writes, and decay flips, loses and overwrites bytes.
    pub bytes: bool,
    /// How long faults occur, in milliseconds of the simulated time.
    pub duration: u64,
    /// The rule that all servers break.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::Mutation>,
}

impl Scenario {
    /// Derives a scenario from a seed: a random half of the faults, so that each also occurs
    /// without the others.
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
    /// Number of calls of servers' methods.
    pub steps: u64,
    /// Number of committed entries.
    pub committed: u64,
    /// Number of clients' operations with an answer.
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
    cluster::Cluster::new(scenario, None).run(&mut |_| {})
}

/// How a server returns under its old node ID after its disk was emptied, or restored to an earlier
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Return {
    /// The server rejoins immediately, as if it were new, or as if nothing had happened. It has
    /// forgotten which entries it acknowledged and for whom it voted, so this violates the
    /// protocol.
    AtOnce,
    /// The server rejoins with [`after_disk_loss`](crate::PersistentState::after_disk_loss), once
    /// an entry that names it was committed without its help.
    LetIn,
}

/// Runs a scenario in which crashes may empty a disk, one at a time. Disks do not decay meanwhile,
/// and the members do not change.
pub fn run_emptying(scenario: &Scenario, comes_back: Return) -> Outcome {
    let copies = false;
    run_with_disk_loss(scenario, DiskLoss { comes_back, copies })
}

/// Like [`run_emptying`], but crashes restore a disk to its contents at an earlier crash, like a
/// restored backup.
pub fn run_restoring(scenario: &Scenario, comes_back: Return) -> Outcome {
    let copies = true;
    run_with_disk_loss(scenario, DiskLoss { comes_back, copies })
}

/// Runs a scenario in which compactions leave entries on the disks, and leaders read them for
/// followers that are behind. Returns the outcome, and the number of entries read.
pub fn run_archiving(scenario: &Scenario) -> (Outcome, u64) {
    cluster::Cluster::with_history(scenario, None, true).run_reading()
}

/// How often a run of [`run_extended`] used each extension.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Coverage {
    /// Read indexes that followers received.
    pub follower_reads: u64,
    /// Snapshots that were restored from received files.
    pub installations: u64,
    /// Downloads that continued within a file after a crash.
    pub resumptions: u64,
}

/// Runs a scenario with [follower reads](crate::follower_reads) and
/// [snapshot files](crate::snapshot_files), whose unsynced writes are torn by crashes.
///
/// With [`Scenario::bytes`], [`Fault::Rot`] is left out: a log that falls back to an earlier
/// snapshot may name removed files, which is the driver's to handle.
pub fn run_extended(scenario: &Scenario) -> (Outcome, Coverage) {
    let mut scenario = scenario.clone();
    scenario
        .faults
        .retain(|fault| !scenario.bytes || *fault != Fault::Rot);
    cluster::Cluster::new(&scenario, None).run_extended()
}

/// Runs a scenario on disks that take `sync` milliseconds for each sync, even after the faults have
/// ended: the cluster must still recover. Servers miss a leader after 150 ms.
pub fn run_syncing(scenario: &Scenario, sync: u64) -> Outcome {
    cluster::Cluster::new(scenario, None).run_syncing(sync)
}

/// Additional effects of crashes on disks.
#[derive(Clone, Copy, Debug)]
struct DiskLoss {
    comes_back: Return,
    /// A disk returns to its earlier contents, instead of being emptied.
    copies: bool,
}

fn run_with_disk_loss(scenario: &Scenario, disk_loss: DiskLoss) -> Outcome {
    let mut scenario = scenario.clone();
    scenario.witness = false;
    let stays = |fault: &Fault| !matches!(fault, Fault::Rot | Fault::Reconfigure | Fault::Crash);
    scenario.faults.retain(stays);
    scenario.faults.push(Fault::Crash);
    cluster::Cluster::new(&scenario, Some(disk_loss)).run(&mut |_| {})
}

/// Runs a scenario, and passes every event to `trace` in order.
pub fn run_traced(scenario: &Scenario, trace: &mut dyn FnMut(fmt::Arguments<'_>)) -> Outcome {
    cluster::Cluster::new(scenario, None).run(trace)
}

/// Reduces a failing scenario in servers, faults and time as long as it fails in any way; one that
/// succeeds is returned unchanged.
pub fn shrink(scenario: &Scenario) -> Scenario {
    let mut best = scenario.clone();
    let Some(violation) = run(&best).violation else {
        return best;
    };
    best.duration = best.duration.min(violation.at + 1);
    if run(&best).violation.is_none() {
        best.duration = scenario.duration;
    }
    while let Some(smaller) = smaller(&best)
        .into_iter()
        .find(|smaller| run(smaller).violation.is_some())
    {
        best = smaller;
    }
    best
}

fn smaller(scenario: &Scenario) -> Vec<Scenario> {
    let mut all = Vec::new();
    for place in 0..scenario.faults.len() {
        let mut less = scenario.clone();
        less.faults.remove(place);
        all.push(less);
    }
    let mut less = scenario.clone();
    less.witness = false;
    all.push(less.clone());
    less.servers = scenario.servers.saturating_sub(1).max(1);
    all.push(less.clone());
    less = scenario.clone();
    less.bytes = false;
    all.push(less.clone());
    less = scenario.clone();
    less.lease = false;
    all.push(less.clone());
    less = scenario.clone();
    less.duration = scenario.duration / 2;
    all.push(less);
    all.retain(|less| less != scenario);
    all
}
