//! A blocking client that discovers the leader and retries requests. Its session keeps a retried
//! write from being applied twice (Raft paper, section 8).

use std::io::{self, ErrorKind, Read, Write};
use std::marker::PhantomData;
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

mod state_machine;
mod transport;

use crate::frame::{self, FrameError};
use crate::names::resolve_with_timeout;
use crate::program::Program;
use crate::protocol::{Effect, Hello, Numbered, ReadConsistency, Reply, Request, Status};
use crate::tls::{Tls, describe_error, is_tls};
use transport::Transport;

/// Delay before a retry.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// Timeout of one attempt on one server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// A century. Longer timeouts could overflow `Instant`.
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
    timeout: Duration,
    tls: Option<Tls>,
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
            timeout,
            tls: None,
            stream: None,
            input: Vec::new(),
            request_id: 0,
            session: None,
            sequence: 0,
            program: PhantomData,
        }
    }

    /// Uses TLS, if `tls` is given.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<&Tls>) -> Self {
        self.tls = tls.cloned();
        self
    }

    /// The former name of [`with_tls`](Self::with_tls).
    #[deprecated(since = "0.1.0", note = "renamed to `with_tls`")]
    #[must_use]
    pub fn over(self, tls: Option<&Tls>) -> Self {
        self.with_tls(tls)
    }

    /// Submits a write, which is applied at most once regardless of retries.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After a timeout, the outcome of the write is unknown.
    pub fn write(&mut self, operation: P::Operation<'_>) -> Result<Effect, ClientError> {
        let sequence = self.sequence + 1;
        self.write_as(sequence, operation)
    }

    /// Submits a write with an explicit sequence number. Repeating the latest sequence number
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

    /// The former name of [`admin`](Self::admin).
    #[deprecated(since = "0.1.0", note = "renamed to `admin`")]
    pub fn order(&mut self, request: &Request<'_, P::Operation<'_>>) -> Result<(), ClientError> {
        self.admin(request)
    }

    fn call(&mut self, request: &Request<'_, P::Operation<'_>>) -> Result<Reply, ClientError> {
        if self.addresses.is_empty() {
            let reason = "the client has no server address: pass at least one to `Client::new`";
            return Err(ClientError::Refused(reason.to_owned()));
        }
        let deadline = Instant::now() + self.timeout.min(TIMEOUT_MAX);
        let mut previous = String::new();
        loop {
            let problem = match self.attempt(request, deadline) {
                Ok(Reply::NotLeader { leader }) => {
                    self.redirect(leader.map(|(_, address)| address))
                }
                Ok(Reply::Busy(reason)) => reason,
                Ok(Reply::Refused(reason)) => return Err(ClientError::Refused(reason)),
                Ok(reply) => return Ok(reply),
                Err(problem) => {
                    let problem = format!("{}: {problem}", self.addresses[self.target]);
                    self.stream = None;
                    self.switch_server((self.target + 1) % self.addresses.len());
                    problem
                }
            };
            if Instant::now() + RETRY_BACKOFF >= deadline {
                // The deadline may have cut the last attempt short, which would hide the cause.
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
    fn redirect(&mut self, leader: Option<String>) -> String {
        let Some(address) = leader else {
            self.switch_server((self.target + 1) % self.addresses.len());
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

    fn switch_server(&mut self, index: usize) {
        if index != self.target {
            self.target = index;
            self.stream = None;
        }
    }

    fn attempt(
        &mut self,
        request: &Request<'_, P::Operation<'_>>,
        deadline: Instant,
    ) -> anyhow::Result<Reply> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let until = Instant::now() + remaining.min(ATTEMPT_TIMEOUT).max(Duration::from_millis(1));
        self.request_id += 1;
        let mut frames = Vec::new();
        let (number, body) = (self.request_id, request);
        if let Err(error) = frame::push(&Numbered { number, body }, &mut frames) {
            return Ok(Reply::Refused(format!("cannot send the request: {error}")));
        }
        if self.stream.is_none() {
            let name = &self.addresses[self.target];
            let stream = connect(name, until)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
            let stream = Transport::new(stream, name, self.tls.as_ref())?;
            let cluster = self.cluster.clone();
            let mut hello = Vec::new();
            frame::push(&Hello::Client { cluster }, &mut hello)?;
            frames = [hello, frames].concat();
            self.input.clear();
            self.stream = Some(stream);
        }
        if let Some(stream) = &mut self.stream
            && let Err(error) = stream.write_all(&frames)
        {
            return tls_error_to_reply(error);
        }
        self.read_reply(until)
    }

    fn read_reply(&mut self, until: Instant) -> anyhow::Result<Reply> {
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
                    Numbered { number, body } if number == self.request_id || number == 0 => {
                        return Ok(body);
                    }
                    _ => {}
                }
            }
            let remaining = until.saturating_duration_since(Instant::now());
            anyhow::ensure!(!remaining.is_zero(), "no reply");
            let stream = self.stream.as_mut().ok_or(FrameError::Payload)?;
            stream.set_read_timeout(Some(remaining))?;
            let mut buffer = [0; 16 << 10];
            match stream.read(&mut buffer) {
                Ok(0) if is_tls(&self.input) => {
                    let reason = "this server speaks TLS: give --tls-ca, --tls-cert and --tls-key";
                    return Ok(Reply::Refused(reason.to_owned()));
                }
                Ok(0) => anyhow::bail!("the server closed the connection"),
                Ok(bytes) => self.input.extend_from_slice(&buffer[..bytes]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return tls_error_to_reply(error),
            }
        }
    }
}

/// Resolves `name` and connects to the first address that accepts.
fn connect(name: &str, until: Instant) -> io::Result<TcpStream> {
    let remaining = || until.saturating_duration_since(Instant::now());
    let mut last_error = io::Error::from(ErrorKind::TimedOut);
    for address in resolve_with_timeout(name, remaining())? {
        let remaining = remaining().max(Duration::from_millis(1));
        match TcpStream::connect_timeout(&address, remaining) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Converts a TLS error to a final rejection, because retrying cannot fix a misconfiguration. Other
/// I/O errors stay retryable.
fn tls_error_to_reply(error: io::Error) -> anyhow::Result<Reply> {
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
