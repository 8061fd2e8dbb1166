//! The settings of a node.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{NodeError, NodeId};

/// Maximum length of an address: a DNS name and a port.
pub(crate) const ADDRESS_MAX: usize = 260;

/// The settings of a node. All nodes of a cluster should have the same timeouts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The node's ID. It is permanently tied to one data directory, so a node with a new disk needs
    /// a new ID.
    pub id: NodeId,
    /// The cluster's name. Nodes and clients that name another one are refused, so give each
    /// service a name of its own.
    pub cluster: String,
    /// The address at which the others reach this node. It may change at each start.
    pub address: String,
    /// Peer addresses to try in addition to the stored addresses. They are needed if all nodes have
    /// changed their addresses at once. An empty node also asks these peers whether they know it,
    /// before it founds a cluster.
    pub peers: BTreeMap<NodeId, String>,
    /// The time without messages after which a peer counts as down, and the groups that it leads
    /// elect new leaders. Default: 1 s. Five heartbeats are sent in this time.
    pub election_timeout: Duration,
    /// The time without progress after which a request fails, and a replica counts as
    /// [stuck](crate::Health::Stuck). It should exceed the slowest command or query. Default: 10 s.
    pub request_timeout: Duration,
    /// The interval at which the replicas of a modified group compare their state digests. Default:
    /// 10 s. It grows if digests would take more than a twentieth of the time.
    pub digest_interval: Duration,
    /// A group takes a snapshot once its log is larger than both this size and its state in memory.
    /// Default: 16 MiB.
    pub snapshot_bytes: u64,
    /// The limit for the memory that the logs of all groups take together. Above it, the longest
    /// logs are compacted early. At twice the limit, writes to these logs are blocked. A state in
    /// memory may also have a log of its own size, which does not count. Default: 256 MiB.
    pub log_bytes: u64,
    /// The limit for the replies that all groups keep for clients which have not confirmed them.
    /// Above it, a leader releases the oldest, and a late retry of their commands ends with an
    /// error. Default: 16 MiB.
    pub reply_bytes: u64,
    /// The size of one segment file of the write-ahead log. Default: 4 MiB.
    pub segment_bytes: u64,
    /// The free space on the volume of the log or of an engine, below which only commands that
    /// delete data are accepted. Default: 128 MiB.
    pub reserve_bytes: u64,
    /// How long a command may be delayed so that it shares a sync with others. This applies only
    /// with eight or more concurrent commands. Default: 5 ms.
    pub commit_delay: Duration,
    /// Whether a leader answers `query_leased` without asking a quorum, while it has a lease. All
    /// voters must set this. Each then withholds its vote for an election timeout after its
    /// leader's last message, and after its own start. Default: `false`.
    pub lease_reads: bool,
    /// The number of threads that run commands and queries. It also limits the concurrent queries
    /// of one group. Default: 8.
    pub workers: usize,
    /// The number of further threads that the node may start while slow commands or queries occupy
    /// all workers, so that other groups continue. Default: 256.
    pub extra_workers: usize,
    /// The number of snapshots that are written at once. Transfers, digests and backups each have
    /// as many threads. Default: 4.
    pub background_workers: usize,
    /// How much of a group's compacted log its leader may keep on disk for members that lag, or
    /// that are fetching a snapshot. Default: 1 GiB.
    pub archive_bytes: u64,
}

impl Config {
    /// The default settings for the node `id` at `address`, such as `db1.example.org:7000`.
    pub fn new(cluster: impl Into<String>, id: NodeId, address: impl Into<String>) -> Self {
        Self {
            id,
            cluster: cluster.into(),
            address: address.into(),
            peers: BTreeMap::new(),
            election_timeout: Duration::from_secs(1),
            request_timeout: Duration::from_secs(10),
            digest_interval: Duration::from_secs(10),
            snapshot_bytes: 16 << 20,
            log_bytes: 256 << 20,
            reply_bytes: 16 << 20,
            segment_bytes: 4 << 20,
            reserve_bytes: 128 << 20,
            commit_delay: Duration::from_millis(5),
            lease_reads: false,
            workers: 8,
            extra_workers: 256,
            background_workers: 4,
            archive_bytes: 1 << 30,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), NodeError> {
        let is_address = |address: &String| (1..=ADDRESS_MAX).contains(&address.len());
        let rules = [
            (
                self.commit_delay <= Duration::from_secs(1),
                "`commit_delay` must be at most 1 s",
            ),
            (
                self.peers.values().chain([&self.address]).all(is_address),
                "an address must have 1 to 260 bytes",
            ),
            (
                self.election_timeout.as_millis() >= 20,
                "`election_timeout` must be at least 20 ms",
            ),
            (
                (4096..=1 << 30).contains(&self.segment_bytes),
                "`segment_bytes` must be between 4 KiB and 1 GiB",
            ),
            (
                self.reserve_bytes / 16 >= self.segment_bytes,
                "`reserve_bytes` must be at least 16 times `segment_bytes`",
            ),
            (
                self.workers > 0 && self.background_workers > 0 && self.log_bytes > 0,
                "`workers`, `background_workers` and `log_bytes` must be positive",
            ),
        ];
        let broken = rules.into_iter().find(|(holds, _)| !holds);
        broken.map_or(Ok(()), |(_, rule)| Err(NodeError::Config(rule.to_owned())))
    }
}

/// Converts a duration to microseconds, Raft's unit of time. The result is capped at a thousand
/// years, so that sums and multiples do not overflow.
pub(crate) fn capped_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros())
        .unwrap_or(u64::MAX)
        .min(1 << 55)
}
