//! Stops nodes, and damages their disks.

use std::mem;

use raft_node::disk::Storage;
use raft_node::host::Job;
use raft_node::{Error, NodeId};

use super::disk::{LOG, SNAPSHOTS};
use super::{Event, MS, Sim};

impl Sim {
    /// Ends the process. Returns its jobs that had not run.
    pub(crate) fn kill(&mut self, id: NodeId) -> Vec<Job> {
        self.node(id).host = None;
        for token in mem::take(&mut self.node(id).open_requests) {
            self.responses
                .insert(token, Err(Error::Unknown("killed".to_owned())));
        }
        let mut jobs = Vec::new();
        for (at, event) in mem::take(&mut self.events) {
            match event {
                Event::Run(node, job) if node == id => jobs.push(job),
                Event::Finish(node, _) if node == id => {}
                event => drop(self.events.insert(at, event)),
            }
        }
        jobs
    }

    /// Simulates a power failure while the node is running jobs or starting up.
    pub(crate) fn lose_power(&mut self, id: NodeId) {
        let (disk, failure) = (self.nodes[&id].disk.clone(), self.node(id).failure.take());
        let bound = self.pick(&[3, 20]);
        disk.lock().changes_left = Some(self.random(bound));
        self.start(id);
        self.kill(id).into_iter().for_each(|job| drop(job.run()));
        self.node(id).failure = failure;
        let mut disk = disk.lock();
        disk.changes_left = None;
        disk.areas
            .iter_mut()
            .for_each(|area| area.crash(self.random(u64::MAX)));
    }

    pub(crate) fn shut_down(&mut self, id: NodeId) {
        self.host(id).unwrap().stop();
        for _ in 0..1_000 {
            if self.nodes[&id].host.is_some() {
                self.run_for(MS);
            }
        }
        assert!(self.nodes[&id].host.is_none() && self.nodes[&id].failure.is_none());
    }

    /// Flips a bit in a file or in the engine, or truncates a file.
    pub(crate) fn damage(&mut self, id: NodeId, truncates: bool) {
        let groups = Vec::from_iter(self.engine(id).persisted.keys().copied());
        let bit = self.random(64);
        if !groups.is_empty() && self.random(4) == 0 {
            let group = self.pick(&groups);
            self.engine(id).persisted.entry(group).and_modify(
                |(state, checkpoint)| match truncates {
                    true => checkpoint.truncate(checkpoint.len() / 2),
                    false => state.account.0 ^= 1 << bit,
                },
            );
            return;
        }
        let (disk, area) = (
            self.nodes[&id].disk.clone(),
            self.pick(&[LOG, LOG, SNAPSHOTS]),
        );
        let files = &mut disk.lock().areas[area];
        let name = self.pick(&files.list().unwrap());
        let mut bytes = vec![0; usize::try_from(files.len(&name).unwrap()).unwrap()];
        files.read(&name, 0, &mut bytes).unwrap();
        // Choose an offset before the trailing zeros of the file, which hold no data.
        let offset = self.random(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64 + 1);
        match truncates {
            true => files.put(&name, &bytes[..usize::try_from(offset).unwrap()]),
            false => files.flip(&name, 8 * offset + bit % 8),
        }
    }
}
