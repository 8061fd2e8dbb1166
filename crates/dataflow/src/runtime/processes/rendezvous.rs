//! Establishes the connections between the processes at the start of a run.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::state::stable_hash;
use parking_lot::Mutex;
use tcp_mesh::{Acceptor, Port, Stream};

use super::handshake::{ConnectionKind, Expected, Handshake, greet};
use super::{Processes, connection_error};
use crate::runtime::channel::Endpoint;
use crate::runtime::connection::{Incoming, Outgoing};
use crate::runtime::control_link::ControlLink;
use crate::{Job, Stopper, TaskError};

pub(super) struct Rendezvous<'a> {
    processes: &'a Processes,
    pub(super) job: &'a Job,
    pub(super) stopper: &'a Stopper,
    handshake: Handshake,
    acceptor: Mutex<Acceptor<Port, Expected>>,
    /// Set if this process could not connect, and so need not wait for the others.
    has_failed: AtomicBool,
}

impl<'a> Rendezvous<'a> {
    pub(super) fn listen(
        processes: &'a Processes,
        job: &'a Job,
        stopper: &'a Stopper,
    ) -> Result<Self, TaskError> {
        let address = processes.addresses[processes.own];
        let port = processes.security.listen(address);
        let port = port.map_err(TaskError::io(format!("listening at {address}")))?;
        Ok(Self {
            processes,
            job,
            stopper,
            handshake: Handshake {
                run: processes.run,
                job: stable_hash(&job.operators().collect::<Vec<_>>()),
            },
            acceptor: Mutex::new(Acceptor::new(port)),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Waits for all followers to connect, and returns their control links in process order.
    pub(super) fn accept_followers(&self) -> Result<Vec<ControlLink>, TaskError> {
        let others = 1..self.processes.addresses.len();
        let mut controls: Vec<_> = others.map(|_| None).collect();
        let mut refused = None;
        while let Some(missing) = controls.iter().position(Option::is_none) {
            let peer = self.accept_peer(missing + 1, &mut refused)?;
            if let (ConnectionKind::Control(process), control) = peer
                && let Some(place) = process.checked_sub(1).and_then(|at| controls.get_mut(at))
                && place.replace(control).is_some()
            {
                log::warn!("process {process} has restarted, or runs twice");
            }
        }
        Ok(controls.into_iter().flatten().collect())
    }

    pub(super) fn dial_leader(&self) -> Result<ControlLink, TaskError> {
        self.dial(0, ConnectionKind::Control(self.processes.own))
    }

    /// Creates the endpoint of every link. For a link between two processes, the sender opens the
    /// connection.
    pub(super) fn connect(&self, process_of: &[usize]) -> Result<Vec<Endpoint>, TaskError> {
        // A handshake needs both sides, so each process must accept while it connects.
        let (endpoints, incoming) = thread::scope(|scope| {
            let incoming = scope.spawn(|| self.accept_links(process_of));
            let endpoints = self.open_links(process_of);
            self.has_failed.store(endpoints.is_err(), Ordering::Relaxed);
            (endpoints, incoming.join())
        });
        let incoming = incoming.unwrap_or_else(|panic| resume_unwind(panic));
        let mut endpoints = endpoints?;
        for (number, incoming) in incoming? {
            endpoints[number] = Endpoint::Incoming(Mutex::new(incoming));
        }
        Ok(endpoints)
    }

    /// Returns an endpoint for every link, which is `Remote` unless this process is its sender.
    fn open_links(&self, process_of: &[usize]) -> Result<Vec<Endpoint>, TaskError> {
        let mut endpoints = Vec::new();
        for (number, link) in self.job.links().iter().enumerate() {
            endpoints.push(match (process_of[link.from], process_of[link.to]) {
                (from, _) if from != self.processes.own => Endpoint::Remote,
                (from, to) if from == to => {
                    self.processes.continuous.local_channel(link.is_back_edge)
                }
                (_, to) => {
                    let control = self.dial(to, ConnectionKind::Records(number))?;
                    let outgoing = Outgoing::new(control, link.divide);
                    Endpoint::Outgoing(Mutex::new(outgoing.map_err(connection_error)?))
                }
            });
        }
        Ok(endpoints)
    }

    /// Accepts the links from other processes, and returns each with its index.
    fn accept_links(&self, process_of: &[usize]) -> Result<Vec<(usize, Incoming)>, TaskError> {
        let (own, links) = (self.processes.own, self.job.links());
        let mut missing: BTreeSet<_> = (0..links.len())
            .filter(|&at| process_of[links[at].to] == own && process_of[links[at].from] != own)
            .collect();
        let (mut accepted, mut refused) = (Vec::new(), None);
        while let Some(&first) = missing.first() {
            let peer = self.accept_peer(process_of[links[first].from], &mut refused)?;
            if let (ConnectionKind::Records(number), control) = peer
                && missing.remove(&number)
            {
                let incoming = Incoming::new(control, links[number].decode);
                accepted.push((number, incoming.map_err(connection_error)?));
            }
        }
        Ok(accepted)
    }

    /// Connects to a process, and retries until it answers. Another program may have its port for a
    /// while, as a port forwarder does that is started first.
    fn dial(&self, process: usize, kind: ConnectionKind) -> Result<ControlLink, TaskError> {
        let (address, since) = (self.processes.addresses[process], Instant::now());
        let mut stranger = None;
        let attempt = || {
            let security = &self.processes.security;
            let stream = security.dial(&address.to_string(), CONNECT_TIMEOUT)?;
            match greet(&stream) {
                Ok(()) => Ok(Ok(stream)),
                // Another attempt would present the same certificates.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(Err(error)),
                Err(error) => Err(stranger.insert(error).kind().into()),
            }
        };
        let link = match tcp_mesh::retry(|| self.gives_up(since), attempt) {
            Ok(greeted) => greeted.and_then(|stream| self.handshake.open(stream, kind)),
            // A process of another version may have ended since, but its answer explains more.
            Err(error) => Err(stranger.unwrap_or(error)),
        };
        link.map_err(TaskError::io(format!(
            "connecting to process {process} at {address}"
        )))
    }

    /// Accepts the next connection from a process of this run. Anyone may connect, so a refused
    /// peer does not end the run. `refused` keeps the reason, which explains a later timeout.
    /// That error also names the process `awaited`.
    fn accept_peer(
        &self,
        awaited: usize,
        refused: &mut Option<String>,
    ) -> Result<(ConnectionKind, ControlLink), TaskError> {
        let since = Instant::now();
        let mut answer = |stream: &mut Stream, expected: &mut Expected| {
            let peer = stream.socket().peer_addr()?.ip();
            let accepted = self.handshake.accept(stream, expected);
            accepted.inspect_err(|error| report_refusal(peer, error, refused))
        };
        let mut acceptor = self.acceptor.lock();
        let accepted =
            tcp_mesh::retry(|| self.gives_up(since), || acceptor.try_accept(&mut answer));
        let (_, _, peer) = accepted.map_err(|error| {
            let cause = match refused.take() {
                Some(reason) => io::Error::new(ErrorKind::TimedOut, reason),
                None => error,
            };
            let address = self.processes.addresses[self.processes.own];
            let what = format!("waiting for process {awaited} to connect to {address}");
            TaskError::io(what)(cause)
        })?;
        Ok(peer)
    }

    fn gives_up(&self, waits_since: Instant) -> bool {
        self.stopper.is_stopped()
            || self.has_failed.load(Ordering::Relaxed)
            || waits_since.elapsed() > CONNECT_TIMEOUT
    }
}

/// Warns of a handshake that has failed, unless `last` already has the same reason.
fn report_refusal(peer: IpAddr, error: &io::Error, last: &mut Option<String>) {
    use ErrorKind::{ConnectionReset, UnexpectedEof, WouldBlock};
    // The handshake is still in progress, or the peer has left by itself, as a health check does.
    if matches!(error.kind(), WouldBlock | UnexpectedEof | ConnectionReset) {
        return;
    }
    let reason = format!("a peer at {peer} was refused: {error}");
    if last.as_ref() != Some(&reason) {
        log::warn!("{reason}");
        *last = Some(reason);
    }
}

/// How long a process waits for the next connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
