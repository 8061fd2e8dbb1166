//! Simulated reads of compacted entries from a leader's disk.

use alloc::string::String;

use super::{Cluster, Event};
use crate::NodeId;

impl Cluster<'_> {
    /// Schedules a disk read if the server has requested archived entries.
    pub(super) fn schedule_archive_read(&mut self, node: NodeId) {
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get(&node))
        else {
            return;
        };
        let Some(raft) = server.raft.as_mut().filter(|_| disk.keeps_history()) else {
            return;
        };
        raft.set_archive(disk.first_index());
        if raft.entry_request().is_some() && !server.is_reading_archive {
            server.is_reading_archive = true;
            let (life, latency) = (server.life, self.rng.below(8));
            self.schedule(latency, Event::Read { node, life });
        }
    }

    pub(super) fn supply_entries(&mut self, node: NodeId, life: u64) -> Result<(), String> {
        let clock = self.clock(node);
        let (Some(server), Some(disk)) = (self.servers.get_mut(&node), self.disks.get(&node))
        else {
            return Ok(());
        };
        let Some(raft) = server.raft.as_mut().filter(|_| server.life == life) else {
            return Ok(());
        };
        server.is_reading_archive = false;
        if let Some(request) = raft.entry_request() {
            let entries = disk.entries(request.first, request.bytes);
            self.read += u64::try_from(entries.len()).unwrap_or(0);
            raft.supply_entries(clock, request.to, entries);
        }
        self.process_actions(node)
    }
}
