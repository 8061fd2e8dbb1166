//! Servers whose disks were emptied or restored to an earlier state, and the conditions under which
//! they may participate again.

use alloc::string::String;
use core::cmp::Reverse;

use super::{Cluster, Event};
use crate::sim::disk::Disk;
use crate::sim::machine::Command;
use crate::sim::{DiskLoss, Return};
use crate::{Membership, NodeId, PersistentState};

/// The client ID of entries that admit a server again.
const RECORDER: u64 = u64::MAX;
/// Milliseconds after which admission is requested again.
const RETRY_INTERVAL: u64 = 50;

/// A server that may not send anything before an entry with its number is committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnadmittedServer {
    node: NodeId,
    number: u64,
}

impl Cluster<'_> {
    /// Only one server at a time may lose its disk, so that a majority of the others has all
    /// relevant data.
    fn may_wipe_disk(&mut self, node: NodeId) -> bool {
        let others = self.disks.iter().filter(|(id, _)| **id != node);
        let whole = others.map(|(_, disk)| disk).all(|disk| !disk.has_lost());
        whole && self.unadmitted.is_none() && self.scenario.servers > 2 && self.rng.below(3) == 0
    }

    /// Removes a stopped server's state, if that is permitted.
    pub(super) fn wipe_disk(&mut self, node: NodeId, disk_loss: DiskLoss) {
        let Some(disk) = self.disks.get(&node) else {
            return;
        };
        let (held, present) = (disk.last(), disk.image.clone());
        let copy = match disk_loss.copies {
            true => self.copies.get(&node).cloned(),
            false => Some(PersistentState::bootstrap(Membership::of(
                1..=self.scenario.servers,
            ))),
        };
        let Some(copy) = copy.filter(|_| self.may_wipe_disk(node)) else {
            self.copies.entry(node).or_insert(present);
            return;
        };
        let comes_back = disk_loss.comes_back;
        let boot = match comes_back {
            Return::AtOnce => copy,
            Return::LetIn => PersistentState::after_disk_loss(),
        };
        let number = self.rng.next();
        let disk = Disk::emptied(boot, self.scenario.bytes.then_some(number), held);
        self.checker.stopped(node, &disk);
        // The server's connections have ended, and earlier messages must not be taken for later
        // ones.
        self.events.retain(
            |Reverse(next)| !matches!(&next.event, Event::Deliver { from, .. } if *from == node),
        );
        self.disks.insert(node, disk);
        if comes_back == Return::LetIn {
            self.emptied += 1;
            let number = self.emptied;
            self.unadmitted = Some(UnadmittedServer { node, number });
            self.schedule(RETRY_INTERVAL, Event::LetIn);
        }
    }

    pub(super) fn awaits_admission(&self, node: NodeId) -> bool {
        self.unadmitted
            .is_some_and(|unadmitted| unadmitted.node == node)
    }

    /// The leader proposes an entry that names the server, which cannot help to commit it.
    pub(super) fn request_admission(&mut self) -> Result<(), String> {
        let Some(unadmitted) = self.unadmitted else {
            return Ok(());
        };
        self.schedule(RETRY_INTERVAL, Event::LetIn);
        let mut nodes = self.servers.keys().copied();
        let Some(leader) = nodes.find(|node| self.leads(*node)) else {
            return Ok(());
        };
        let command = Command {
            client: RECORDER,
            sequence: unadmitted.number,
            key: RECORDER,
            value: unadmitted.node,
            expected: None,
        };
        self.direct(leader, |raft, clock| {
            let _refused = raft.propose(clock, [command.encode()]).is_err();
        })
    }

    /// An entry was applied, so it is committed.
    pub(super) fn has_run(&mut self, command: Command) {
        let named = |unadmitted: &UnadmittedServer| unadmitted.number == command.sequence;
        if command.client == RECORDER
            && let Some(unadmitted) = self.unadmitted.take_if(|unadmitted| named(unadmitted))
        {
            self.schedule(
                0,
                Event::Start {
                    node: unadmitted.node,
                },
            );
        }
    }
}
