//! One link to each peer, shared by all groups: heartbeats, identities and addresses.
//!
//! Packets are numbered, and late ones are dropped. So messages arrive in order, and every loss is
//! noticed by the next heartbeat. Groups rely on that to stay silent while nothing is lost.
//!
//! Long messages are split, and each packet counts as a heartbeat. A slow link therefore stays up
//! as long as it makes progress.

mod admission;
mod packet;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;

use raft_log::Time;
use twox_hash::XxHash3_64;

use super::Output;
use super::message::{Message, PROTOCOL};
use crate::config::ADDRESS_MAX;
use crate::identity::ClusterId;
use crate::release::Release;
use crate::shared_log::{NodeMeta, PeerMeta};
use crate::{Config, GroupId, NodeError, NodeId, codec, frame};
pub(super) use admission::Phase;
use packet::{Body, Hello, PACKET_FORMAT, Packet, new_incarnation};

const FRAGMENT_BYTES: usize = 32 << 10;
/// The size limit for a batch of messages. The last message of a batch may exceed it.
const BATCH_BYTES: usize = 256 << 10;
const PEERS_MAX: usize = 4_096;
const ADDRESSES_MAX: usize = 4;
const WARNINGS_MAX: usize = 64;
const WARNING_INTERVAL: Time = 60_000_000;
/// The maximum amount by which a command's timestamp may be ahead of the peers' clocks, in
/// microseconds.
const CLOCK_SKEW_MAX: u64 = 5_000_000;

/// This node's ID, incarnation and progress.
type Sender = (NodeId, u64, u64);

#[derive(Default)]
struct Peer {
    meta: PeerMeta,
    /// Whether the directory in `meta` has ever been linked as that of a group's member. Until
    /// then, it may be a stranger's, so it is not stored and another one may take its place.
    is_known: bool,
    cluster_id: Option<ClusterId>,
    /// Whether the peer has sent a message of Raft to one of this node's replicas.
    shares_group: bool,
    is_member: bool,
    /// Whether `Config::peers` names it.
    is_configured: bool,
    /// The peer's known addresses. The first is in use, and they are rotated while the peer is
    /// down.
    addresses: VecDeque<Arc<str>>,
    rotate_at: Time,
    /// The peer's release, or `None` until its first heartbeat.
    release: Option<Release>,
    /// As `Standing::lease_timeout`.
    lease_timeout: Time,
    /// The peer's wall-clock time minus this node's uptime, in microseconds. Adding the current
    /// uptime estimates the peer's clock.
    clock: u64,
    heard_until: Time,
    /// Whether packets arrive in both directions.
    is_up: bool,
    wanted_until: Time,
    needs_heartbeat: bool,
    sent: u64,
    acknowledged: u64,
    /// The number of the last packet of the most recent batch that was split into several packets.
    last_split: u64,
    /// Whether `outbound` has a block of a snapshot or of the archive, and the number of the packet
    /// that has ended the latest one.
    has_block: bool,
    last_block: u64,
    /// The incarnation before the current one, whose packets may still be on their way.
    previous_incarnation: u64,
    received: u64,
    inbound: Vec<u8>,
    outbound: Vec<Vec<u8>>,
}

pub(super) enum LinkEvent {
    Down(NodeId),
    /// The link is up, but messages may have been lost.
    Reset(NodeId),
    Messages(NodeId, Vec<u8>),
}

pub(super) struct Peers {
    /// This node's metadata. Its `peers` field is not used here.
    node: NodeMeta,
    hello: Hello,
    incarnation: u64,
    pub(super) phase: Phase,
    /// Whether a group of this node can reach a quorum.
    pub(super) has_quorum: bool,
    timeout: Time,
    grants_leases: bool,
    /// The durable value of `Contents::progress`.
    pub(super) progress: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether a peer's identity or address has changed since the last call of `take_meta`. A
    /// change of only a peer's progress sets `has_progressed` instead.
    pub(super) has_changed: bool,
    pub(super) has_progressed: bool,
    pub(super) events: VecDeque<LinkEvent>,
    warnings: BTreeSet<String>,
    forget_warnings_at: Time,
    /// The median `clock` of the peers that are up.
    clock: Option<u64>,
}

impl Peers {
    pub(super) fn new(
        config: &Config,
        mut node: NodeMeta,
        progress: u64,
        release: Release,
        random: u64,
        phase: Phase,
    ) -> Self {
        let peers = mem::take(&mut node.peers).into_iter().map(|(id, meta)| {
            (
                id,
                Peer {
                    addresses: [meta.address.1.as_str().into()].into(),
                    is_known: meta.starts > 0,
                    meta,
                    ..Peer::default()
                },
            )
        });
        let mut this = Self {
            hello: Hello {
                cluster: XxHash3_64::oneshot(config.cluster.as_bytes()),
                dir_id: node.dir_id,
                starts: node.starts,
                progress_at_start: progress,
                address: config.address.clone(),
                unix_micros: 0,
                release,
            },
            node,
            incarnation: new_incarnation(random),
            phase,
            has_quorum: false,
            timeout: crate::config::capped_micros(config.election_timeout),
            grants_leases: config.lease_reads,
            progress,
            peers: peers.collect(),
            has_changed: false,
            has_progressed: false,
            events: VecDeque::new(),
            warnings: BTreeSet::new(),
            forget_warnings_at: 0,
            clock: None,
        };
        for (id, address) in &config.peers {
            this.suggest_address(0, *id, address);
            this.peers
                .entry(*id)
                .and_modify(|it| it.is_configured = true);
        }
        this
    }

    pub(super) fn take_meta(&mut self) -> NodeMeta {
        (self.has_changed, self.has_progressed) = (false, false);
        let stored = |peer: &Peer| match peer.is_known {
            true => peer.meta.clone(),
            false => PeerMeta {
                address: peer.meta.address.clone(),
                ..PeerMeta::default()
            },
        };
        let peers = self
            .peers
            .iter()
            .map(|(id, it)| (*id, stored(it)))
            .collect();
        NodeMeta {
            peers,
            ..self.node.clone()
        }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// The address that a node has advertised, or else the one that the application has supplied.
    pub(super) fn address(&self, id: NodeId) -> Option<&str> {
        match id == self.node.id {
            true => Some(&self.hello.address),
            false => Some(&self.peers.get(&id)?.meta.address.1),
        }
    }

    /// Whether a peer is reachable. This node itself always counts as up.
    pub(super) fn is_up(&self, id: NodeId) -> bool {
        id == self.node.id || self.peers.get(&id).is_some_and(|peer| peer.is_up)
    }

    /// Whether a packet from the peer arrived after `time`. This is stricter than `is_up`, which
    /// stays true for a while after a peer has stopped.
    pub(super) fn was_heard_after(&self, id: NodeId, time: Time) -> bool {
        self.peers
            .get(&id)
            .is_some_and(|peer| peer.is_up && peer.heard_until > time + self.timeout)
    }

    /// Returns a peer's release. Returns `None` while the peer is down, because it may restart with
    /// a different release.
    pub(super) fn release(&self, id: NodeId) -> Option<Release> {
        self.peers.get(&id).filter(|peer| peer.is_up)?.release
    }

    /// Whether a peer withholds its vote for as long as this node's leases last. One that has never
    /// been heard has acknowledged no heartbeat, so no lease relies on it.
    pub(super) fn respects_leases(&self, id: NodeId) -> bool {
        let heard = self.peers.get(&id).filter(|peer| peer.release.is_some());
        heard.is_none_or(|peer| peer.lease_timeout >= self.timeout)
    }

    /// Whether a long message to the peer is under way.
    pub(super) fn is_transferring(&self, id: NodeId) -> bool {
        self.peers
            .get(&id)
            .is_some_and(|peer| peer.is_up && peer.acknowledged < peer.last_split)
    }

    /// Notes that the queued messages to a peer have a block of a snapshot or of the archive.
    pub(super) fn mark_block(&mut self, to: NodeId) {
        self.peers
            .entry(to)
            .and_modify(|peer| peer.has_block = true);
    }

    /// Returns a number that grows while such blocks arrive at a peer.
    pub(super) fn block_progress(&self, id: NodeId) -> u64 {
        let peer = self.peers.get(&id);
        peer.map_or(0, |peer| peer.acknowledged.min(peer.last_block))
    }

    /// Starts trying to reach a peer at an address that the application has supplied, even if the
    /// peer is not a member yet.
    pub(super) fn suggest_address(&mut self, now: Time, id: NodeId, address: &str) {
        self.learn_address(id, (0, address.to_owned()));
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.wanted_until = now + self.timeout;
            peer.add_address(address, true);
        }
    }

    /// Stores an address and passes it on to the peers, if it is newer than the known one.
    pub(super) fn learn_address(&mut self, id: NodeId, address: (u64, String)) {
        let is_full = self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&id);
        if id == self.node.id || is_full || !(1..=ADDRESS_MAX).contains(&address.1.len()) {
            return;
        }
        let peer = self.peers.entry(id).or_default();
        let (known_start, known) = &peer.meta.address;
        if address.0 > *known_start || known.is_empty() {
            // Keep the address that the application supplied at the front of the list, because it
            // may be the address of a proxy.
            peer.add_address(&address.1, *known_start > 0 && *known != address.1);
            (peer.meta.address, self.has_changed) = (address.clone(), true);
            let message = Message::Address(id, address);
            self.peers.values_mut().for_each(|peer| peer.push(&message));
        }
    }

    /// Announces this node's protocol, and sends all addresses, so that they arrive before any
    /// membership that needs them.
    pub(super) fn introduce_to(&mut self, to: NodeId) {
        self.send(
            to,
            &Message::Address(self.node.id, (PROTOCOL, String::new())),
        );
        let all = self
            .peers
            .iter()
            .map(|(id, peer)| Message::Address(*id, peer.meta.address.clone()));
        all.collect::<Vec<_>>()
            .iter()
            .for_each(|message| self.send(to, message));
    }

    /// Queues a message, or drops it if the peer is down.
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.push(message);
        }
    }

    /// Caps the wall clock at the peers' median plus the permitted skew. The replicated time never
    /// decreases, so one clock that jumps ahead would otherwise freeze it.
    pub(super) fn limit_clock(&mut self, now: Time, unix_micros: u64) -> u64 {
        self.hello.unix_micros = unix_micros;
        self.clock.map_or(unix_micros, |clock| {
            unix_micros.min(clock.saturating_add(now + CLOCK_SKEW_MAX))
        })
    }

    fn update_clock(&mut self) {
        let mut clocks: Vec<_> = self
            .peers
            .values()
            .filter(|peer| peer.is_up)
            .map(|peer| peer.clock)
            .collect();
        clocks.sort_unstable();
        self.clock = clocks.get(clocks.len() / 2).copied();
    }

    fn check_clock(&mut self, now: Time) {
        let of_peers = self.clock.map(|clock| clock.saturating_add(now));
        if of_peers.is_some_and(|it| it.abs_diff(self.hello.unix_micros) > CLOCK_SKEW_MAX) {
            let cause = "the wall clocks of this node and its peers differ by more than 5 s, so \
                `Context::time` may be wrong: set them";
            self.warn(cause.to_owned());
        }
    }

    /// Warns if a group's time is in the future. It stands still until the wall clock is there.
    pub(super) fn check_group_time(&mut self, group: GroupId, unix_millis: u64) {
        let of_group = unix_millis.saturating_mul(1_000);
        if of_group.saturating_sub(self.hello.unix_micros) > CLOCK_SKEW_MAX {
            self.warn(format!(
                "group {group}: `Context::time` stays at Unix time {}, because it never decreases: \
                 set this node's clock if it is behind; otherwise an earlier leader's was ahead",
                unix_millis / 1_000
            ));
        }
    }

    /// Marks silent peers as down, rotates the addresses of unreachable peers, and schedules
    /// heartbeats. Called once per heartbeat interval.
    pub(super) fn tick(&mut self, now: Time, members: &BTreeSet<NodeId>) {
        self.update_clock();
        self.check_clock(now);
        if now >= self.forget_warnings_at {
            (self.warnings, self.forget_warnings_at) = (BTreeSet::new(), now + WARNING_INTERVAL);
        }
        for (id, peer) in &mut self.peers {
            if peer.is_up && now >= peer.heard_until {
                peer.is_up = false;
                self.events.push_back(LinkEvent::Down(*id));
            }
            if peer.is_up || peer.rotate_at == 0 {
                peer.rotate_at = now + self.timeout;
            } else if now >= peer.rotate_at {
                peer.rotate_at = now + self.timeout;
                peer.addresses.rotate_left(1);
            }
            peer.is_member = members.contains(id);
            // A new node learns from the answers whether a cluster knows it with another directory.
            let is_asked = peer.is_configured && self.phase != Phase::Member;
            peer.needs_heartbeat |=
                peer.is_member || is_asked || now < peer.wanted_until.max(peer.heard_until);
        }
    }

    /// Tells the peers that this node is disconnecting, so that they need not wait for a timeout.
    pub(super) fn disconnect(&mut self) {
        for peer in self.peers.values_mut() {
            (peer.needs_heartbeat, peer.is_up, peer.heard_until) = (peer.is_up, false, 0);
        }
    }

    pub(super) fn flush(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let sender = (self.node.id, self.incarnation, self.progress);
        let standing = self.standing();
        for (id, peer) in &mut self.peers {
            if mem::take(&mut peer.needs_heartbeat) {
                let body = Body::Heartbeat {
                    to: *id,
                    hello: self.hello.clone(),
                    refused: None,
                };
                let heartbeat = peer.next_packet(now, sender, body);
                outputs.push(peer.output(heartbeat.encode_with(standing)));
            }
            for batch in mem::take(&mut peer.outbound) {
                for (offset, bytes) in (0..)
                    .step_by(FRAGMENT_BYTES)
                    .zip(batch.chunks(FRAGMENT_BYTES))
                {
                    let is_last = offset + bytes.len() == batch.len();
                    let body = Body::Fragment {
                        offset,
                        is_last,
                        bytes,
                    };
                    let packet = peer.next_packet(now, sender, body).encode();
                    outputs.push(peer.output(packet));
                }
                if batch.len() > FRAGMENT_BYTES {
                    peer.last_split = peer.sent;
                }
            }
            if mem::take(&mut peer.has_block) {
                peer.last_block = peer.sent;
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        now: Time,
        bytes: &[u8],
        outputs: &mut Vec<Output>,
    ) -> Result<(), NodeError> {
        let (packet, standing) = match Packet::decode(bytes) {
            Ok(decoded) => decoded,
            Err(unreadable) => return self.drop_unreadable(&unreadable),
        };
        if self.admit(now, &packet, standing, outputs)? {
            self.receive_in_order(now, &packet);
        }
        if self.clock.is_none() {
            self.update_clock();
        }
        Ok(())
    }

    fn receive_in_order(&mut self, now: Time, packet: &Packet<'_>) {
        let from = packet.from;
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| {
            peer.release.is_some()
                && peer.meta.incarnation == packet.incarnation
                && packet.sequence > peer.received
        }) else {
            return;
        };
        if let Body::Heartbeat { hello, .. } = &packet.body {
            peer.clock = hello.unix_micros.saturating_sub(now);
        }
        let has_gap = mem::replace(&mut peer.received, packet.sequence) + 1 != packet.sequence;
        peer.needs_heartbeat |= mem::replace(&mut peer.heard_until, now + self.timeout) <= now;
        self.has_progressed |= packet.progress > peer.meta.progress;
        (peer.meta.progress, peer.acknowledged) =
            (peer.meta.progress.max(packet.progress), packet.received);
        let was_up = mem::replace(&mut peer.is_up, packet.echo == self.incarnation);
        if !peer.is_up {
            return self.events.extend(was_up.then_some(LinkEvent::Down(from)));
        }
        if peer.is_member {
            self.has_changed |= !mem::replace(&mut peer.is_known, true);
        }
        if has_gap || !was_up {
            peer.inbound.clear();
            peer.push(&Message::Reset);
            self.events.push_back(LinkEvent::Reset(from));
        }
        if let Body::Fragment {
            offset,
            is_last,
            bytes,
        } = packet.body
            && offset == peer.inbound.len()
            && offset <= BATCH_BYTES + frame::PAYLOAD_MAX
        {
            peer.inbound.extend_from_slice(bytes);
            if is_last {
                self.events
                    .push_back(LinkEvent::Messages(from, mem::take(&mut peer.inbound)));
            }
        }
    }

    /// Logs each distinct warning at most once a minute, because a misconfigured peer triggers it
    /// with every heartbeat.
    pub(super) fn warn(&mut self, message: String) {
        if self.warnings.len() < WARNINGS_MAX && !self.warnings.contains(&message) {
            log::warn!("node {}: {message}", self.node.id);
            self.warnings.insert(message);
        }
    }
}

impl Peer {
    fn add_address(&mut self, address: &str, is_preferred: bool) {
        if self.addresses.iter().any(|known| **known == *address) {
            return;
        }
        self.addresses.truncate(ADDRESSES_MAX - 1);
        if is_preferred && !self.is_up {
            self.addresses.push_front(address.into());
            self.rotate_at = 0;
        } else {
            self.addresses.push_back(address.into());
        }
        self.needs_heartbeat = true;
    }

    fn push(&mut self, message: &Message) {
        if self.is_up {
            let open = self.outbound.pop_if(|batch| batch.len() < BATCH_BYTES);
            let mut batch = open.unwrap_or_else(|| Vec::with_capacity(1_000));
            codec::append(message, &mut batch);
            self.outbound.push(batch);
        }
    }

    /// Returns the next packet to this peer.
    fn next_packet<'a>(
        &mut self,
        now: Time,
        (from, incarnation, progress): Sender,
        body: Body<'a>,
    ) -> Packet<'a> {
        self.sent += 1;
        let echo = if self.is_up || now < self.heard_until {
            self.meta.incarnation
        } else {
            0
        };
        Packet {
            format: PACKET_FORMAT,
            from,
            incarnation,
            echo,
            sequence: self.sent,
            received: self.received,
            progress,
            body,
        }
    }

    fn output(&self, packet: Vec<u8>) -> Output {
        Output::Send {
            address: self.addresses[0].clone(),
            packet,
        }
    }
}
