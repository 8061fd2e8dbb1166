//! Servers that read entries again that a compaction has removed from their memory.

use alloc::format;
use alloc::string::String;

use super::{Cluster, Event};
use crate::NodeId;

impl Cluster<'_> {
    /// Makes the disk provide the entries that a server requests, after a while.
    pub(super) fn read_requested(&mut self, node: NodeId) {
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get(&node))
        else {
            return;
        };
        let Some(raft) = server.raft.as_mut().filter(|_| disk.keeps_history()) else {
            return;
        };
        raft.set_archive(disk.first_index());
        if raft.entry_request().is_some() && !server.reads_disk {
            server.reads_disk = true;
            let (life, takes) = (server.life, self.rng.below(8));
            self.schedule(takes, Event::Read { node, life });
        }
    }

    pub(super) fn supply_entries(&mut self, node: NodeId, life: u64) -> Result<(), String> {
        let clock = self.clock(node);
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get_mut(&node))
        else {
            return Ok(());
        };
        let Some(raft) = server.raft.as_mut().filter(|_| server.life == life) else {
            return Ok(());
        };
        server.reads_disk = false;
        if let Some(wanted) = raft.entry_request() {
            let entries = disk.entries(wanted.first, wanted.bytes);
            if let Some(wrong) = &disk.broken {
                return Err(format!("server {node} reads {wrong}"));
            }
            self.read += u64::try_from(entries.len()).unwrap_or(0);
            raft.supply_entries(clock, wanted.to, entries);
        }
        self.process_actions(node)
    }
}
