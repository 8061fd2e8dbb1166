//! Injects faults, and checks that the cluster recovers from them.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{Cluster, Event, STEPS_MAX};
use crate::sim::Fault;
use crate::sim::disk::Disk;
use crate::sim::machine::StateMachine;
use crate::{NodeId, PersistentState, Position, Raft, StateRole};

impl Cluster<'_> {
    pub(super) fn start(&mut self, node: NodeId) -> Result<(), String> {
        let clock = self.clock(node);
        let options = self.options(node);
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get(&node))
        else {
            return Ok(());
        };
        if server.raft.is_some() {
            return Ok(());
        }
        if let Some(wrong) = &disk.violation {
            return Err(format!("server {node} recovers {wrong}"));
        }
        let raft = Raft::new(options, &disk.image, clock)
            .map_err(|error| format!("server {node} does not start: {error}"))?;
        if self.is_extended {
            server.restart_extensions(self.rng.next());
        }
        server.machine = StateMachine::default();
        server.applied_index = 0;
        server.raft = Some(raft);
        server.life += 1;
        server.tick_at = 0;
        server.stored_at = 0;
        server.paused_until = 0;
        server.is_reading_archive = false;
        self.process_actions(node)
    }

    fn crash(&mut self, node: NodeId) {
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get_mut(&node))
        else {
            return;
        };
        if server.raft.take().is_none() {
            return;
        }
        server.reads.clear();
        server.ready.clear();
        disk.crash(&mut self.rng);
        self.checker.record_crash(node, disk);
        if self.scenario.has(Fault::Rot)
            && self.rng.below(2) == 0
            && self.may_corrupt(node)
            && let Some(disk) = self.disks.get_mut(&node)
        {
            disk.corrupt(&mut self.rng);
        }
        let max_delay = if self.rng.below(2) == 0 { 10 } else { 1_500 };
        let down = self.rng.below(max_delay);
        self.schedule(down, Event::Start { node });
    }

    /// Returns whether this disk may be corrupted. The cluster stays recoverable if no disk has
    /// lost entries yet and a second disk has this disk's last entry. Scenarios that check only
    /// safety may corrupt any disk.
    fn may_corrupt(&self, node: NodeId) -> bool {
        let Some(last) = self.disks.get(&node).map(Disk::last) else {
            return false;
        };
        let others = self.disks.iter().filter(|(id, _)| **id != node);
        let copied = others
            .map(|(_, disk)| disk)
            .any(|disk| disk.accounts_for(last));
        let one = !self.disks.values().any(Disk::has_lost_entries) && self.scenario.servers > 2;
        copied && one || !self.is_recoverable()
    }

    pub(super) fn is_recoverable(&self) -> bool {
        let may_have_single_copy = self.scenario.has(Fault::Reconfigure) || self.scenario.witness;
        !(may_have_single_copy && self.scenario.has(Fault::Rot))
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.is_healed = true;
        self.cut_links.clear();
        let nodes: Vec<_> = self.servers.keys().copied().collect();
        for node in nodes {
            if let Some(server) = self.servers.get_mut(&node) {
                server.paused_until = 0;
            }
            self.schedule(0, Event::Start { node });
        }
    }

    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        if self.is_healed {
            return Ok(());
        }
        let next = 5 + self.rng.below(self.limits.fault_interval);
        self.schedule(next, Event::Mischief);
        let kinds = &self.scenario.faults;
        let Some(fault) = kinds.get(
            usize::try_from(self.rng.below(u64::try_from(kinds.len()).unwrap_or(0))).unwrap_or(0),
        ) else {
            return Ok(());
        };
        let nodes: Vec<_> = self.servers.keys().copied().collect();
        let leader = nodes.iter().copied().find(|node| self.is_leader(*node));
        let any = nodes
            [usize::try_from(self.rng.below(u64::try_from(nodes.len()).unwrap_or(1))).unwrap_or(0)];
        let victim = leader.filter(|_| self.rng.below(2) == 0).unwrap_or(any);
        match fault {
            Fault::Part => self.partition(&nodes),
            Fault::Crash | Fault::Rot => self.crash(victim),
            Fault::Pause => {
                let until = self.now + self.rng.below(600);
                if let Some(server) = self.servers.get_mut(&victim) {
                    server.paused_until = until;
                }
            }
            Fault::Transfer => match leader {
                // The leader cannot transfer the leadership to itself, so make a different server
                // campaign instead.
                Some(leader) if leader == any => {
                    let next = nodes.iter().find(|node| **node > leader);
                    let next = next.or_else(|| nodes.first()).copied().unwrap_or(leader);
                    return self.call_server(next, Raft::campaign);
                }
                Some(leader) => {
                    return self.call_server(leader, |raft, clock| {
                        let _rejected = raft.transfer(clock, any).is_err();
                    });
                }
                None => {}
            },
            Fault::Reconfigure => return self.reconfigure(&nodes),
            Fault::Compact => {
                let keep = self.rng.below(4);
                return self.compact(any, keep);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn is_leader(&self, node: NodeId) -> bool {
        let raft = self
            .servers
            .get(&node)
            .and_then(|server| server.raft.as_ref());
        raft.is_some_and(|raft| raft.role() == StateRole::Leader)
    }

    pub(super) fn call_server(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut Raft, u64),
    ) -> Result<(), String> {
        let clock = self.clock(node);
        let Some(server) = self
            .servers
            .get_mut(&node)
            .filter(|server| self.now >= server.paused_until)
        else {
            return Ok(());
        };
        if let Some(raft) = &mut server.raft {
            self.steps += 1;
            call(raft, clock);
        }
        self.process_actions(node)
    }

    fn partition(&mut self, nodes: &[NodeId]) {
        self.cut_links.clear();
        if self.rng.below(3) == 0 {
            return;
        }
        let one_way = self.rng.below(3) == 0;
        let side: BTreeSet<_> = nodes
            .iter()
            .filter(|_| self.rng.below(2) == 0)
            .copied()
            .collect();
        for (from, to) in nodes
            .iter()
            .flat_map(|from| nodes.iter().map(move |to| (*from, *to)))
        {
            let crosses = side.contains(&from) != side.contains(&to);
            if crosses && (!one_way || side.contains(&from)) {
                self.cut_links.insert((from, to));
            }
        }
    }

    fn compact(&mut self, node: NodeId, keep: u64) -> Result<(), String> {
        let Some(server) = self.servers.get_mut(&node) else {
            return Ok(());
        };
        let (state, index) = (server.save_snapshot(&mut self.rng)?, server.applied_index);
        self.call_server(node, |raft, clock| {
            // Compaction requires the entry to be reported as applied, but the `Applied` event may
            // still be queued.
            raft.applied(clock, index);
            if let Some(term) = raft.log().term(index) {
                raft.try_compact(clock, Position { term, index }, state, keep)
                    .expect("the simulator's states are small");
            }
        })
    }

    /// Proposes a random membership change, which may add a new server with an empty disk.
    fn reconfigure(&mut self, nodes: &[NodeId]) -> Result<(), String> {
        let Some(leader) = nodes.iter().copied().find(|node| self.is_leader(*node)) else {
            return Ok(());
        };
        if nodes.len() < 7 && self.rng.below(2) == 0 {
            let node = self.servers.keys().next_back().map_or(1, |last| last + 1);
            self.add_server(node, PersistentState::joining());
        }
        let nodes: Vec<_> = self.servers.keys().copied().collect();
        let new_roles: Vec<_> = nodes
            .into_iter()
            .map(|node| (node, self.rng.below(4)))
            .collect();
        self.call_server(leader, |raft, clock| {
            let mut target = raft.log().membership().leave_joint();
            for (node, role) in new_roles
                .iter()
                .filter(|(node, _)| !target.is_witness(*node))
                .copied()
                .collect::<Vec<_>>()
            {
                match role {
                    0 => {
                        target.voters.remove(&node);
                        target.learners.remove(&node);
                    }
                    1 => {
                        target.voters.remove(&node);
                        target.learners.insert(node);
                    }
                    2 => {
                        target.learners.remove(&node);
                        target.voters.insert(node);
                    }
                    _ => {}
                }
            }
            let _rejected = raft.change_membership(clock, &target).is_err();
        })
    }

    fn summary(&self) -> String {
        let running = self
            .servers
            .values()
            .filter_map(|server| server.raft.as_ref());
        let one = |raft: &Raft| {
            let (last, members) = (raft.log().last(), raft.log().membership());
            format!(
                "\n  {} {:?} in term {}, last {}/{}, commit {}, {members:?}",
                raft.id(),
                raft.role(),
                raft.term(),
                last.term,
                last.index,
                raft.commit()
            )
        };
        running.map(one).collect()
    }

    /// Checks that the cluster has recovered. There must be a leader that has committed an entry in
    /// its term, and all members must have nearly caught up with it.
    pub(super) fn check_recovery(&mut self) -> Result<(), String> {
        if self.steps >= STEPS_MAX {
            return Err(format!("no end after {STEPS_MAX} steps"));
        }
        let running = self
            .servers
            .values()
            .filter_map(|server| server.raft.as_ref());
        let leader = running
            .filter(|raft| raft.role() == StateRole::Leader)
            .max_by_key(|raft| raft.term());
        let Some(leader) = leader else {
            return Err(format!(
                "no leader after the faults ended: {}",
                self.summary()
            ));
        };
        let own = leader.log().term(leader.commit()) == Some(leader.term());
        if !own {
            return Err(String::from("the last leader commits nothing"));
        }
        for member in leader.log().membership().members() {
            let Some(server) = self.servers.get(&member) else {
                continue;
            };
            // Allow some lag, because entries that arrived during a sync have not been applied yet.
            if server.applied_index + 20 + self.scenario.sync / 4 < leader.commit() {
                return Err(format!(
                    "member {member} is at {}, the leader at {}",
                    server.applied_index,
                    leader.commit()
                ));
            }
        }
        Ok(())
    }
}
