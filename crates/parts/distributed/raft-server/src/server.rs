//! A Raft server: one event loop that owns the connections, the log and the state machine.
//!
//! Each iteration batches the received commands into one entry. The leader replicates it in
//! parallel with its own disk write (Raft dissertation, section 10.2.1). WAL syncs, database
//! commits, snapshots, DNS lookups and a `StateMachine` run on background threads.

mod admission;
mod backups;
mod batch;
mod clients;
mod clock;
mod connection;
mod dispatch;
mod events;
mod handshake;
mod health;
mod links;
mod log;
mod membership;
mod metrics;
mod peer_messages;
mod peers;
mod reads;
mod registration;
mod requests;
mod resources;
mod snapshots;
mod sockets;
mod state;
mod status;
mod stopper;
mod task;
mod upgrades;
mod wal_writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token, Waker};
use raft_log::{Membership, NodeId};
use raft_node::internal::Release;

use crate::Security;
use crate::data_dir;
use crate::error::Error;
use crate::identity;
use crate::incarnations::{DataDirState, IncarnationFile};
use crate::names::resolve_all;
use crate::panics::contain;
use crate::program::Program;
use admission::Admission;
use backups::Backup;
use clients::Clients;
use clock::Uptime;
pub use handshake::Misplaced;
use health::DigestTimer;
use links::Links;
use log::Log;
use metrics::Metrics;
use peers::Peers;
pub use resources::raise_file_limit;
use snapshots::Snapshots;
use sockets::Sockets;
use state::{COMMIT_INTERVAL, State};
pub use stopper::Stopper;

/// The settings of a server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The node ID.
    pub id: NodeId,
    /// The cluster name. Peers and clients that name another cluster are rejected.
    pub cluster: String,
    /// The listen address, for both peers and clients.
    pub listen: SocketAddr,
    /// The addresses of all servers, including this one.
    pub peers: BTreeMap<NodeId, String>,
    /// Whether to join an existing cluster instead of bootstrapping a new one.
    pub join: bool,
    /// The data directory.
    pub folder: PathBuf,
    /// Minimum time without contact from the leader before a follower starts an election.
    pub election_timeout: Duration,
    /// The address at which `/metrics` is served.
    pub metrics: Option<SocketAddr>,
    /// Bytes of entries between two snapshots. These entries are kept in memory.
    pub snapshot_bytes: u64,
    /// How both ports are protected. Addresses beyond loopback need credentials.
    pub security: Security,
    /// Whether clients may inject network partitions, for tests.
    pub faults: bool,
}

impl Settings {
    /// Returns settings for an initial member of a cluster, without TLS or metrics. The server
    /// listens on its address in `peers`.
    ///
    /// # Errors
    ///
    /// If `peers` does not contain `id`, or its address is invalid.
    pub fn new(
        id: NodeId,
        peers: BTreeMap<NodeId, String>,
        data_dir: &Path,
    ) -> Result<Self, Error> {
        let own_address = peers.get(&id);
        let own_address =
            own_address.with_context(|| format!("the peers do not contain server {id}"))?;
        Ok(Self {
            id,
            cluster: String::new(),
            listen: resolve(own_address)?,
            peers,
            join: false,
            folder: data_dir.to_path_buf(),
            election_timeout: Duration::from_millis(300),
            metrics: None,
            snapshot_bytes: 64 << 20,
            security: Security::default(),
            faults: false,
        })
    }
}

const LISTENER: Token = Token(0);
const WAKER: Token = Token(1);
/// Poll timeout while the server is not participating in Raft.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay between attempts to reopen the data directory.
const REOPEN_BACKOFF: Duration = Duration::from_secs(1);
/// How long a restart waits for another process to release the database lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// Idle time before the WAL syncs its redundant record headers (`Wal::sync_headers`).
const HEADER_SYNC_DELAY: Duration = Duration::from_millis(20);

/// A server that is ready to run.
#[derive(Debug)]
pub struct Server<P> {
    settings: Settings,
    started: Uptime,
    release: Release,
    poll: Poll,
    waker: Arc<Waker>,
    sockets: Sockets,
    log: Log,
    clients: Clients,
    peers: Peers,
    digest_timer: DigestTimer,
    /// The backups in progress. They and `snapshots` are dropped before `state`, which holds the
    /// lock on the data directory.
    backups: Vec<Backup>,
    snapshots: Snapshots,
    state: State<P>,
    /// Messages already logged by `report_once`.
    reported: BTreeSet<String>,
    metrics: Arc<Metrics>,
    stopper: Stopper,
}

impl<P: Program> Server<P> {
    /// Opens the data directory and the sockets.
    ///
    /// # Errors
    ///
    /// If the data directory or an address cannot be used. The message names it.
    pub fn start(settings: Settings) -> Result<Self, Error> {
        raise_file_limit();
        settings
            .security
            .check(settings.listen)
            .context("cannot listen")?;
        let metrics = Arc::new(Metrics::default());
        let server = Self::open(settings, metrics.clone(), Stopper::default())?;
        if let Some(address) = server.settings.metrics {
            metrics::serve(address, &server.settings.security, metrics, P::NAME)
                .with_context(|| format!("cannot serve metrics on {address}"))?;
        }
        Ok(server)
    }

    /// Returns a handle that can stop the server from another thread.
    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    fn open(settings: Settings, metrics: Arc<Metrics>, stopper: Stopper) -> Result<Self> {
        let members = if settings.join {
            Membership::default()
        } else {
            Membership::of(settings.peers.keys().copied())
        };
        let opened =
            data_dir::open_or_create(&settings.folder, &settings.cluster, settings.id, &members)?;
        let dir_id = identity::read(&settings.folder, &settings.cluster, settings.id)?
            .and_then(|identity| identity.dir_id)
            .context("the data directory has no ID")?;
        let mut others: BTreeSet<_> = settings.peers.keys().copied().collect();
        others.remove(&settings.id);
        let poll = Poll::new()?;
        let mut listener = TcpListener::bind(settings.listen)
            .with_context(|| format!("cannot listen on {}", settings.listen))?;
        poll.registry()
            .register(&mut listener, LISTENER, Interest::READABLE)?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        stopper.set_waker(waker.clone());
        let started = Uptime::now();
        let mut log = Log::new(
            &settings,
            &opened.boot,
            opened.wal,
            opened.lost,
            started,
            waker.clone(),
        )?;
        log.driver
            .set_diverged(health::is_marked_diverged(&settings.folder));
        let registry = opened.store.registry_after(settings.id, &opened.boot)?;
        let mut incarnations = IncarnationFile::start_incarnation(
            &settings.folder,
            registry.incarnation(settings.id),
        )?;
        let (is_new, dir_state) = (
            data_dir::is_wal_empty(&opened.boot),
            incarnations.history.standing,
        );
        let admission = Admission::new(others, settings.join, is_new, dir_state);
        incarnations.history.asks = admission.is_probing();
        let (known, history) = (opened.store.addresses(), incarnations.history.clone());
        let links = Links::new(&settings, known, waker.clone(), history);
        let applied_bytes = log.committed_bytes();
        let snapshots = Snapshots::new(&settings, log.raft(), applied_bytes, waker.clone())?;
        let at_start = (log.raft().log().last().index, registry);
        Ok(Self {
            started,
            release: Release {
                version: P::VERSION,
                variants: P::variants(),
            },
            sockets: Sockets::new(
                listener,
                poll.registry().try_clone()?,
                settings.security.clone(),
            ),
            poll,
            waker: waker.clone(),
            log,
            clients: Clients::default(),
            digest_timer: DigestTimer::default(),
            peers: Peers::new(links, dir_id, incarnations, admission),
            backups: Vec::new(),
            snapshots,
            state: State::new(opened.store, at_start, waker)?,
            reported: BTreeSet::new(),
            metrics,
            stopper,
            settings,
        })
    }

    /// Runs until the server is stopped or the disk fails. If disk space or file descriptors run
    /// out, closes its port and restarts once they are available.
    ///
    /// # Errors
    ///
    /// The fatal error. All acknowledged entries are in the WAL.
    pub fn run(mut self) -> Result<(), Error> {
        loop {
            let (settings, metrics) = (self.settings.clone(), self.metrics.clone());
            let stopper = self.stopper();
            let corruption = self.state.store.corruption.clone();
            let Err(error) = self.event_loop() else {
                return Ok(());
            };
            let suffix = match resources::caused_by_exhaustion(&error) {
                true => ". Closing the port until resources are available again",
                false if corruption.check().is_err() => ". Restarting to repair the database",
                false if error.is::<RestartRequired>() => "",
                false => return Err(error.into()),
            };
            let _panicked = contain(|| P::report(settings.id, &format!("{error:#}{suffix}")));
            match Self::reopen(&settings, &metrics, &stopper)? {
                Some(server) => self = server,
                None => return Ok(()),
            }
        }
    }

    /// Restarts from the data directory, retrying transient failures. Returns `None` if the server
    /// is stopped meanwhile.
    fn reopen(
        settings: &Settings,
        metrics: &Arc<Metrics>,
        stopper: &Stopper,
    ) -> Result<Option<Self>> {
        let mut lock_wait_left = LOCK_TIMEOUT;
        while !stopper.is_stopped() {
            match Self::open(settings.clone(), metrics.clone(), stopper.clone()) {
                Err(error) if resources::caused_by_exhaustion(&error) => {}
                // Retry for a while if the directory is locked, because a `RecoverySource` may have
                // opened it in the meantime.
                Err(error) if data_dir::is_locked(&error) && !lock_wait_left.is_zero() => {
                    lock_wait_left = lock_wait_left.saturating_sub(REOPEN_BACKOFF);
                }
                opened => return opened.map(Some),
            }
            thread::sleep(REOPEN_BACKOFF);
        }
        Ok(None)
    }

    fn event_loop(mut self) -> Result<()> {
        self.report_if_fenced();
        if let Some(outage) = self.outage() {
            self.report(&outage.to_string());
        }
        if let Some(lost) = self.log.lost {
            self.report(&format!("the log lost {lost}; recovering from peers"));
        }
        let mut events = Events::with_capacity(1024);
        loop {
            let wait = if self.sockets.has_unread() {
                Duration::ZERO
            } else if self.peers.admission.is_active() {
                self.log.time_to_deadline()
            } else {
                ADMISSION_POLL_INTERVAL
            };
            // Syncing the WAL's redundant headers delays the next sync, so wait for a longer idle
            // period on a slow disk.
            let header_sync_delay =
                HEADER_SYNC_DELAY.max(Duration::from_micros(self.log.raft().write_time()));
            let should_sync_headers =
                self.log.wal_writer.needs_header_sync() && wait >= header_sync_delay;
            let idle = if should_sync_headers {
                header_sync_delay
            } else {
                COMMIT_INTERVAL
            };
            match self.poll.poll(&mut events, Some(wait.min(idle))) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    return Err(error.into());
                }
                _ => {}
            }
            if self.stopper.is_stopped() {
                return self.shut_down();
            }
            if should_sync_headers && events.is_empty() {
                self.log.wal_writer.sync_headers(self.sync_timeout())?;
            }
            let mut should_accept = self.sockets.accept_pending();
            for event in &events {
                match event.token() {
                    LISTENER => should_accept = true,
                    WAKER => {
                        self.poll_background_work()?;
                        for error in self.peers.links.poll_dns(self.started.elapsed()) {
                            self.report_once(&error);
                        }
                    }
                    token => self.sockets.handle_event(token, event.is_readable()),
                }
            }
            self.read_connections()?;
            if should_accept {
                // Accept after reading, which frees the slots of closed connections.
                self.sockets.accept(self.started.elapsed());
            }
            self.drive_raft()?;
        }
    }

    /// Commits the results of all applied entries, so that a later release does not replay them.
    /// Also syncs the WAL's redundant headers, so that damage to its last entry cannot be mistaken
    /// for a torn write.
    fn shut_down(mut self) -> Result<()> {
        self.log.wal_writer.wait_for_wal()?.sync_headers()?;
        if !self.is_restoring() {
            self.state.wait()?;
            self.state.store.delta_start = self.snapshots.delta_start_index(self.log.raft())?;
            self.state.store.commit()?;
        }
        Ok(())
    }

    /// Logs why the server is fenced, if it is.
    fn report_if_fenced(&self) {
        let message = match self.peers.incarnations.history.standing {
            _ if !self.peers.admission.is_fenced() => return,
            DataDirState::Copy => "the data directory is a clone of another server's",
            _ => "the data directory is a stale copy and may lack votes or entries",
        };
        self.report(&format!(
            "{message}. Not participating until the cluster readmits this server"
        ));
    }

    fn report(&self, message: &str) {
        let _panicked = contain(|| P::report(self.settings.id, message));
    }
}

/// An error that makes `run` restart the server from its data directory.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RestartRequired(String);

/// Resolves `HOST:PORT` to its first socket address.
///
/// # Errors
///
/// If the address does not resolve.
pub fn resolve(address: &str) -> io::Result<SocketAddr> {
    let found = resolve_all(address)?;
    let first = found.first().copied();
    first.ok_or_else(|| io::Error::other(format!("cannot resolve {address}")))
}
