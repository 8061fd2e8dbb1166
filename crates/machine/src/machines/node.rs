//! One of the machines, on its thread.

use std::collections::BTreeMap;

use virtual_lan::Arrival;

use super::history::NodeHistory;
use super::link::{Frames, NodeLink};
use crate::machine::{BuildError, ConsoleLog, Machine, MachineBuilder};
use crate::snapshot::{MachineStateError, Moment};
use crate::stop::Stop;

pub(super) struct Node {
    pub(super) machine: Machine,
    pub(super) link: NodeLink,
    checkpoints: BTreeMap<u64, Moment>,
    /// Its own past, for [`look_back`](crate::Machines::look_back).
    pub(super) records_history: bool,
    /// How it came to where it is, if nothing but frames has come to it since.
    pub(super) history: Option<NodeHistory>,
    /// What it was before it was switched off, as long as it can be restored.
    incarnations: Vec<(Machine, BTreeMap<u64, Moment>)>,
}

/// What a machine did in a step.
pub(super) struct StepReport {
    /// Frames, and when they were sent.
    pub(super) sent: Vec<(u64, Vec<u8>)>,
    /// When it next does something by itself.
    pub(super) next: u64,
    pub(super) ended: Option<Stop>,
}

impl Node {
    pub(super) fn new(number: usize, builder: MachineBuilder) -> Result<Self, BuildError> {
        let link = NodeLink::default();
        Ok(Self {
            machine: build(number, builder, &link, 0)?,
            link,
            checkpoints: BTreeMap::new(),
            records_history: false,
            history: None,
            incarnations: Vec::new(),
        })
    }

    /// Another machine takes the place of this one, at the time `now`.
    pub(super) fn restart(
        &mut self,
        number: usize,
        builder: MachineBuilder,
        restarts: u64,
        now: u64,
    ) -> Result<(), BuildError> {
        let builder = builder.append_to_output(self.machine.output());
        let mut machine = build(number, builder, &self.link, restarts)?;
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

    /// Has frames arrive at their times.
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

    /// Runs to the time `ns`, and stands still before `paused_until`.
    pub(super) fn run_to(&mut self, ns: u64, paused_until: u64) -> StepReport {
        if paused_until > self.machine.board().now() && self.machine.ended().is_none() {
            self.clear_history();
            self.machine.board_mut().skip_idle_to(paused_until.min(ns));
        }
        if paused_until <= ns {
            // A machine that cannot be saved has no past; asking for it is an error.
            let _ = self.start_history();
        }
        let sleeps = self.machine.go_to(ns);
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

    /// Remembers the machine as it is; how many frames are on their way to it.
    pub(super) fn checkpoint(&mut self, id: u64) -> Result<usize, MachineStateError> {
        let moment = self.machine.moment()?;
        self.checkpoints.insert(id, moment);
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
        let moment = self.checkpoints.get(&id).ok_or(MachineStateError::Moment)?;
        self.machine.go_back(moment)?;
        self.checkpoints.retain(|&other, _| other <= id);
        Ok(())
    }
}

fn build(
    number: usize,
    builder: MachineBuilder,
    link: &NodeLink,
    restarts: u64,
) -> Result<Machine, BuildError> {
    let [.., high, low] = number.to_be_bytes();
    let address = [0x52, 0x54, 0x00, 0x00, high, low];
    let builder = builder.network_to(link.clone()).network_address(address);
    builder.seed_for(number, restarts).build()
}
