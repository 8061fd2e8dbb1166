//! A cluster node, owned by a worker thread.

use std::collections::BTreeMap;

use virtual_lan::Arrival;

use super::history::NodeHistory;
use super::link::{Frames, NodeLink};
use crate::machine::{BuildError, ConsoleLog, Machine, MachineBuilder};
use crate::snapshot::{Checkpoint, MachineStateError};
use crate::stop::Stop;

pub(super) struct Node {
    pub(super) machine: Machine,
    pub(super) link: NodeLink,
    checkpoints: BTreeMap<u64, Checkpoint>,
    /// Whether to record history for [`look_back`](crate::cluster::Machines::look_back).
    pub(super) records_history: bool,
    /// The data needed to replay the machine from its last non-network input.
    pub(super) history: Option<NodeHistory>,
    /// The machine's instances from before each restart. They are kept so that their checkpoints
    /// stay usable.
    incarnations: Vec<(Machine, BTreeMap<u64, Checkpoint>)>,
}

/// The result of running a machine for one step.
pub(super) struct StepReport {
    /// The frames that the machine sent during the step, each with its send time.
    pub(super) sent: Vec<(u64, Vec<u8>)>,
    /// Local time of the machine's next event.
    pub(super) next: u64,
    pub(super) ended: Option<Stop>,
}

impl Node {
    pub(super) fn new(number: usize, builder: MachineBuilder) -> Result<Self, BuildError> {
        let link = NodeLink::default();
        Ok(Self {
            machine: build_node_machine(number, builder, &link, 0)?,
            link,
            checkpoints: BTreeMap::new(),
            records_history: false,
            history: None,
            incarnations: Vec::new(),
        })
    }

    /// Replaces the machine with a new one whose clock starts at `now`.
    pub(super) fn restart(
        &mut self,
        number: usize,
        builder: MachineBuilder,
        restarts: u64,
        now: u64,
    ) -> Result<(), BuildError> {
        let builder = builder.append_to_output(self.machine.output());
        let mut machine = build_node_machine(number, builder, &self.link, restarts)?;
        *self.link.frames() = Frames::default();
        machine.board_mut().skip_idle_to(now);
        self.clear_history();
        let off = std::mem::replace(&mut self.machine, machine);
        let checkpoints = std::mem::take(&mut self.checkpoints);
        if !checkpoints.is_empty() {
            self.incarnations.push((off, checkpoints));
        }
        Ok(())
    }

    pub(super) fn output(&self) -> ConsoleLog {
        self.machine.output()
    }

    /// Records incoming frames and queues them for delivery.
    pub(super) fn receive(&mut self, frames: Vec<Arrival>) {
        self.record_frames(&frames);
        self.enqueue(frames);
    }

    pub(super) fn enqueue(&mut self, frames: Vec<Arrival>) {
        if frames.is_empty() {
            return;
        }
        for arrival in frames {
            self.link.frames().add(arrival.at, arrival.frame);
        }
        self.machine.board_mut().look_at_network();
    }

    /// Runs to time `ns`, with the vCPUs paused before `paused_until`.
    pub(super) fn run_to(&mut self, ns: u64, paused_until: u64) -> StepReport {
        if paused_until > self.machine.board().now() && self.machine.ended().is_none() {
            self.clear_history();
            self.machine.board_mut().skip_idle_to(paused_until.min(ns));
        }
        if paused_until <= ns {
            // A machine that cannot be saved has no history; `look_back` reports the error.
            let _ = self.start_history();
        }
        let sleeps = self.machine.run_to_and_check_idle(ns);
        let board = self.machine.board();
        let ended = self.machine.ended();
        let sent = std::mem::take(&mut self.link.frames().sent);
        StepReport {
            sent: sent
                .into_iter()
                .map(|(at, frame)| (at, frame.into_vec()))
                .collect(),
            next: match (ended, sleeps) {
                (Some(_), _) => u64::MAX,
                (None, _) if paused_until > ns => paused_until,
                (None, true) => board.next_deadline().unwrap_or(u64::MAX),
                (None, false) => board.now(),
            },
            ended,
        }
    }

    /// Takes checkpoint `id` and returns the number of inbound frames.
    pub(super) fn checkpoint(&mut self, id: u64) -> Result<usize, MachineStateError> {
        let checkpoint = self.machine.checkpoint()?;
        self.checkpoints.insert(id, checkpoint);
        Ok(self.link.frames().arriving.len())
    }

    pub(super) fn go_back(&mut self, id: u64) -> Result<(), MachineStateError> {
        self.clear_history();
        if !self.checkpoints.contains_key(&id) {
            let mut incarnations = self.incarnations.iter();
            let was_then = incarnations.position(|(_, checkpoints)| checkpoints.contains_key(&id));
            let was_then = was_then.ok_or(MachineStateError::Moment)?;
            self.incarnations.truncate(was_then + 1);
            let incarnations = self.incarnations.pop().ok_or(MachineStateError::Moment)?;
            (self.machine, self.checkpoints) = incarnations;
        }
        let checkpoint = self.checkpoints.get(&id).ok_or(MachineStateError::Moment)?;
        self.machine.go_back(checkpoint)?;
        self.checkpoints.retain(|&other, _| other <= id);
        Ok(())
    }
}

fn build_node_machine(
    number: usize,
    builder: MachineBuilder,
    link: &NodeLink,
    restarts: u64,
) -> Result<Machine, BuildError> {
    let [.., high, low] = number.to_be_bytes();
    let address = [0x52, 0x54, 0x00, 0x00, high, low];
    let builder = builder.network_to(link.clone()).network_address(address);
    builder.derive_node_seed(number, restarts).build()
}
