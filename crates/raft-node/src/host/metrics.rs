//! The node's metrics, which go to the recorder of the `metrics` crate. `doc/metrics.md` lists
//! them.

use std::collections::BTreeMap;

use metrics::{
    Counter, Gauge, Histogram, counter, describe_counter, describe_gauge, describe_histogram,
    gauge, histogram,
};
use raft_log::Time;

use super::Response;
use super::request::Operation;
use crate::{Error, GroupId, Health, NodeId};

pub(super) fn seconds(micros: Time) -> f64 {
    micros as f64 / 1e6
}

/// Declares a struct of metrics that have the same labels, each named after its field.
macro_rules! metrics {
    ($name:ident { $($field:ident: $type:ident = $new:ident $describe:ident $help:literal,)* }) => {
        pub(super) struct $name {
            $(pub(super) $field: $type,)*
        }

        impl $name {
            fn with_labels(labels: &[(&'static str, String)]) -> Self {
                $($describe!(concat!("raft_node_", stringify!($field)), $help);)*
                Self { $($field: $new!(concat!("raft_node_", stringify!($field)), labels),)* }
            }
        }
    };
}

metrics!(NodeMetrics {
    log_sync_seconds: Histogram = histogram describe_histogram "Time to write and sync the log",
    apply_seconds: Histogram = histogram describe_histogram "Time to apply a batch",
    snapshot_seconds: Histogram = histogram describe_histogram "Time to write and test a snapshot",
    elections_total: Counter = counter describe_counter "Elections that this node has started",
    leader_changes_total: Counter = counter describe_counter "New leaders that this node has seen",
    snapshots_total: Counter = counter describe_counter "Snapshots that have replaced a log",
    snapshot_failures_total: Counter = counter describe_counter "Snapshots that have failed",
    snapshots_received_total: Counter = counter describe_counter "Snapshots fetched from leaders",
    transfer_sent_bytes_total: Counter = counter describe_counter "Bytes of snapshots sent",
    transfer_received_bytes_total: Counter = counter describe_counter "Bytes of snapshots received",
    archive_sent_entries_total: Counter = counter describe_counter "Entries sent from the disk",
    requests_total: Counter = counter describe_counter "Requests that have ended",
    failed_requests_total: Counter = counter describe_counter "Requests that have had an error",
    refused_writes_total: Counter = counter describe_counter "Commands that were not accepted",
    running: Gauge = gauge describe_gauge "1 until the node stops",
    log_bytes: Gauge = gauge describe_gauge "Size of the entries that no snapshot covers",
    disk_free_bytes: Gauge = gauge describe_gauge "Free space of the log's disk",
});

metrics!(ReplicaMetrics {
    is_leader: Gauge = gauge describe_gauge "1 if this replica leads its group",
    has_leader: Gauge = gauge describe_gauge "1 if this replica knows a leader",
    term: Gauge = gauge describe_gauge "The replica's term",
    voters: Gauge = gauge describe_gauge "Members that vote",
    unreachable_voters: Gauge = gauge describe_gauge "Voters that this node cannot reach",
    refuses_writes: Gauge = gauge describe_gauge "1 if this leader lacks the space for commands",
    commit_lag: Gauge = gauge describe_gauge "Entries that are stored but not committed",
    apply_lag: Gauge = gauge describe_gauge "Entries that are committed but not applied",
});

impl NodeMetrics {
    pub(super) fn new(node: NodeId) -> Self {
        describe_gauge!("raft_node_health", "1 for the replica's current health");
        describe_gauge!(
            "raft_node_follower_lag",
            "The leader's entries that a follower lacks"
        );
        describe_gauge!(
            "raft_node_peer_unreachable",
            "1 if this node cannot reach a member of its groups"
        );
        let metrics = Self::with_labels(&[("node", node.to_string())]);
        metrics.running.set(1);
        metrics
    }

    pub(super) fn count_request(&self, operation: &Operation, result: &Result<Response, Error>) {
        self.requests_total.increment(1);
        if let Err(error) = result {
            self.failed_requests_total.increment(1);
            if matches!(operation, Operation::Propose(_)) && error.is_definite() {
                self.refused_writes_total.increment(1);
            }
        }
    }
}

/// A gauge for each of some other nodes.
pub(super) struct PeerGauges {
    name: &'static str,
    labels: Vec<(&'static str, String)>,
    /// The label that names the other node.
    key: &'static str,
    gauges: BTreeMap<NodeId, Gauge>,
}

impl PeerGauges {
    fn new(name: &'static str, labels: &[(&'static str, String)], key: &'static str) -> Self {
        Self {
            name,
            labels: labels.to_vec(),
            key,
            gauges: BTreeMap::new(),
        }
    }

    pub(super) fn unreachable(node: NodeId) -> Self {
        let labels = [("node", node.to_string())];
        Self::new("raft_node_peer_unreachable", &labels, "peer")
    }

    /// Sets the gauges of these nodes, and those of all former ones to 0.
    pub(super) fn set(&mut self, values: &BTreeMap<NodeId, u64>) {
        for (_, gauge) in self.gauges.iter().filter(|it| !values.contains_key(it.0)) {
            gauge.set(0);
        }
        for (node, value) in values {
            let new = || gauge_with(self.name, &self.labels, self.key, node);
            let gauge = self.gauges.entry(*node).or_insert_with(new);
            gauge.set(*value as f64);
        }
    }
}

pub(super) struct GroupMetrics {
    pub(super) replica: ReplicaMetrics,
    health: [Gauge; 4],
    pub(super) follower_lags: PeerGauges,
}

impl GroupMetrics {
    pub(super) fn new(node: NodeId, group: GroupId) -> Self {
        let labels = [("node", node.to_string()), ("group", group.to_string())];
        Self {
            replica: ReplicaMetrics::with_labels(&labels),
            health: Health::ALL.map(|it| gauge_with("raft_node_health", &labels, "health", &it)),
            follower_lags: PeerGauges::new("raft_node_follower_lag", &labels, "follower"),
        }
    }

    pub(super) fn set_health(&self, health: Option<Health>) {
        for (gauge, it) in self.health.iter().zip(Health::ALL) {
            gauge.set(u8::from(health == Some(it)));
        }
    }

    /// Sets all gauges to 0, because the `metrics` crate cannot remove them.
    pub(super) fn clear(&mut self) {
        let it = &self.replica;
        for gauge in [
            &it.is_leader,
            &it.has_leader,
            &it.term,
            &it.voters,
            &it.unreachable_voters,
            &it.refuses_writes,
            &it.commit_lag,
            &it.apply_lag,
        ] {
            gauge.set(0);
        }
        self.set_health(None);
        self.follower_lags.set(&BTreeMap::new());
    }
}

fn gauge_with(
    name: &'static str,
    labels: &[(&'static str, String)],
    key: &'static str,
    value: &impl ToString,
) -> Gauge {
    gauge!(name, &[labels, &[(key, value.to_string())]].concat())
}
