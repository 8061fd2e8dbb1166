//! Links that lose, repeat, corrupt and delay packets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_node::NodeId;

use super::{Application, Cluster, Event, MS, SECOND};

/// The state of all links.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Network {
    /// The `(sender, receiver)` pairs between which packets are dropped.
    pub cuts: BTreeSet<(NodeId, NodeId)>,
    /// The number of packets per 1,000 that are lost. The same rate applies to late duplicates and
    /// to corrupted packets.
    pub fault_rate: u64,
    /// The speed of each link, if it is limited.
    pub bytes_per_second: Option<u64>,
    /// For distant nodes, the time that each packet to them takes.
    pub delays: BTreeMap<NodeId, u64>,
    /// The number of packets that were sent.
    pub packets: u64,
    /// The total size of those packets.
    pub bytes: u64,
    busy_until: BTreeMap<(NodeId, Arc<str>), u64>,
}

impl Network {
    /// Ends all cuts, faults and limits.
    pub fn heal(&mut self) {
        *self = Self {
            packets: self.packets,
            bytes: self.bytes,
            ..Self::default()
        };
    }
}

impl<A: Application> Cluster<A> {
    pub(super) fn transmit(&mut self, from: NodeId, address: Arc<str>, mut packet: Vec<u8>) {
        assert!(
            packet.len() <= 33 << 10,
            "a packet exceeds the promised size"
        );
        let (length, rate) = (packet.len() as u64, self.network.fault_rate);
        self.network.packets += 1;
        self.network.bytes += length;
        let to = self.node_at(&address);
        if to.is_some_and(|to| self.network.cuts.contains(&(from, to))) || self.random(1_000) < rate
        {
            return;
        }
        if self.random(1_000) < rate {
            let at = self.now + self.random(3 * SECOND);
            self.schedule(at, Event::Packet(address.clone(), packet.clone()));
        }
        if self.random(1_000) < rate {
            let offset = self.random_index(packet.len());
            packet[offset] ^= 4;
        }
        let network = &mut self.network;
        let delay = to.and_then(|to| network.delays.get(&to)).unwrap_or(&0);
        let busy_until = network
            .busy_until
            .entry((from, address.clone()))
            .or_default();
        let speed = network.bytes_per_second;
        *busy_until = self.now.max(*busy_until) + speed.map_or(0, |speed| length * SECOND / speed);
        self.last_id += 1;
        let at = *busy_until + delay + from * MS / 2;
        self.events
            .insert((at, self.last_id), Event::Packet(address, packet));
    }
}
