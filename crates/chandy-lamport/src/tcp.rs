//! Runs the algorithm of Chandy and Lamport between processes that are all connected by TCP.
//!
//! Each process has a [`Peer`], through which it sends and receives its messages. The peer sends
//! the markers, records the messages in flight, and saves the process's part of each snapshot in
//! the process's own [`Storage`]. After a failure, all processes connect again. They then agree on
//! the newest snapshot that all of them have saved, and continue from it.
//!
//! ```
//! use std::net::TcpListener;
//!
//! use chandy_lamport::MemoryStorage;
//! use chandy_lamport::tcp::{Config, Error, Event, Peer};
//!
//! /// Pays 3 to the other process, and returns the final balance.
//! fn run(config: &Config, listener: TcpListener) -> Result<u64, Error> {
//!     let (mut peer, restored) = Peer::connect(config, listener, MemoryStorage::default())?;
//!     let mut balance = restored.unwrap_or(10);
//!     // Every snapshot is taken after the payment, so a restored process must not repeat it.
//!     if restored.is_none() {
//!         balance -= 3;
//!         peer.send(1 - config.index, &3)?;
//!     }
//!     peer.start_snapshot(&balance)?;
//!     peer.finish()?;
//!     loop {
//!         match peer.receive(&balance, None)? {
//!             Event::Message { message, .. } => balance += message,
//!             Event::Ended => return Ok(balance),
//!             _ => {}
//!         }
//!     }
//! }
//!
//! let [a, b] = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
//! let addresses = [a.local_addr()?.to_string(), b.local_addr()?.to_string()];
//! let config = Config::new(1, addresses.clone());
//! let other = std::thread::spawn(move || run(&config, b));
//! assert_eq!(run(&Config::new(0, addresses), a)? + other.join().unwrap()?, 20);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Beyond loopback, the processes need credentials, which the command `cluster-credentials` issues.
//! Enable the feature `tls`, and set [`Config::security`] to [`Security::from_env`].
//!
//! # Limits
//!
//! - An encoded message has at most [`MESSAGE_MAX`] bytes. The state must fit in memory twice,
//!   and the process waits while its part of a snapshot is written.
//! - A process buffers 1,024 messages of any length. Beyond that and the sockets' buffers, senders
//!   wait for it to receive, and fail after [`Config::timeout`]. Processes that send long bursts to
//!   each other must therefore receive in between.
//! - At most 16 snapshots are in progress at a process. See [`Event::Abandoned`].
//! - Only the newest complete snapshot is kept, so a backup must copy the storages of all processes
//!   while they are stopped.
//! - The end is not agreed on. If a process fails after the others have ended, start all again.
//! - There are no heartbeats. A host that vanishes without closing its connections is noticed only
//!   when a write to it fails. To notice it sooner, take snapshots regularly, and connect again if
//!   none has become [complete](Event::Complete) for too long.

mod config;
mod error;
mod handshake;
mod links;
mod parts;
mod wire;

use std::net::TcpListener;
use std::time::{Duration, Instant};

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::marker::PhantomData;
use core::{fmt, slice};

use schema_codec::MessageCodec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{ChannelEnd, Edge, Input, Options, Output, Process, Protocol, SnapshotId, Storage};
pub use config::Config;
pub use error::Error;
use links::{Arrival, Links};
use parts::{LocalPart, Parts};
pub use tcp_mesh::Security;
#[cfg(feature = "tls")]
pub use tcp_mesh::tls::Tls;

/// Maximum length of an encoded message: 1 MiB.
pub const MESSAGE_MAX: usize = 1 << 20;

/// Maximum number of incomplete snapshots whose acknowledgements are remembered.
const INCOMPLETE_MAX: usize = 1_024;

/// What [`Peer::receive`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<M> {
    /// A message has arrived. Apply it to the state before the next call that takes the state.
    Message {
        /// The sender's index.
        from: usize,
        /// What it has sent.
        message: M,
    },
    /// This process has copied its state for the snapshot, and has sent its markers.
    StateTaken(SnapshotId),
    /// All markers have arrived, and this process has saved its part of the snapshot.
    Saved {
        /// The snapshot.
        id: SnapshotId,
        /// The messages that were in flight to this process, with their senders' indexes.
        in_flight: Vec<(usize, M)>,
    },
    /// All processes have saved their parts, so none will return to an earlier snapshot.
    Complete(SnapshotId),
    /// This process has given up the snapshot, because too many were in progress. It will never be
    /// complete.
    Abandoned(SnapshotId),
    /// All processes, including this one, have called [`Peer::finish`], and all messages to this
    /// process were received.
    Ended,
    /// Nothing has happened within the timeout.
    TimedOut,
}

/// One process's connections to all others. `T` is the process's state, and `M` is a message.
///
/// The state that is passed to a method must reflect exactly the messages that the process has sent
/// and received so far.
///
/// After an error, drop the peer and connect again. That closes the connections, so the other
/// processes get [`Error::Lost`] and do the same.
pub struct Peer<T, M> {
    config: Config,
    process: Process<Vec<u8>>,
    links: Links,
    parts: Parts,
    codec: MessageCodec<M>,
    restored: Option<SnapshotId>,
    /// Marks the parts that are saved until the processes connect again.
    run: u64,
    /// The highest ID that is known to be in use.
    last: SnapshotId,
    /// The newest snapshot that all processes have saved.
    complete: SnapshotId,
    recording: BTreeMap<SnapshotId, LocalPart>,
    /// The processes that have saved each incomplete snapshot.
    saved_by: BTreeMap<SnapshotId, BTreeSet<usize>>,
    events: VecDeque<Event<M>>,
    is_finished: bool,
    has_failed: bool,
    state: PhantomData<fn(&T)>,
}

impl<T: Serialize + DeserializeOwned, M: Serialize + DeserializeOwned> Peer<T, M> {
    /// Connects to all other processes, and restores the newest snapshot that all have saved.
    /// Returns this process's state in that snapshot, or `None` if the processes start from the
    /// beginning. The messages that were in flight are received again.
    ///
    /// The others must reach `listener` at this process's address. It is closed before this
    /// returns. Each process needs a `storage` of its own, which the peer locks.
    ///
    /// # Errors
    ///
    /// If `listener` needs credentials, if a process does not connect in time or has other
    /// settings, if the storage fails, or if the processes have no snapshot in common although one
    /// was complete.
    pub fn connect(
        config: &Config,
        listener: TcpListener,
        storage: impl Storage<Error: core::error::Error + Send + Sync> + Send + 'static,
    ) -> Result<(Self, Option<T>), Error> {
        config.validate()?;
        let port = config.security.adopt(listener)?;
        let parts = Parts::open(config, storage)?;
        // This closes the listener, so a process that connects again waits until this one does too.
        let agreed = handshake::connect(config, port, parts.inventory()?)?;
        let links = Links::start(config, agreed.inputs, agreed.outputs)?;
        let restored = Some(agreed.snapshot).filter(|id| *id != parts::BEGINNING);
        let (state, in_flight) = match restored {
            Some(id) => parts
                .read(id)
                .map(|(state, in_flight)| (Some(state), in_flight))?,
            None => (None, Vec::new()),
        };
        let recorded = in_flight
            .into_iter()
            .map(|(channel, message)| (ChannelEnd::In(channel), message));
        let options = Options::new(Protocol::ChandyLamport);
        let inputs = config.channels().map(|_| Edge::Back);
        let process = Process::restore(options, inputs, config.channels().len(), recorded)?;
        let peer = Self {
            config: config.clone(),
            process,
            links,
            parts,
            codec: MessageCodec::default(),
            restored,
            run: agreed.run,
            last: agreed.last,
            complete: agreed.snapshot,
            recording: BTreeMap::new(),
            saved_by: BTreeMap::new(),
            events: VecDeque::new(),
            is_finished: false,
            has_failed: false,
            state: PhantomData,
        };
        Ok((peer, state))
    }

    /// The snapshot that [`connect`](Self::connect) has restored.
    #[must_use]
    pub fn restored(&self) -> Option<SnapshotId> {
        self.restored
    }

    /// Sends a message to the process with the index `to`.
    ///
    /// # Errors
    ///
    /// If `to` is no other process, the message is too long or cannot be encoded, this process has
    /// finished, or the connection is lost.
    pub fn send(&mut self, to: usize, message: &M) -> Result<(), Error> {
        self.guarded(|peer| {
            peer.ensure_not_finished()?;
            let to = peer.config.channel_of(to).ok_or(Error::NoProcess(to))?;
            let message = peer.codec.encode(message)?;
            if message.len() > MESSAGE_MAX {
                return Err(Error::TooLong(message.len()));
            }
            peer.process.step(0, Input::Send { to, message })?;
            peer.transmit()
        })
    }

    /// Starts a snapshot. Any process may do so, also while other snapshots are in progress.
    ///
    /// # Errors
    ///
    /// If the state cannot be encoded, this process has finished, or a connection is lost.
    pub fn start_snapshot(&mut self, state: &T) -> Result<SnapshotId, Error> {
        self.guarded(|peer| {
            peer.ensure_not_finished()?;
            let id = SnapshotId(peer.last.0 + 1);
            peer.step(Input::Initiate(id), state)?;
            Ok(id)
        })
    }

    /// Tells the others that this process will send no more messages. It must still receive until
    /// [`Event::Ended`]. A second call has no effect.
    ///
    /// # Errors
    ///
    /// If a connection is lost.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.guarded(|peer| {
            if !core::mem::replace(&mut peer.is_finished, true) {
                for to in peer.config.channels() {
                    peer.process.step(0, Input::Finish(to))?;
                }
            }
            peer.transmit()
        })
    }

    /// Waits for the next event. `state` is copied if the first marker of a snapshot arrives.
    ///
    /// # Errors
    ///
    /// If a connection is lost, a process violates the protocol, a value cannot be encoded or
    /// decoded, or the storage fails. After [`Error::OthersFinished`], the peer remains usable.
    pub fn receive(&mut self, state: &T, timeout: Option<Duration>) -> Result<Event<M>, Error> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        match self.guarded(|peer| peer.next_event(state, deadline))? {
            Event::TimedOut if deadline.is_none() => Err(Error::OthersFinished),
            event => Ok(event),
        }
    }

    fn next_event(&mut self, state: &T, deadline: Option<Instant>) -> Result<Event<M>, Error> {
        loop {
            // No input is processed while an event waits, so `state` reflects all deliveries.
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            if let Some(from) = self.config.channels().find(|&it| self.process.is_ready(it)) {
                self.step(Input::Next(from), state)?;
                continue;
            }
            let others_have_finished = self.process.all_ended();
            if others_have_finished && self.is_finished {
                return Ok(Event::Ended);
            }
            // Once the others have finished, they wait for this process, so it must not block.
            let deadline = deadline.or_else(|| others_have_finished.then(Instant::now));
            match self.links.receive(deadline)? {
                Some((from, Arrival::Envelope(wire))) => {
                    self.step(Input::Arrive { from, wire }, state)?;
                }
                Some((from, Arrival::Saved(id))) => {
                    self.acknowledge(id, self.config.process_of(from))?;
                }
                // A process may exit only after all have finished.
                Some((_, Arrival::Closed(_))) if self.is_finished => {}
                Some((from, Arrival::Closed(source))) => return Err(self.links.lost(from, source)),
                None => return Ok(Event::TimedOut),
            }
        }
    }

    /// An error may have lost a message, so no later call may succeed and save a wrong snapshot.
    fn guarded<R>(&mut self, call: impl FnOnce(&mut Self) -> Result<R, Error>) -> Result<R, Error> {
        if self.has_failed {
            return Err(Error::Failed);
        }
        call(self).inspect_err(|_| self.has_failed = true)
    }

    fn ensure_not_finished(&self) -> Result<(), Error> {
        if self.is_finished {
            return Err(Error::Finished);
        }
        Ok(())
    }

    fn step(&mut self, input: Input<Vec<u8>>, state: &T) -> Result<(), Error> {
        self.process.step(0, input)?;
        let outputs: Vec<_> = self.process.outputs().collect();
        // The markers leave first, so that the others need not wait for this process's disk.
        self.transmit()?;
        for output in outputs {
            match output {
                Output::Deliver { from, message } => {
                    let (from, message) = self.decode(from, &message)?;
                    self.events.push_back(Event::Message { from, message });
                }
                Output::TakeState(id) => {
                    self.last = self.last.max(id);
                    let state = schema_codec::to_bytes(slice::from_ref(state))?;
                    self.recording.entry(id).or_default().state = state;
                    self.events.push_back(Event::StateTaken(id));
                }
                Output::Record { id, place, message } => {
                    let (ChannelEnd::In(from) | ChannelEnd::Out(from)) = place;
                    let part = self.recording.entry(id).or_default();
                    part.in_flight.push((from, message));
                }
                Output::Complete(id) => self.save(id)?,
                Output::Declined(id) => {
                    self.recording.remove(&id);
                    self.events.push_back(Event::Abandoned(id));
                }
                Output::Transmit { .. } | Output::Ended(_) => {}
            }
        }
        Ok(())
    }

    /// Writes everything that the process has queued at its outputs to the sockets.
    fn transmit(&mut self) -> Result<(), Error> {
        for to in self.config.channels() {
            while self.process.has_output(to) {
                self.process.step(0, Input::Transmit(to))?;
            }
        }
        for output in self.process.outputs() {
            if let Output::Transmit { to, wire } = output {
                self.links.send(to, wire)?;
            }
        }
        Ok(())
    }

    fn decode(&mut self, channel: usize, message: &[u8]) -> Result<(usize, M), Error> {
        Ok((self.config.process_of(channel), self.codec.decode(message)?))
    }

    fn save(&mut self, id: SnapshotId) -> Result<(), Error> {
        let part = self.recording.remove(&id).unwrap_or_default();
        self.parts.write(id, self.run, &part)?;
        self.links.announce_saved(id);
        let in_flight = part.in_flight.iter();
        let in_flight = in_flight
            .map(|(from, message)| self.decode(*from, message))
            .collect::<Result<_, _>>()?;
        self.events.push_back(Event::Saved { id, in_flight });
        self.acknowledge(id, self.config.index)
    }

    /// Notes that a process has saved its part. Once all have, older snapshots are deleted.
    fn acknowledge(&mut self, id: SnapshotId, process: usize) -> Result<(), Error> {
        if id <= self.complete {
            return Ok(());
        }
        let saved_by = self.saved_by.entry(id).or_default();
        saved_by.insert(process);
        if saved_by.len() == self.config.addresses.len() {
            self.complete = id;
            self.saved_by.retain(|other, _| *other > id);
            self.parts.delete_before(id)?;
            self.events.push_back(Event::Complete(id));
        } else if self.saved_by.len() > INCOMPLETE_MAX {
            self.saved_by.pop_first();
        }
        Ok(())
    }
}

impl<T, M> fmt::Debug for Peer<T, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
