#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod connection;
mod coordinator;
mod log;
mod records;
mod topics;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{fmt, io};

pub use kafka_protocol::ResponseError;
pub use kafka_protocol::messages::ApiKey;
use parking_lot::{Condvar, Mutex};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;

/// A broker on a free port of the loopback interface. Dropping it closes all its connections.
pub struct Broker {
    shared: Arc<Shared>,
    certificate: Option<String>,
    listener: Option<JoinHandle<()>>,
}

/// A way in which the broker misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Does not offer a request to clients that connect from now on.
    Unsupported(ApiKey),
    /// Carries out the next such request, and closes the connection instead of answering.
    LoseNextAnswer(ApiKey),
    /// Carries out such requests, and keeps the connection open without answering.
    WithholdAnswers(ApiKey),
    /// Answers each `FindCoordinator` for a consumer group with `GroupAuthorizationFailed`.
    DenyGroups,
    /// Answers each `DescribeConfigs` with `TopicAuthorizationFailed`.
    DenySettings,
    /// Flips a bit in the last record of each partition in the answer to a `Fetch`.
    DamageFetches,
    /// Answers each request to commit a transaction with this error, and leaves it open.
    RefuseCommits(ResponseError),
}

struct Shared {
    address: SocketAddr,
    /// The TLS configuration, and the `PLAIN` message of the only user.
    security: Option<(Arc<ServerConfig>, Vec<u8>)>,
    state: Mutex<State>,
    /// Signalled after each request, and when the broker stops.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    topics: topics::Topics,
    coordinator: coordinator::Coordinator,
    faults: Vec<Fault>,
    fetched_bytes: u64,
    /// The open connections, by the client's address.
    connections: BTreeMap<SocketAddr, TcpStream>,
    has_stopped: bool,
}

impl State {
    fn close_connections(&self) {
        for connection in self.connections.values() {
            _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Broker {
    /// Starts a broker without encryption and authentication.
    pub fn start() -> io::Result<Self> {
        Self::listen(None, None)
    }

    /// Starts a broker that requires TLS, and SASL's mechanism `PLAIN` with these credentials.
    pub fn start_secure(user: &str, password: &str) -> io::Result<Self> {
        let names = [Ipv4Addr::LOCALHOST.to_string()];
        let identity = rcgen::generate_simple_self_signed(names).map_err(io::Error::other)?;
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        #[expect(
            deprecated,
            reason = "the post-quantum provider takes much longer to build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|tls| {
                let chain = vec![identity.cert.der().clone()];
                tls.with_no_client_auth()
                    .with_single_cert(chain, key.into())
            })
            .map_err(io::Error::other)?;
        let login = format!("\0{user}\0{password}").into_bytes();
        Self::listen(Some((Arc::new(tls), login)), Some(identity.cert.pem()))
    }

    fn listen(
        security: Option<(Arc<ServerConfig>, Vec<u8>)>,
        certificate: Option<String>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let shared = Arc::new(Shared {
            address: listener.local_addr()?,
            security,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let server = shared.clone();
        Ok(Self {
            shared,
            certificate,
            listener: Some(thread::spawn(move || accept(&server, &listener))),
        })
    }

    /// Returns the address for `bootstrap.servers`.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Returns the self-signed certificate of a secure broker, as PEM.
    pub fn certificate(&self) -> Option<&str> {
        self.certificate.as_deref()
    }

    /// Replaces the broker's faults.
    pub fn set_faults(&self, faults: &[Fault]) {
        self.shared.state.lock().faults = faults.into();
    }

    /// Returns the faults that still apply.
    pub fn faults(&self) -> Vec<Fault> {
        self.shared.state.lock().faults.clone()
    }

    /// Closes all connections, and accepts new ones.
    pub fn close_connections(&self) {
        self.shared.state.lock().close_connections();
    }

    /// Forgets the offsets of all consumer groups, as `offsets.retention.minutes` does.
    pub fn expire_offsets(&self) {
        self.shared.state.lock().coordinator.expire_offsets();
    }

    /// Returns the size of all record batches that consumers have fetched.
    pub fn fetched_bytes(&self) -> u64 {
        self.shared.state.lock().fetched_bytes
    }
}

fn accept(shared: &Shared, listener: &TcpListener) {
    thread::scope(|scope| {
        while let Ok((stream, peer)) = listener.accept() {
            let mut state = shared.state.lock();
            if state.has_stopped {
                return;
            }
            state
                .connections
                .extend(stream.try_clone().map(|clone| (peer, clone)));
            scope.spawn(move || {
                // Clients close connections at any time, so only other errors are of interest.
                if let Err(error) = connection::serve(shared, stream)
                    && !error.is::<io::Error>()
                {
                    ::log::warn!("the test broker has closed a connection: {error:#}");
                }
                shared.state.lock().connections.remove(&peer);
            });
        }
    });
}

impl Drop for Broker {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.has_stopped = true;
        state.close_connections();
        drop(state);
        self.shared.changed.notify_all();
        // A connection wakes the listener.
        if let (Ok(_), Some(listener)) = (TcpStream::connect(self.address()), self.listener.take())
        {
            _ = listener.join();
        }
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "broker at {}", self.address())
    }
}

/// Returns the protocol's code for an outcome.
fn code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}

/// The ID of the only broker.
const NODE: i32 = 1;
