//! A host either boots the guest or joins another host as its backup. It keeps the guest running if
//! the other host fails.

mod backup;
mod backup_connection;
mod consensus;
mod gate;
mod join_requests;
mod member;
mod mesh;
mod meter;
mod primary;

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use machine::vm_replay::{Outbox, Primary};
use tcp_mesh::{Port, Security};

use crate::arbiter::{self, Arbiter};
use crate::disk::ReplicatedDisk;
use crate::event::{Event, Observer};
use crate::guest::{Guest, Loaded};
use crate::network::Cable;
use backup::BackupHost;
use gate::OutputGate;
use join_requests::accept_backups;
use member::Member;
use primary::PrimaryHost;

type BoxError = Box<dyn Error + Send + Sync>;

/// Runs one replica of a guest, as part of a [`Pair`] or a [`Cluster`].
///
/// The [crate documentation](crate) has a complete program.
#[derive(Clone)]
pub struct Host {
    load: Arc<dyn Fn() -> Result<Loaded, BoxError> + Send + Sync>,
    observer: Arc<dyn Observer>,
    cable: Cable,
    /// The guest's disk, a raw image that is written in place. A host that joins a pair creates it
    /// as a copy of the other host's disk. The hosts of a cluster start with copies of one image.
    pub disk: Option<PathBuf>,
    /// How long a peer may be silent before it counts as failed. In a cluster, this is Raft's
    /// election timeout. The default is 500 ms.
    pub silence: Duration,
    /// How far the other host may lag behind before the guest waits, in guest time. The default is
    /// 60 ms. It does not apply to checkpoints, which need no replay.
    pub lag: Duration,
    /// How the connections between hosts are protected. By default, only loopback addresses are
    /// allowed.
    pub security: Security,
}

/// One host's configuration for primary-backup replication: see [`Host::run_pair`].
#[derive(Clone, Debug)]
pub struct Pair {
    /// The host's name, of letters and digits; must be unique.
    pub name: String,
    /// A directory that both hosts share, for example on the storage that holds the guest's disks.
    /// When the hosts lose contact, the first host to create a file there keeps running the guest.
    /// Do not empty it while they run: a host whose own file is gone can no longer win.
    pub arbiter: PathBuf,
    /// The primary's address, to join it as backup. With `None`, this host boots the guest. It does
    /// so only once, and then leaves the file `booted-NAME` in the arbiter directory.
    pub join: Option<String>,
    /// The address at which this host accepts backups.
    pub listen: String,
    /// If set, the backup receives a checkpoint of the guest's changed state at this interval,
    /// instead of a log of the guest's input.
    pub checkpoints: Option<Duration>,
    /// Faults to inject, for tests.
    pub faults: Faults,
}

/// Faults to inject in tests. By default, no faults are injected.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Releases output without waiting for the backup's acknowledgement. After a failover, the
    /// guest may contradict replies that clients have already received.
    pub no_output_rule: bool,
    /// Ignores the arbiter, so that both hosts become primary when they lose contact.
    pub split_brain: bool,
    /// Makes this host's guest diverge, by flipping a bit in its DR0 register this long after the
    /// host has paired as a backup.
    pub flip: Option<Duration>,
}

/// One host's configuration for replication through a Raft log: see [`Host::run_member`].
///
/// # Examples
///
/// ```
/// use vm_failover::{Cluster, Host, HostError};
///
/// /// Runs one of three hosts; `member` is 0, 1 or 2.
/// fn run(host: &Host, member: usize) -> Result<(), HostError> {
///     let members = (7001..=7003).map(|port| format!("127.0.0.1:{port}")).collect();
///     let first_start = "/var/lib/guest/first-start".into();
///     host.run_member(&Cluster { members, member, first_start, log_bytes: 64 << 20 })
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The addresses of all hosts. Every host must list them in the same order.
    pub members: Vec<String>,
    /// This host's index in `members`.
    pub member: usize,
    /// A file that the operator creates on each host to let the cluster boot a new guest. The host
    /// deletes it, and does not start without it. A host keeps its log only in memory, so hosts
    /// that have restarted would otherwise replace the guest.
    pub first_start: PathBuf,
    /// Maximum length of the log in bytes, before it is replaced by a snapshot of the guest.
    pub log_bytes: u64,
}

/// An error that stops a host from running the guest.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct HostError(BoxError);

impl From<anyhow::Error> for HostError {
    fn from(error: anyhow::Error) -> Self {
        Self(error.into())
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl Host {
    /// Creates a host. `load` loads the guest into memory, and `cable` connects its network
    /// adapter.
    ///
    /// In a cluster, `load` must return an identical guest on each host and at each call.
    pub fn new(
        load: impl Fn() -> Result<Loaded, BoxError> + Send + Sync + 'static,
        cable: Cable,
        observer: impl Observer + 'static,
    ) -> Self {
        Self {
            load: Arc::new(load),
            observer: Arc::new(observer),
            cable,
            disk: None,
            silence: Duration::from_millis(500),
            lag: Duration::from_millis(60),
            security: Security::default(),
        }
    }

    /// Runs this host as primary or backup. Blocks until the other host wins the arbitration, or
    /// this host diverges as a backup.
    ///
    /// # Errors
    ///
    /// Fails if the guest cannot be loaded or shuts down, if an address, the arbiter directory or
    /// the disk is unusable, if this host has booted a guest before, or if the primary is lost
    /// before this backup is in sync.
    pub fn run_pair(&self, pair: &Pair) -> Result<(), HostError> {
        Ok(self.run_as_pair(pair)?)
    }

    /// Runs this host as a member of a cluster. Returns only on failure.
    ///
    /// # Errors
    ///
    /// Fails if the guest cannot be loaded, shuts down or diverges from the log, if `member` is out
    /// of range, if this host's address or disk is unusable, or if the file
    /// [`first_start`](Cluster::first_start) is missing.
    pub fn run_member(&self, cluster: &Cluster) -> Result<(), HostError> {
        Ok(Member::new(self, cluster)?.run()?)
    }

    fn run_as_pair(&self, pair: &Pair) -> Result<()> {
        let port = self.listen(&pair.listen)?;
        self.report(Event::Listens(port.local_addr()?.to_string()));
        let join_requests = accept_backups(self, port);
        let (guest, gate) = match &pair.join {
            None => {
                let disk = self.disk.as_deref().map(ReplicatedDisk::open).transpose()?;
                let guest = self.boot(disk)?;
                arbiter::record_first_start(&pair.arbiter, &pair.name)?;
                let gate = OutputGate::new(Primary::alone(), Outbox::default(), self.clone());
                (guest, gate)
            }
            Some(other) => match BackupHost::join(self, pair, other)?.run()? {
                Some(taken) => taken,
                None => return Ok(()),
            },
        };
        PrimaryHost::new(self, pair, guest, gate, join_requests)?.run()
    }

    /// Loads and creates the guest, without running it.
    fn boot(&self, disk: Option<ReplicatedDisk>) -> Result<Guest> {
        let loaded = (self.load)().map_err(|error| anyhow!(error))?;
        let Loaded {
            ram,
            start,
            processors,
        } = loaded;
        Guest::new(&ram, &start, processors, self.cable.clone(), disk)
    }

    fn report(&self, event: Event) {
        self.observer.event(event);
    }

    fn listen(&self, address: &str) -> Result<Port> {
        let port = self.security.listen(address);
        port.with_context(|| format!("cannot listen at {address}"))
    }
}

impl Pair {
    fn open_arbiter(&self) -> Result<Arbiter> {
        let arbiter = Arbiter::new(self.arbiter.clone(), &self.name)?;
        Ok(match self.faults.split_brain {
            true => arbiter.without_arbitration(),
            false => arbiter,
        })
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// An observer for tests.
#[cfg(test)]
struct NullObserver;

#[cfg(test)]
impl Observer for NullObserver {
    fn event(&self, _: Event) {}
    fn problem(&self, _: &str) {}
    fn console(&self, _: &[u8]) {}
}
