//! Three hosts of raft-node, whose packets are damaged and given the right checksum again.

use std::mem;
use std::ops::Range;

use arbitrary::{Result, Unstructured};
use raft_node::host::Request;
use raft_node::internal::frame;

use crate::Reached;
use crate::damage::{damage_bytes, one_in};
use crate::raft_node_cluster::{
    Engine, GROUP, Node, ROUNDS_PER_TIMEOUT, add, damage_encoded, damage_number, frame_of, query,
};

const GOALS: &[&str] = &[
    "messages damaged",
    "messages replayed",
    "header damaged",
    "damaged term adopted",
    "request answered after damage",
    "snapshot fetched",
];

const STEPS_MAX: usize = 24;
/// The elections of one input stay below this term.
const TERM_MAX: u64 = 200;

/// A packet with messages: its format, six numbers of the link, the variant [`FRAGMENT`], the
/// offset in the batch of messages, whether the batch ends, and the bytes.
type Fragment = (u8, [u64; 6], u32, usize, bool, Vec<u8>);
const FRAGMENT: u32 = 1;
/// Where the first message of a batch has its term and its kind, if it is Raft's.
const RAFT_HEADER: Range<usize> = 7..9;

/// The input chooses requests, restarts and partitions, and one packet to damage after each. Raft
/// trusts its peers, so the replicas may differ or stop. They must not panic, loop or allocate
/// without bound.
pub fn raft_node_packets(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, play)
}

struct Cluster {
    nodes: [Node; 3],
    /// The index of the node that receives nothing.
    isolated: Option<usize>,
    /// The batches of messages that were sent so far.
    batches: Vec<Vec<u8>>,
}

impl Cluster {
    fn run_round(
        &mut self,
        mut change: impl FnMut(&mut Vec<u8>, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let packets: Vec<_> = self.nodes.iter_mut().flat_map(Node::run_round).collect();
        for (address, mut packet) in packets {
            let to = ["1", "2", "3"].iter().position(|it| **it == *address);
            if let Some(to) = to.filter(|_| to != self.isolated)
                && let Some(host) = &mut self.nodes[to].host
            {
                self.batches.extend(fragment(&packet).map(|it| it.5));
                change(&mut packet, &self.batches)?;
                host.receive(&packet);
            }
        }
        Ok(())
    }
}

fn play(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let engine = *u.choose(&Engine::ALL)?;
    let mut cluster = Cluster {
        nodes: [1, 2, 3].map(|id| Node::new(id, id == 1, engine)),
        isolated: None,
        batches: Vec::new(),
    };
    // The third node is no member yet, so it needs a snapshot when it is added.
    cluster.nodes[0].create_group(&[1, 2], None);
    cluster.nodes[0].submit(add(1));
    for round in 0.. {
        if cluster.nodes[0].responses.len() == 2 {
            break;
        }
        assert!(round < 10 * ROUNDS_PER_TIMEOUT, "the group starts");
        cluster.run_round(|_, _| Ok(()))?;
    }
    let mut is_damaged = false;
    for _ in 0..STEPS_MAX {
        if u.is_empty() {
            break;
        }
        cluster.nodes.iter_mut().for_each(|it| it.responses.clear());
        operate(u, &mut cluster)?;
        let (was_damaged, wants_messages) = (is_damaged, !one_in(u, 8)?);
        let mut skipped = 0..u.int_in_range(0..=11_u8)?;
        let mut is_pending = true;
        for _ in 0..u.int_in_range(2..=ROUNDS_PER_TIMEOUT + 4)? {
            cluster.run_round(|packet, batches| {
                let fragment = fragment(packet).filter(|_| wants_messages);
                if fragment.is_some() == wants_messages
                    && skipped.next().is_none()
                    && mem::take(&mut is_pending)
                {
                    is_damaged = true;
                    *packet = match fragment {
                        Some(fragment) => damage_messages(u, reached, fragment, batches)?,
                        None => damage_header(u, reached, packet)?,
                    };
                }
                Ok(())
            })?;
        }
        for (index, node) in cluster.nodes.iter().enumerate() {
            let has_answered = was_damaged && !node.responses.is_empty();
            reached.add("request answered after damage", has_answered);
            if let Some(status) = node.host.as_ref().and_then(|host| host.status(GROUP)) {
                reached.add("damaged term adopted", status.leadership.term > TERM_MAX);
                reached.add("snapshot fetched", index == 2 && status.snapshot > 0);
            }
        }
    }
    Ok(())
}

fn operate(u: &mut Unstructured<'_>, cluster: &mut Cluster) -> Result<()> {
    let (index, other) = (u.choose_index(3)?, u.int_in_range(1..=3)?);
    let node = &mut cluster.nodes[index];
    match u.int_in_range(0..=31_u8)? {
        0..=9 => (0..u.int_in_range(1..=8)?).for_each(|amount| node.submit(add(amount))),
        10..=12 => node.submit(query()),
        13 => node.submit(Request::read_index()),
        14..=17 => node.submit(Request::add_member(3, "3")),
        18 => node.submit(Request::add_learner(other, &other.to_string())),
        19 => node.submit(Request::remove_member(other)),
        20 => node.submit(Request::move_member(other, 3, "3")),
        21..=23 => node.submit(Request::transfer_leadership(other)),
        24..=25 => node.submit(Request::snapshot()),
        26 => node.submit(Request::trust_local_state()),
        27 if one_in(u, 4)? => node.submit(Request::delete()),
        27..=28 => node.restart(),
        29 => cluster.isolated = Some(index),
        _ => cluster.isolated = None,
    }
    Ok(())
}

fn fragment(packet: &[u8]) -> Option<Fragment> {
    let fragment = frame::decode::<Fragment>(&packet[frame::HEADER_BYTES..]);
    // A fragment with the number 0 holds a heartbeat.
    fragment.ok().filter(|it| it.2 == FRAGMENT && it.1[3] != 0)
}

/// Keeps the numbers of the link, so that the receiver passes the messages on to the group.
fn damage_messages(
    u: &mut Unstructured<'_>,
    reached: &mut Reached,
    mut fragment: Fragment,
    batches: &[Vec<u8>],
) -> Result<Vec<u8>> {
    if one_in(u, 4)? {
        fragment.5.extend(u.choose(batches)?);
        reached.add("messages replayed", true);
    } else {
        match fragment.5.len() > RAFT_HEADER.end && one_in(u, 2)? {
            true => {
                let start = RAFT_HEADER.start + u.choose_index(RAFT_HEADER.len())?;
                damage_number(u, &mut fragment.5, start)?;
            }
            false => damage_encoded(u, &mut fragment.5)?,
        }
        reached.add("messages damaged", true);
    }
    let mut packet = Vec::new();
    frame::push(&fragment, &mut packet).expect("a short packet");
    Ok(packet)
}

fn damage_header(
    u: &mut Unstructured<'_>,
    reached: &mut Reached,
    packet: &[u8],
) -> Result<Vec<u8>> {
    let mut payload = packet[frame::HEADER_BYTES..].to_vec();
    damage_encoded(u, &mut payload)?;
    reached.add("header damaged", true);
    let mut packet = frame_of(&payload);
    damage_bytes(u, &mut packet)?;
    Ok(packet)
}
