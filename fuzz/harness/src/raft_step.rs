//! A running Raft cluster whose messages are lost, repeated, reordered and forged.

mod forge;
mod server;

use std::sync::Arc;

use arbitrary::{Result, Unstructured};
use raft_log::snapshot_files::FileMessage;
use raft_log::{NodeId, ReadMode};

use self::server::{Network, Packet, Server};
use crate::Reached;

const STEPS_MAX: u64 = 200;
const GOALS: &[&str] = &[
    "commit in a later term",
    "leader read",
    "follower read",
    "snapshot from chunks",
    "snapshot from files",
    "message refused",
];

/// Drives three servers with `data`. Forged messages can break agreement between servers, so only
/// each server's own invariants are checked.
pub fn raft_step(data: &[u8]) -> Reached {
    let mut u = Unstructured::new(data);
    let mut cluster = Cluster::new(u.arbitrary().unwrap_or(0));
    for step in 0..STEPS_MAX {
        if u.is_empty() || cluster.step(&mut u, step).is_err() {
            break;
        }
    }
    cluster.reached
}

struct Cluster {
    servers: [Server; 3],
    network: Network,
    now: u64,
    reached: Reached,
}

impl Cluster {
    /// Elects server 1 while server 3 is unreachable, so that server 3 may need a snapshot.
    fn new(flags: u8) -> Self {
        let flag = |bit: u8| flags >> bit & 1 != 0;
        let voters = [3, 3, 3, 3, 3, 1, 2, 4][usize::from(flags >> 5)];
        let mut cluster = Self {
            servers: [1, 2, 3].map(|id| Server::new(id, voters, flag(0))),
            network: Network::new(),
            now: 0,
            reached: Reached::new(GOALS),
        };
        cluster.servers[0].raft.campaign(0);
        cluster.run(0);
        while let Some((from, to, packet)) = cluster.network.pop_front() {
            if to != 3 {
                cluster.deliver(from, to, packet);
            }
        }
        if flag(1) || flag(2) {
            cluster.servers[0].compact(0, flag(3), 0);
        }
        cluster.advance(30);
        cluster
    }

    fn run(&mut self, server: usize) {
        self.servers[server].run(self.now, &mut self.network, &mut self.reached);
    }

    fn advance(&mut self, time: u64) {
        self.now += time;
        for index in 0..self.servers.len() {
            self.servers[index].raft.tick(self.now);
            self.run(index);
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if let Some(index) = self
            .servers
            .iter()
            .position(|server| server.raft.id() == to)
        {
            let response = self.servers[index].receive(self.now, from, packet, &mut self.reached);
            self.network
                .extend(response.map(|(peer, packet)| (to, peer, packet)));
            self.run(index);
        }
    }

    fn step(&mut self, u: &mut Unstructured<'_>, read_id: u64) -> Result<()> {
        let (now, index) = (self.now, u.choose_index(self.servers.len())?);
        let server = &mut self.servers[index];
        let raft = &mut server.raft;
        let id = raft.id();
        match u.int_in_range(0..=23_u8)? {
            0..=7 => {
                for _ in 0..u.int_in_range(1..=16_u8)? {
                    if let Some((from, to, packet)) = self.network.pop_front() {
                        self.deliver(from, to, packet);
                    }
                }
            }
            8 => self.advance(u.int_in_range(0..=200)?),
            9 => _ = raft.propose(now, [Arc::from([0; 8]), Arc::from([1; 90])]),
            10..=13 => match server.reads.request(raft, read_id) {
                Ok((leader, request)) => {
                    self.network.push_back((id, leader, Packet::Read(request)));
                }
                Err(_) => {
                    _ = raft.read(
                        now,
                        read_id,
                        *u.choose(&[ReadMode::Lease, ReadMode::Quorum])?,
                    );
                }
            },
            14 => _ = raft.change_membership(now, &forge::membership(u)?),
            15..=16 => _ = raft.transfer(now, u.int_in_range(1..=4)?),
            17 => raft.campaign(now),
            18 => server.compact(now, u.arbitrary()?, u.int_in_range(0..=2)?),
            19 => match u.int_in_range(0..=3_u8)? {
                0 => server.is_stalled = true,
                1 => raft.stored(now, u.int_in_range(0..=server.last_ticket)?),
                2 => raft.unreachable(u.int_in_range(0..=5)?),
                _ => {
                    server.is_stalled = false;
                    server.confirm(now);
                }
            },
            20 if !self.network.is_empty() => self.disturb_network(u)?,
            _ => {
                let message = forge::message(u, raft)?;
                let packet = if u.ratio(7, 8)? {
                    Packet::Raft(message)
                } else {
                    Packet::File(FileMessage::Offer(message))
                };
                self.deliver(u.int_in_range(0..=5)?, id, packet);
            }
        }
        self.run(index);
        Ok(())
    }

    /// Loses or damages a packet, or copies it to any server.
    fn disturb_network(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let index = u.choose_index(self.network.len())?;
        match (u.int_in_range(0..=2_u8)?, &mut self.network[index]) {
            (0, _) => _ = self.network.remove(index),
            (1, (_, _, Packet::File(message))) => forge::damage_file_message(u, message)?,
            (_, (from, _, packet)) => {
                let (from, packet) = (*from, packet.clone());
                self.deliver(from, u.int_in_range(1..=3)?, packet);
            }
        }
        Ok(())
    }
}
