//! A blocking client that discovers the leader and retries requests. Its session keeps a retried
//! write from being applied twice (Raft paper, section 8).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read};
use std::marker::PhantomData;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use raft_log::NodeId;

mod backup;
mod state_machine;
mod transport;

use crate::Security;
use crate::frame::{self, FrameError};
use crate::names::resolve_with_timeout;
use crate::program::Program;
use crate::protocol::{
    Effect, Hello, Numbered, ReadConsistency, Reply, Request, Status, conditional_id,
};
use crate::service::ServiceId;
use crate::tls::{describe_error, is_tls};
use transport::Transport;

/// Delay before a retry.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// An attempt ends if the server is silent for this long. The timeout doubles each time it expires
/// for the same server, because the request may still be in the buffers of a slow link.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The request ID of probes: status requests that check whether a server is still alive while it is
/// slow to reply.
const PROBE_ID: u64 = u64::MAX;

#[derive(Debug, thiserror::Error)]
#[error("no reply")]
struct Silent;
/// The upper limit for timeouts, which is a century. Longer timeouts could overflow `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The request timed out. A write may have been applied, or may be applied later.
    #[error("request timed out: {0}")]
    Timeout(String),
    /// A server rejected the request, or it cannot be sent.
    #[error("refused: {0}")]
    Refused(String),
    /// The session expired. Its last write may have been applied.
    #[error("the session has expired")]
    Expired,
    /// The reply has the wrong type for the request.
    #[error("unexpected reply: {0:?}")]
    Unexpected(Box<Reply>),
}

/// A client of the program `P`.
#[derive(Debug)]
pub struct Client<P> {
    cluster: String,
    /// Addresses of servers.
    addresses: Vec<String>,
    /// Index in `addresses` of the server to try next.
    target: usize,
    /// The last server tried in round-robin order. Redirects do not change it, so that outdated
    /// redirects cannot keep the client from reaching every server.
    cursor: usize,
    timeout: Duration,
    security: Security,
    stream: Option<Transport>,
    input: Vec<u8>,
    request_id: u64,
    session: Option<u64>,
    sequence: u64,
    program: PhantomData<fn() -> P>,
}

impl<P: Program> Client<P> {
    /// Creates a client with an initial list of servers. `timeout` limits each request, including
    /// its retries. An empty `cluster` name matches any cluster.
    pub fn new(cluster: &str, addresses: &[String], timeout: Duration) -> Self {
        Self {
            cluster: cluster.to_owned(),
            addresses: addresses.to_vec(),
            target: 0,
            cursor: 0,
            timeout,
            security: Security::default(),
            stream: None,
            input: Vec::new(),
            request_id: 0,
            session: None,
            sequence: 0,
            program: PhantomData,
        }
    }

    /// Sets how connections are protected. Addresses beyond loopback need credentials.
    #[must_use]
    pub fn with_security(mut self, security: Security) -> Self {
        self.security = security;
        self
    }

    /// Submits a write, which is applied at most once regardless of retries.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After a timeout, the outcome of the write is unknown.
    pub fn write(&mut self, operation: P::Operation<'_>) -> Result<Effect, ClientError> {
        let sequence = self.next_sequence()?;
        self.write_as(sequence, operation)
    }

    /// Submits a write with an explicit sequence number, from 1. Repeating the latest number
    /// returns the cached result.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub fn write_as(
        &mut self,
        sequence: u64,
        operation: P::Operation<'_>,
    ) -> Result<Effect, ClientError> {
        match self.submit(sequence, operation)? {
            Reply::Effect(effect) => Ok(effect),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    fn submit(&mut self, sequence: u64, operation: P::Operation<'_>) -> Result<Reply, ClientError> {
        let session = self.session()?;
        self.sequence = self.sequence.max(sequence);
        let request = Request::Write {
            session,
            sequence,
            operation,
        };
        match self.call(&request)? {
            Reply::Effect(Effect::Expired) => {
                self.session = None;
                self.sequence = 0;
                Err(ClientError::Expired)
            }
            Reply::Effect(Effect::TooLong) => Err(ClientError::Refused(
                "the value would become too long".to_owned(),
            )),
            reply => Ok(reply),
        }
    }

    fn next_sequence(&self) -> Result<u64, ClientError> {
        let reason = "the session has used its last sequence number: create a new client";
        self.sequence
            .checked_add(1)
            .ok_or_else(|| ClientError::Refused(reason.to_owned()))
    }

    fn session(&mut self) -> Result<u64, ClientError> {
        if let Some(session) = self.session {
            return Ok(session);
        }
        match self.call(&Request::Open)? {
            Reply::Effect(Effect::Opened(session)) => {
                self.session = Some(session);
                Ok(session)
            }
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Reads a value.
    ///
    /// # Errors
    ///
    /// [`ClientError`].
    pub fn get(
        &mut self,
        key: &[u8],
        consistency: ReadConsistency,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        let request = Request::Get {
            key,
            currency: consistency,
        };
        match self.call(&request)? {
            Reply::Value(value) => Ok(value),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Asks one server for its status.
    ///
    /// # Errors
    ///
    /// [`ClientError`].
    pub fn status(&mut self) -> Result<Status, ClientError> {
        match self.call(&Request::Status)? {
            Reply::Status(status) => Ok(*status),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Sends an administrative request, such as a membership change or a leadership transfer.
    ///
    /// # Errors
    ///
    /// [`ClientError`].
    pub fn admin(&mut self, request: &Request<'_, P::Operation<'_>>) -> Result<(), ClientError> {
        match self.call(request)? {
            Reply::Accepted | Reply::Effect(Effect::Done) => Ok(()),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    /// Starts a membership change if the current members still match the status `seen`. Otherwise
    /// returns `false`; the caller should then fetch the leader's status again, which may show that
    /// the change has already been made.
    ///
    /// # Errors
    ///
    /// [`ClientError`].
    pub fn change_members(
        &mut self,
        seen: &Status,
        voters: BTreeSet<NodeId>,
        learners: BTreeSet<NodeId>,
    ) -> Result<bool, ClientError> {
        let id = conditional_id(&seen.voters, &seen.learners);
        match self.call_with_id(id, &Request::Members { voters, learners })? {
            Reply::Accepted => Ok(true),
            Reply::Effect(Effect::Swapped(false)) => Ok(false),
            other => Err(ClientError::Unexpected(Box::new(other))),
        }
    }

    fn call(&mut self, request: &Request<'_, P::Operation<'_>>) -> Result<Reply, ClientError> {
        self.request_id += 1;
        self.call_with_id(self.request_id, request)
    }

    /// Sends a request with the given ID, and retries it. All attempts can use the same `id`,
    /// because the connection is closed after an attempt that gets no reply.
    fn call_with_id(
        &mut self,
        id: u64,
        request: &Request<'_, P::Operation<'_>>,
    ) -> Result<Reply, ClientError> {
        if self.addresses.is_empty() {
            let reason = "the client has no server address: pass at least one to `Client::new`";
            return Err(ClientError::Refused(reason.to_owned()));
        }
        let deadline = Instant::now() + self.timeout.min(TIMEOUT_MAX);
        let mut previous = String::new();
        let mut silences = BTreeMap::new();
        loop {
            let silence = silences
                .get(&self.target)
                .copied()
                .unwrap_or(SILENCE_TIMEOUT);
            let problem = match self.attempt(id, request, silence, deadline) {
                Ok(Reply::NotLeader { leader }) => {
                    self.follow_redirect(leader.map(|(_, address)| address))
                }
                Ok(Reply::Busy(reason)) => reason,
                Ok(Reply::Refused(reason)) => return Err(ClientError::Refused(reason)),
                Ok(reply) => return Ok(reply),
                Err(problem) => {
                    if problem.is::<Silent>() {
                        silences.insert(self.target, silence.saturating_mul(2));
                    }
                    let problem = format!("{}: {problem}", self.addresses[self.target]);
                    self.stream = None;
                    self.next_server();
                    problem
                }
            };
            if Instant::now() + RETRY_BACKOFF >= deadline {
                // Report the previous attempt's error too. The deadline may have cut the last
                // attempt short, so its error may not show the real cause.
                let mut problems = vec![previous, problem];
                problems.dedup();
                problems.retain(|problem| !problem.is_empty());
                return Err(ClientError::Timeout(problems.join("; then ")));
            }
            if !problem.is_empty() {
                previous = problem;
                thread::sleep(RETRY_BACKOFF);
            }
        }
    }

    /// Switches to the hinted leader, or else to the next server. Returns the reason to back off,
    /// or an empty string to retry immediately.
    fn follow_redirect(&mut self, leader: Option<String>) -> String {
        let Some(address) = leader else {
            self.next_server();
            return format!(
                "no leader: an election needs a majority of the servers. If quorum is permanently \
                 lost, see `{} recover`",
                P::NAME
            );
        };
        let known = self.addresses.iter().position(|known| *known == address);
        let index = known.unwrap_or_else(|| {
            self.addresses.push(address.clone());
            self.addresses.len() - 1
        });
        if index == self.target {
            return format!("{address} redirects to itself");
        }
        self.switch_server(index);
        String::new()
    }

    fn next_server(&mut self) {
        let step = if (self.cursor + 1) % self.addresses.len() == self.target {
            2
        } else {
            1
        };
        self.cursor = (self.cursor + step) % self.addresses.len();
        self.switch_server(self.cursor);
    }

    fn switch_server(&mut self, index: usize) {
        if index != self.target {
            self.target = index;
            self.stream = None;
        }
    }

    fn attempt(
        &mut self,
        id: u64,
        request: &Request<'_, P::Operation<'_>>,
        silence: Duration,
        deadline: Instant,
    ) -> anyhow::Result<Reply> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = remaining.min(silence).max(Duration::from_millis(1));
        let mut frames = Vec::new();
        let (number, body) = (id, request);
        if let Err(error) = frame::push(&Numbered { number, body }, &mut frames) {
            return Ok(Reply::Refused(format!("cannot send the request: {error}")));
        }
        if self.stream.is_none() {
            let name = &self.addresses[self.target];
            let until = Instant::now() + timeout;
            let resolved = Vec::from_iter(resolve_with_timeout(name, timeout)?);
            let stream = match self.security.resolve(&resolved[..]) {
                Ok(permitted) => connect(&permitted, until)?,
                Err(error) => return Ok(Reply::Refused(error.to_string())),
            };
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(timeout))?;
            let stream = Transport::new(stream, name, self.security.tls())?;
            let cluster = self.cluster.clone();
            let mut hello = Vec::new();
            frame::push(&Hello::Client { cluster }, &mut hello)?;
            frame::push(&ServiceId::of::<P>().to_request(), &mut hello)?;
            frames = [hello, frames].concat();
            self.input.clear();
            self.stream = Some(stream);
        }
        if let Some(stream) = &mut self.stream
            && let Err(error) = stream.send(&frames, silence, deadline)
        {
            return tls_error_to_reply(error);
        }
        self.read_reply(
            id,
            silence,
            deadline.max(Instant::now() + Duration::from_millis(1)),
        )
    }

    /// Waits until the deadline, for as long as the server sends data or answers probes.
    fn read_reply(
        &mut self,
        id: u64,
        silence: Duration,
        deadline: Instant,
    ) -> anyhow::Result<Reply> {
        let mut has_probed = false;
        loop {
            while let Some((payload, bytes)) = frame::first(&self.input)? {
                let reply: Numbered<Reply> = frame::decode(payload)?;
                self.input.drain(..bytes);
                match reply {
                    // Request ID 0 rejects the connection itself. If the server is only busy, try
                    // the next one.
                    Numbered {
                        number: 0,
                        body: Reply::Busy(reason),
                    } => anyhow::bail!(reason),
                    Numbered { number, body } if number == id || number == 0 => {
                        return Ok(body);
                    }
                    _ => {}
                }
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            anyhow::ensure!(!remaining.is_zero(), Silent);
            let stream = self.stream.as_mut().ok_or(FrameError::Payload)?;
            let wait = if has_probed {
                silence * 3 / 4
            } else {
                silence / 4
            };
            stream
                .socket()
                .set_read_timeout(Some(remaining.min(wait)))?;
            let mut buffer = [0; 16 << 10];
            match stream.read(&mut buffer) {
                Ok(0) if is_tls(&self.input) => {
                    let reason = "this server speaks TLS: give the client its credentials";
                    return Ok(Reply::Refused(reason.to_owned()));
                }
                Ok(0) => anyhow::bail!("the server closed the connection"),
                Ok(bytes) => {
                    self.input.extend_from_slice(&buffer[..bytes]);
                    has_probed = false;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock && !has_probed => {
                    let (mut probe, number, body) = (Vec::new(), PROBE_ID, Request::<()>::Status);
                    frame::push(&Numbered { number, body }, &mut probe)?;
                    stream.send(&probe, silence, deadline).map_err(|_| Silent)?;
                    has_probed = true;
                }
                Err(error) => return tls_error_to_reply(error),
            }
        }
    }
}

/// Connects to the first address that accepts.
fn connect(addresses: &[SocketAddr], until: Instant) -> io::Result<TcpStream> {
    let remaining = || until.saturating_duration_since(Instant::now());
    let mut last_error = io::Error::from(ErrorKind::TimedOut);
    for address in addresses {
        let remaining = remaining().max(Duration::from_millis(1));
        match TcpStream::connect_timeout(address, remaining) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Converts a TLS error to a final rejection, because retrying cannot fix a misconfiguration. Other
/// I/O errors stay retryable.
fn tls_error_to_reply(error: io::Error) -> anyhow::Result<Reply> {
    anyhow::ensure!(error.kind() != ErrorKind::WouldBlock, Silent);
    if error.kind() != ErrorKind::InvalidData {
        return Err(error.into());
    }
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let reason = match inner {
        Some(rustls::Error::InvalidMessage(_)) => "this server speaks plain text, not TLS".into(),
        Some(inner) => describe_error(inner),
        None => error.to_string(),
    };
    Ok(Reply::Refused(reason))
}
