//! VMs with independent clocks, connected by FIFO links. Chandy-Lamport markers travel on the same
//! links as the guests' frames.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use chandy_lamport::{
    ChannelEnd, Edge, Envelope, Input, Options, Output, Process, Protocol, SnapshotId,
};
use machine::cluster::virtual_lan::SplitMix64;
use machine::devices::{Section, StateError};
use machine::snapshot::Checkpoint;
use machine::{Machine, MachineBuilder};

type Frame = Vec<u8>;

/// The VMs, and the messages in flight between them.
pub(super) struct IndependentVms {
    nodes: Vec<Node>,
    /// One queue per ordered pair of nodes, at index `from * count + to`.
    links: Vec<VecDeque<Envelope<Frame>>>,
    rng: SplitMix64,
}

struct Node {
    machine: Machine,
    backend: LinkBackend,
    process: Process<Frame>,
    part: Option<LocalSnapshot>,
}

/// One node's part of a distributed snapshot.
pub(super) struct LocalSnapshot {
    checkpoint: Checkpoint,
    /// The machine's own time, in nanoseconds.
    pub(super) at: u64,
    /// The frames that were in flight to this node.
    pub(super) frames: Vec<(ChannelEnd, Frame)>,
    is_complete: bool,
}

impl IndependentVms {
    pub(super) fn new(
        count: usize,
        seed: u64,
        describe: impl Fn(usize) -> MachineBuilder,
    ) -> Result<Self> {
        let node = |number: usize| {
            let backend = LinkBackend::default();
            let low = u8::try_from(number)?;
            let builder = describe(number).network_to(backend.clone());
            let mut machine = builder.network_address([PREFIX, 0, 0, 0, 0, low]).build()?;
            machine.type_text("0\n0\n");
            Ok(Node {
                machine,
                backend,
                process: process(count, Vec::new())?,
                part: None,
            })
        };
        Ok(Self {
            nodes: (0..count).map(node).collect::<Result<_>>()?,
            links: vec![VecDeque::new(); count * count],
            rng: SplitMix64::of([seed]),
        })
    }

    /// Runs until each VM has printed `text`.
    pub(super) fn run_until(&mut self, text: &str) -> Result<()> {
        while !self
            .nodes
            .iter()
            .all(|node| node.machine.console().contains(text))
        {
            self.run_slice()?;
            let too_late = |node: &Node| node.machine.board().now() > TIMEOUT_NS;
            ensure!(
                !self.nodes.iter().any(too_late),
                "a machine does not print {text:?}"
            );
        }
        Ok(())
    }

    /// Runs for `ns` nanoseconds of the first VM's clock.
    pub(super) fn run_for(&mut self, ns: u64) -> Result<()> {
        let end = self.nodes[0].machine.board().now() + ns;
        while self.nodes[0].machine.board().now() < end {
            self.run_slice()?;
        }
        Ok(())
    }

    pub(super) fn console(&self, number: usize) -> String {
        self.nodes[number].machine.console()
    }

    /// Initiates a snapshot on the first node, and runs until all nodes have completed it.
    pub(super) fn snapshot(&mut self) -> Result<Vec<LocalSnapshot>> {
        let begin = Input::Initiate(SnapshotId(1));
        self.nodes[0].process.step(0, begin)?;
        self.drive_protocol(0)?;
        let has_all = |node: &Node| node.part.as_ref().is_some_and(|part| part.is_complete);
        while !self.nodes.iter().all(has_all) {
            self.run_slice()?;
        }
        let parts = self.nodes.iter_mut().map(|node| node.part.take());
        parts.collect::<Option<_>>().context("each has its part")
    }

    /// Restores a snapshot, including its frames in flight.
    pub(super) fn go_back(&mut self, to: &[LocalSnapshot]) -> Result<()> {
        let count = self.nodes.len();
        for (node, part) in self.nodes.iter_mut().zip(to) {
            node.machine.go_back(&part.checkpoint)?;
            node.process = process(count, part.frames.clone())?;
        }
        self.links.iter_mut().for_each(VecDeque::clear);
        Ok(())
    }

    /// Runs a random VM for a random time slice, regardless of its clock, and delivers some of its
    /// incoming messages.
    fn run_slice(&mut self) -> Result<()> {
        let count = self.nodes.len();
        let number = self.below(count);
        let node = &mut self.nodes[number];
        let until = node.machine.board().now() + 1 + self.rng.below(SLICE);
        node.machine.run_to(until);
        let sent = std::mem::take(&mut node.backend.0.borrow_mut().sent);
        for message in sent {
            let to = message.first_chunk().copied().unwrap_or([0; 6]);
            let others = (0..count - 1).filter(|&channel| match to {
                [PREFIX, .., low] => usize::from(low) == peer(number, channel),
                _ => true,
            });
            for to in others {
                let message = message.clone();
                node.process.step(0, Input::Send { to, message })?;
            }
        }
        self.drive_protocol(number)?;
        for from in 0..count - 1 {
            let link = peer(number, from) * count + number;
            // Delivering only occasionally keeps frames in flight.
            let incoming = match self.below(POLLS_PER_DELIVERY) {
                0 => self.links[link].len(),
                _ => 0,
            };
            for wire in self.links[link].drain(..incoming).collect::<Vec<_>>() {
                let arrived = Input::Arrive { from, wire };
                self.nodes[number].process.step(0, arrived)?;
                self.drive_protocol(number)?;
            }
            // One extra step drains the recorded frames of a restored snapshot.
            for _ in 0..=incoming {
                self.nodes[number].process.step(0, Input::Next(from))?;
                self.drive_protocol(number)?;
            }
        }
        Ok(())
    }

    /// Handles the outputs of a node's protocol, and transmits its queued messages.
    fn drive_protocol(&mut self, number: usize) -> Result<()> {
        self.handle_outputs(number)?;
        for to in 0..self.nodes.len() - 1 {
            loop {
                self.nodes[number].process.step(0, Input::Transmit(to))?;
                if !self.handle_outputs(number)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Handles the outputs of a node's protocol. Returns whether a message was transmitted.
    fn handle_outputs(&mut self, number: usize) -> Result<bool> {
        let count = self.nodes.len();
        let Node {
            machine,
            backend,
            process,
            part,
        } = &mut self.nodes[number];
        let mut has_sent = false;
        for output in process.outputs() {
            match output {
                Output::Transmit { to, wire } => {
                    self.links[number * count + peer(number, to)].push_back(wire);
                    has_sent = true;
                }
                Output::Deliver { message, .. } => {
                    backend.0.borrow_mut().incoming.push_back(message);
                    machine.board_mut().look_at_network();
                }
                Output::TakeState(_) => {
                    *part = Some(LocalSnapshot {
                        checkpoint: machine.checkpoint()?,
                        at: machine.board().now(),
                        frames: Vec::new(),
                        is_complete: false,
                    });
                }
                Output::Record { place, message, .. } => {
                    let part = part.as_mut().context(STATE_FIRST)?;
                    part.frames.push((place, message));
                }
                Output::Complete(_) => part.as_mut().context(STATE_FIRST)?.is_complete = true,
                Output::Declined(_) | Output::Ended(_) => {}
            }
        }
        Ok(has_sent)
    }

    fn below(&mut self, count: usize) -> usize {
        usize::try_from(self.rng.below(count as u64)).expect("below a usize")
    }
}

/// A process with a channel from and to each other machine.
fn process(count: usize, recorded: Vec<(ChannelEnd, Frame)>) -> Result<Process<Frame>> {
    let options = Options::new(Protocol::ChandyLamport);
    let inputs = vec![Edge::Back; count - 1];
    Ok(Process::restore(options, inputs, count - 1, recorded)?)
}

/// The node at the other end of a channel.
fn peer(number: usize, channel: usize) -> usize {
    channel + usize::from(channel >= number)
}

/// A VM's network backend: queues of frames to and from its links.
#[derive(Clone, Default)]
struct LinkBackend(Rc<RefCell<FrameQueues>>);

#[derive(Default)]
struct FrameQueues {
    sent: Vec<Frame>,
    incoming: VecDeque<Frame>,
}

impl machine::network::Wire for LinkBackend {
    fn send(&mut self, frame: &[u8], _: u64) {
        self.0.borrow_mut().sent.push(frame.to_vec());
    }

    fn advance(&mut self, _: u64, frames: &mut VecDeque<Frame>) {
        frames.append(&mut self.0.borrow_mut().incoming);
    }

    fn next_deadline(&self) -> Option<u64> {
        None
    }

    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &self.0.borrow().incoming))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        *self.0.borrow_mut() = FrameQueues {
            sent: Vec::new(),
            incoming: saved.get(1)?,
        };
        Ok(())
    }
}

const STATE_FIRST: &str = "a process takes its state first";
/// The first byte of each VM's MAC address.
const PREFIX: u8 = 0x52;
/// The longest time slice in nanoseconds.
const SLICE: u64 = 1_000_000;
/// On average, a link delivers once in this many polls.
const POLLS_PER_DELIVERY: usize = 24;
/// The limit on each VM's virtual time, in nanoseconds.
const TIMEOUT_NS: u64 = 120_000_000_000;
