//! Deterministic simulation of several machines on one network.

mod faults;
mod history;
mod link;
mod node;
mod replace;
#[cfg(feature = "replay")]
mod reverse;

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{fmt, thread};

use virtual_lan::{Arrival, Lan};

use crate::machine::{
    BuildError, ConsoleLog, Machine, MachineBuilder, Reason, RunningError, TextSearch, Unfinished,
};
use crate::snapshot::MachineStateError;
use crate::stop::Stop;
use node::{Node, StepReport};

/// A cluster of machines that share a network and a virtual clock.
///
/// Machine `n` is attached to port `n` of the [`Lan`]. All machines advance by at most the
/// network's minimum latency and then exchange frames. A run therefore depends only on the guests,
/// the network and its seed, not on the host or the thread count.
///
/// ```
/// use machine::cluster::Machines;
/// use machine::{Machine, greeting};
/// use machine::cluster::virtual_lan::{Lan, Link};
///
/// let lan = Lan::new(2, Link::default(), 7);
/// let mut machines = Machines::new(lan, 1, |number| {
///     Machine::builder(greeting(&format!("machine {number}")))
/// })?;
/// machines.run_to(1_000_000)?;
/// assert_eq!(machines.console(1), "machine 1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Machines {
    lan: Lan,
    describe: Arc<BuilderFactory>,
    /// Machine `n` runs on thread `n % threads.len()`.
    threads: Vec<Sender<Command>>,
    status: Vec<NodeStatus>,
    outputs: Vec<ConsoleLog>,
    /// Frames not yet handed to their destination.
    in_flight: Vec<Arrival>,
    now: u64,
    /// Number of checkpoints taken; also the latest checkpoint's ID.
    checkpoints: u64,
}

/// A machine's scheduling state between steps, in cluster time.
#[derive(Clone, Copy, Debug, Default)]
struct NodeStatus {
    /// Time of the machine's next event.
    next: u64,
    ended: Option<Stop>,
    /// Console offset at which the next search starts.
    read: usize,
    /// The vCPUs are paused until this time.
    paused_until: u64,
    /// The vCPUs and the guest clock are frozen until this time.
    suspended_until: u64,
    /// How far the guest clock lags behind cluster time.
    clock_lag: u64,
    /// Number of power cycles.
    restarts: u64,
}

/// A checkpoint of all machines and in-flight frames, for [`Machines::go_back`].
#[derive(Clone, Debug)]
pub struct ClusterCheckpoint {
    id: u64,
    now: u64,
    lan: Lan,
    status: Vec<NodeStatus>,
    frames: usize,
}

impl ClusterCheckpoint {
    /// The checkpoint's cluster time, in nanoseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The number of frames in flight. Each is saved with its destination machine.
    #[must_use]
    pub fn frames(&self) -> usize {
        self.frames
    }
}

/// An error saving or restoring machines of a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterCheckpointError {
    /// A machine's thread panicked.
    #[error(transparent)]
    Gone(#[from] RunningError),
    /// A machine cannot be saved or restored.
    #[error("machine {machine}: {source}")]
    State {
        /// The machine's index.
        machine: usize,
        /// The cause.
        source: MachineStateError,
    },
}

/// A closure that a worker thread applies to its machines.
type Command = Box<dyn FnOnce(&mut [Node]) + Send>;
/// Returns the configuration for a machine index.
type BuilderFactory = dyn Fn(usize) -> MachineBuilder + Send + Sync;

impl Machines {
    /// Builds one machine per network port, spread over `threads` threads. `describe` configures
    /// each by index; a NIC, a unique MAC address and a unique seed are added.
    ///
    /// # Errors
    ///
    /// If a machine cannot be built.
    pub fn new(
        lan: Lan,
        threads: usize,
        describe: impl Fn(usize) -> MachineBuilder + Send + Sync + 'static,
    ) -> Result<Self, BuildError> {
        let (describe, count): (Arc<BuilderFactory>, _) = (Arc::new(describe), lan.ports());
        let threads = threads.clamp(1, count.max(1));
        let started = (0..threads).map(|first| {
            let (commands, receiver) = mpsc::channel::<Command>();
            let (built, is_built) = mpsc::channel();
            let describe = Arc::clone(&describe);
            let work = move || {
                let numbers = (first..count).step_by(threads);
                let nodes = numbers.map(|number| Node::new(number, describe(number)));
                match nodes.collect::<Result<Vec<_>, _>>() {
                    Ok(mut nodes) => {
                        let _ = built.send(Ok(nodes.iter().map(Node::output).collect::<Vec<_>>()));
                        receiver.into_iter().for_each(|command| command(&mut nodes));
                    }
                    Err(error) => drop(built.send(Err(error))),
                }
            };
            let name = format!("machines {first}");
            thread::Builder::new().name(name).spawn(work)?;
            Ok((commands, is_built))
        });
        let started = started.collect::<Result<Vec<_>, BuildError>>()?;
        let mut outputs = vec![ConsoleLog::default(); count];
        let mut commands = Vec::new();
        for (first, (thread, is_built)) in started.into_iter().enumerate() {
            let gone = |_| std::io::Error::other(RunningError::Gone);
            let own = is_built.recv().map_err(gone)??;
            let slots = outputs[first..].iter_mut().step_by(threads);
            slots.zip(own).for_each(|(index, output)| *index = output);
            commands.push(thread);
        }
        Ok(Self {
            lan,
            describe,
            threads: commands,
            status: vec![NodeStatus::default(); count],
            outputs,
            in_flight: Vec::new(),
            now: 0,
            checkpoints: 0,
        })
    }

    /// The cluster time, in nanoseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The simulated network between the machines.
    #[must_use]
    pub fn lan(&self) -> &Lan {
        &self.lan
    }

    /// Mutable access to the network, for fault injection.
    pub fn lan_mut(&mut self) -> &mut Lan {
        &mut self.lan
    }

    /// Runs all machines to the time `ns`. Guests that have ended stay as they are.
    ///
    /// # Errors
    ///
    /// If a machine's thread has panicked.
    pub fn run_to(&mut self, ns: u64) -> Result<(), RunningError> {
        while self.now < ns {
            self.advance(ns)?;
        }
        Ok(())
    }

    /// Runs all machines until machine `number` prints `text`, for at most `limit` of virtual time.
    /// The search starts after the previous match.
    ///
    /// # Errors
    ///
    /// If the guest terminates or the time limit expires first. The error includes the last console
    /// lines.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn run_until(
        &mut self,
        number: usize,
        text: &str,
        limit: Duration,
    ) -> Result<(), Unfinished> {
        let nanoseconds = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
        let end = self.now.saturating_add(nanoseconds);
        let mut wanted = TextSearch::new(text, self.status[number].read);
        loop {
            if let Some(at) = self.outputs[number].find(&mut wanted) {
                self.status[number].read = at;
                return Ok(());
            }
            let ended = self.status[number].ended;
            let reason = match ended {
                Some(stop) => Reason::Ended(stop),
                None if self.now >= end => Reason::TimeLimit(limit),
                None if self.advance(end).is_err() => Reason::Failed,
                None => continue,
            };
            return Err(self.outputs[number].unfinished_error(text, reason));
        }
    }

    /// A machine's serial console output.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    #[must_use]
    pub fn console(&self, number: usize) -> String {
        self.outputs[number].text()
    }

    /// Returns a machine's complete console lines from offset `from`, and advances `from` past
    /// them.
    ///
    /// ```
    /// # use machine::{Machine, greeting};
    /// # use machine::cluster::Machines;
    /// # use machine::cluster::virtual_lan::{Lan, Link};
    /// # let lan = Lan::new(1, Link::default(), 0);
    /// # let greeting = |_| Machine::builder(greeting("one\ntwo\nthr"));
    /// # let mut machines = Machines::new(lan, 1, greeting)?;
    /// # machines.run_to(1_000_000)?;
    /// let mut from = 4;
    /// assert_eq!(machines.lines_from(0, &mut from), "two\n");
    /// assert_eq!((machines.lines_from(0, &mut from).as_str(), from), ("", 8));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    #[must_use]
    pub fn lines_from(&self, number: usize, from: &mut usize) -> String {
        self.outputs[number].lines_from(from)
    }

    /// A machine's stop reason, if its guest has terminated.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    #[must_use]
    pub fn ended(&self, number: usize) -> Option<Stop> {
        self.status[number].ended
    }

    /// Calls `action` on a machine between steps, and returns its result.
    ///
    /// # Errors
    ///
    /// If the machine's thread panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn with<T: Send + 'static>(
        &mut self,
        number: usize,
        action: impl FnOnce(&mut Machine) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        self.with_node(number, |node| {
            node.clear_history();
            action(&mut node.machine)
        })
    }

    fn with_node<T: Send + 'static>(
        &mut self,
        number: usize,
        action: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Result<T, RunningError> {
        assert!(number < self.status.len(), "there is no machine {number}");
        let frames = self.take_frames_for_ports(|port| port == number);
        let index = number / self.threads.len();
        let reply = self.submit(number % self.threads.len(), move |nodes| {
            nodes[index].receive(frames);
            action(&mut nodes[index])
        });
        let reply = reply.recv().map_err(|_| RunningError::Gone);
        // `action` may have woken the machine.
        self.status[number].next = 0;
        reply
    }

    /// Takes a checkpoint of all machines and the network.
    ///
    /// # Errors
    ///
    /// If a machine cannot be saved.
    pub fn checkpoint(&mut self) -> Result<ClusterCheckpoint, ClusterCheckpointError> {
        self.checkpoints += 1;
        let id = self.checkpoints;
        let mut frames = 0;
        for machine in 0..self.status.len() {
            let kept = self.with_node(machine, move |node| node.checkpoint(id))?;
            frames += kept.map_err(|source| ClusterCheckpointError::State { machine, source })?;
        }
        Ok(ClusterCheckpoint {
            id,
            now: self.now,
            lan: self.lan.clone(),
            status: self.status.clone(),
            frames,
        })
    }

    /// Rolls back to a checkpoint, which stays valid. Later checkpoints are discarded.
    ///
    /// # Errors
    ///
    /// If the checkpoint was discarded or belongs to another cluster.
    pub fn go_back(&mut self, to: &ClusterCheckpoint) -> Result<(), ClusterCheckpointError> {
        let id = to.id;
        self.for_each(move |node| node.go_back(id))?;
        self.lan.clone_from(&to.lan);
        self.status.clone_from(&to.status);
        self.in_flight.clear();
        self.now = to.now;
        Ok(())
    }

    /// Runs one step: to the earliest event plus the network's lookahead (at most 1 ms), but not
    /// past `end`. Machines cannot affect each other within a step, so their output in it is
    /// concurrent.
    ///
    /// # Errors
    ///
    /// If a machine's thread has panicked.
    pub fn advance(&mut self, end: u64) -> Result<(), RunningError> {
        let arrivals = self.in_flight.iter().map(|frame| frame.at);
        let next = self.status.iter().map(|status| status.next);
        let earliest = next.chain(arrivals).min().unwrap_or(u64::MAX);
        // No machine sends a frame before this time.
        let earliest = earliest.max(self.now);
        let ahead = self.lan.lookahead().min(MAX_STEP_NS);
        let until = earliest.saturating_add(ahead).min(end);
        for status in &mut self.status {
            status.add_suspended_time_to_lag(self.now, until);
        }

        let count = self.threads.len();
        let replies: Vec<_> = (0..count)
            .map(|thread| {
                let mut frames = self.take_frames_for_ports(|port| port % count == thread);
                let status = self.status.iter().skip(thread).step_by(count);
                let times: Vec<_> = status
                    .map(|status| [until, status.paused_until].map(|time| status.local_time(time)))
                    .collect();
                self.submit(thread, move |nodes| -> Vec<StepReport> {
                    let run = |(index, node): (usize, &mut Node)| {
                        let own = frames.extract_if(.., |frame| frame.port / count == index);
                        node.receive(own.collect());
                        let [until, paused_until] = times[index];
                        node.run_to(until, paused_until)
                    };
                    nodes.iter_mut().enumerate().map(run).collect()
                })
            })
            .collect();
        let mut sent = Vec::new();
        for (thread, reply) in replies.into_iter().enumerate() {
            let reports = reply.recv().map_err(|_| RunningError::Gone)?;
            for (index, report) in reports.into_iter().enumerate() {
                let number = index * count + thread;
                let status = &mut self.status[number];
                let frames = report.sent.into_iter();
                sent.extend(frames.map(|(at, frame)| (at + status.clock_lag, number, frame)));
                status.next = status.next_event_in_cluster_time(report.next, until);
                status.ended = report.ended;
            }
        }
        self.now = until;
        // The stable sort preserves each sender's order.
        sent.sort_by_key(|(at, number, _)| (*at, *number));
        for (at, number, frame) in sent {
            let sent = self.lan.send(number, at, &frame, |arrival| {
                self.in_flight.push(arrival);
            });
            sent.expect("each machine has a port");
        }
        Ok(())
    }

    fn take_frames_for_ports(&mut self, matches_port: impl Fn(usize) -> bool) -> Vec<Arrival> {
        let frames = self
            .in_flight
            .extract_if(.., |frame| matches_port(frame.port));
        let status = &self.status;
        let own = |frame: Arrival| Arrival {
            at: status[frame.port].local_time(frame.at),
            ..frame
        };
        frames.map(own).collect()
    }

    fn for_each(
        &self,
        action: impl Fn(&mut Node) -> Result<(), MachineStateError> + Clone + Send + 'static,
    ) -> Result<(), ClusterCheckpointError> {
        let count = self.threads.len();
        let all = |thread| {
            let action = action.clone();
            self.submit(thread, move |nodes: &mut [Node]| {
                let mut done = nodes.iter_mut().map(action).enumerate();
                done.find_map(|(index, done)| Some((index, done.err()?)))
            })
        };
        let replies: Vec<_> = (0..count).map(all).collect();
        for (thread, reply) in replies.into_iter().enumerate() {
            let failed = reply.recv().map_err(|_| RunningError::Gone)?;
            if let Some((index, source)) = failed {
                let machine = index * count + thread;
                return Err(ClusterCheckpointError::State { machine, source });
            }
        }
        Ok(())
    }

    fn submit<T: Send + 'static>(
        &self,
        thread: usize,
        action: impl FnOnce(&mut [Node]) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (reply, reply_receiver) = mpsc::channel();
        // If the thread has exited, the caller sees its reply channel close.
        let command: Command = Box::new(move |nodes| drop(reply.send(action(nodes))));
        let _ = self.threads[thread].send(command);
        reply_receiver
    }
}

impl fmt::Debug for Machines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machines")
            .field("now", &self.now)
            .field("status", &self.status)
            .field("in_flight", &self.in_flight.len())
            .finish_non_exhaustive()
    }
}

/// Caps the lookahead, so that console output is checked regularly.
const MAX_STEP_NS: u64 = 1_000_000;

#[cfg(test)]
mod tests;
