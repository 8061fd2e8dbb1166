//! Servers with follower reads and snapshot files.

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use super::{Cluster, Event, Server};
use crate::follower_reads::{FollowerReads, ReadMessage, Routed};
use crate::rng::Rng;
use crate::sim::machine::StateMachine;
use crate::snapshot_files::{FileMessage, FileWriter, Manifest, SnapshotFiles};
use crate::wal::{Memory, Storage};
use crate::{Action, NodeId, Position, Snapshot};

/// With these sizes, a snapshot spans two files, and the first file is long enough to be synced
/// before it is complete.
const FILE_BYTES: usize = 120;
const BLOCK_BYTES: usize = 9;

#[derive(Clone, Debug)]
pub(super) enum Packet {
    Read(ReadMessage),
    File(FileMessage),
}

pub(super) struct Extensions {
    reads: FollowerReads,
    files: SnapshotFiles<Memory>,
    /// Whether the server has requested a block since its start.
    has_requested: bool,
}

impl Server {
    /// Simulates a crash: tears unsynced writes and resets the in-memory state.
    pub(super) fn restart_extensions(&mut self, seed: u64) {
        let before = self.extensions.as_mut();
        let mut disk = before.map_or_else(Memory::default, |before| {
            mem::take(before.files.storage_mut())
        });
        disk.crash(seed);
        self.extensions = Some(Extensions {
            reads: FollowerReads::new(self.life),
            files: SnapshotFiles::new(disk),
            has_requested: false,
        });
    }

    /// Returns the data for a new snapshot. If the run uses snapshot files, unused files are
    /// removed first.
    pub(super) fn save_snapshot(&mut self, rng: &mut Rng) -> Result<Arc<[u8]>, String> {
        let state = self.machine.encode();
        let (Some(Extensions { files, .. }), Some(raft)) = (&mut self.extensions, &self.raft)
        else {
            return Ok(state);
        };
        for name in files.unused(raft).map_err(error_text)? {
            files.storage_mut().remove(&name).map_err(error_text)?;
        }
        // Occasionally use an in-memory snapshot, to test both kinds in one cluster.
        if rng.below(8) == 0 {
            return Ok(state);
        }
        let index = self.applied_index;
        let term = raft.log().term(index).unwrap_or(0);
        let mut manifest = Manifest::default();
        for part in state.chunks(FILE_BYTES) {
            let last = Position { term, index };
            let mut writer = FileWriter::new(files.storage_mut(), rng.next(), last, BLOCK_BYTES);
            writer.append(part).map_err(error_text)?;
            manifest.files.push(writer.finish().map_err(error_text)?);
        }
        Ok(manifest.encode())
    }

    /// Reads the state of a snapshot. A missing or damaged file is a violation.
    pub(super) fn load_snapshot(&self, snapshot: &Snapshot) -> Result<StateMachine, String> {
        let manifest = Manifest::decode(snapshot.data()).map_err(error_text)?;
        let (Some(Extensions { files, .. }), Some(manifest)) = (&self.extensions, manifest) else {
            return Ok(StateMachine::decode(snapshot.data()));
        };
        let mut state = Vec::new();
        for file in manifest.files {
            for block in 0..file.blocks() {
                state.extend(
                    file.read_block(files.storage(), block)
                        .map_err(error_text)?,
                );
            }
        }
        Ok(StateMachine::decode(&state))
    }
}

impl Cluster<'_> {
    #[cfg(test)]
    pub(in crate::sim) fn run_extended(mut self) -> (crate::sim::Outcome, crate::sim::Coverage) {
        self.is_extended = true;
        (self.run_event_loop(&mut |_| {}), self.coverage)
    }

    pub(super) fn execute_extended(&mut self, node: NodeId, action: Action) -> Result<(), String> {
        if let Action::Send { to, message } = &action
            && let Some(offer) = FileMessage::offer(message)
        {
            self.send_packet(node, *to, &Packet::File(offer));
            return Ok(());
        }
        let extensions = self
            .servers
            .get_mut(&node)
            .and_then(|server| server.extensions.as_mut());
        let routed = extensions.map(|extensions| extensions.reads.route(action));
        self.execute_routed(node, routed)
    }

    fn execute_routed(&mut self, node: NodeId, routed: Option<Routed>) -> Result<(), String> {
        match routed {
            Some(Routed::Local(action)) => self.execute_action(node, action)?,
            Some(Routed::Send(to, message)) => self.send_packet(node, to, &Packet::Read(message)),
            None => {}
        }
        Ok(())
    }

    pub(super) fn request_read_index(&mut self, node: NodeId, id: u64) {
        if let Some(server) = self.servers.get(&node)
            && let (Some(extensions), Some(raft)) = (&server.extensions, &server.raft)
            && let Ok((leader, request)) = extensions.reads.request(raft, id)
        {
            self.send_packet(node, leader, &Packet::Read(request));
        }
    }

    pub(super) fn deliver(
        &mut self,
        to: NodeId,
        from: NodeId,
        packet: Packet,
    ) -> Result<(), String> {
        let clock = self.clock(to);
        let Some(server) = self.servers.get_mut(&to) else {
            return Ok(());
        };
        if self.now < server.paused_until {
            let until = server.paused_until;
            self.schedule_at(until, Event::DeliverExtension { to, from, packet });
            return Ok(());
        }
        let (Some(extensions), Some(raft)) = (&mut server.extensions, &mut server.raft) else {
            return Ok(());
        };
        self.steps += 1;
        match packet {
            Packet::Read(message) => {
                let routed = extensions.reads.receive(raft, clock, from, message);
                let is_ready = matches!(routed, Some(Routed::Local(Action::ReadReady { .. })));
                self.coverage.follower_reads += u64::from(is_ready);
                self.execute_routed(to, routed)?;
            }
            Packet::File(message) => {
                let response = extensions.files.receive(raft, clock, from, message);
                if let Ok(Some((_, FileMessage::Request { block, .. }))) = response {
                    let is_first = !mem::replace(&mut extensions.has_requested, true);
                    self.coverage.resumptions += u64::from(is_first && block > 0);
                }
                if let Some((peer, response)) = response.map_err(error_text)? {
                    self.send_packet(to, peer, &Packet::File(response));
                }
            }
        }
        self.process_actions(to)
    }

    fn send_packet(&mut self, from: NodeId, to: NodeId, packet: &Packet) {
        self.send(from, to, &|| Event::DeliverExtension {
            to,
            from,
            packet: packet.clone(),
        });
    }
}

fn error_text(error: impl core::error::Error) -> String {
    error.to_string()
}
