//! A host: it boots the guest or joins another host, and continues the guest when the other host is
//! lost.

mod backup;
mod consensus;
mod following;
mod gate;
mod leading;
mod member;
mod mesh;
mod meter;

use std::error::Error;
use std::fmt;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use machine::vm_replay::{Outbox, Primary};

use crate::arbiter::Arbiter;
use crate::disk::DiskCopy;
use crate::event::{Event, Observer};
use crate::guest::{Guest, Loaded};
use crate::network::Cable;
use following::Following;
use gate::OutputGate;
use leading::Leading;
use member::Member;

type BoxError = Box<dyn Error + Send + Sync>;

/// A host of a guest.
#[derive(Clone)]
pub struct Host {
    load: Arc<dyn Fn() -> Result<Loaded, BoxError> + Send + Sync>,
    observer: Arc<dyn Observer>,
    cable: Cable,
    /// The guest's disk, a raw image that is written in place. A host that joins a pair creates it
    /// as a copy of the other host's disk. The hosts of a cluster start with copies of one image.
    pub disk: Option<PathBuf>,
    /// How long the other host may be silent. The default is 500 ms.
    pub silence: Duration,
    /// How far the other host may lag behind before the guest waits, in guest time. The default is
    /// 60 ms. It does not apply to checkpoints, which need no replay.
    pub lag: Duration,
}

/// A pair of hosts: one runs the guest, the other follows.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The host's name, of letters and digits; must be unique.
    pub name: String,
    /// A directory that both hosts share, such as the storage of the guest's disks. When they lose
    /// contact, the first to create a file there continues.
    pub arbiter: PathBuf,
    /// Address of the host to follow; without it, the guest is booted here.
    pub join: Option<String>,
    /// Address to listen on for hosts that join. Everyone who can connect gets the whole guest: use
    /// a trusted network only.
    pub listen: String,
    /// Sends the backup the guest's changed state at this interval, instead of its input.
    pub checkpoints: Option<Duration>,
    /// Faults to test what the hosts prevent.
    pub faults: Faults,
}

/// Faults of a host, for tests. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Releases output at once. After a takeover, clients may know of answers that the backup does
    /// not.
    pub no_output_rule: bool,
    /// Continues also if the arbiter refuses, so that both hosts run.
    pub split_brain: bool,
    /// As a backup, flips a bit of the guest's DR0 after this time.
    pub flip: Option<Duration>,
}

/// A cluster of hosts, which follow one Raft log. They need no arbiter.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// Addresses of all hosts, in the same order at each.
    pub members: Vec<String>,
    /// This host's index in `members`.
    pub member: usize,
    /// Maximum length of the log in bytes, before it is replaced by a snapshot of the guest.
    pub log_bytes: u64,
}

/// Why a host cannot continue the guest.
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
    /// Creates a host for the guest that `load` returns before its first instruction. With a
    /// cluster, `load` must return the same guest at each host and each call.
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
        }
    }

    /// Runs a host of a pair until the other one has taken over.
    ///
    /// # Errors
    ///
    /// If the guest ends, or the host cannot continue it.
    pub fn run_pair(&self, pair: &Pair) -> Result<(), HostError> {
        Ok(self.pair(pair)?)
    }

    /// Runs a host of a cluster.
    ///
    /// # Errors
    ///
    /// If the guest ends, or the host cannot continue it.
    pub fn run_member(&self, cluster: &Cluster) -> Result<(), HostError> {
        Ok(Member::new(self, cluster)?.run()?)
    }

    fn pair(&self, pair: &Pair) -> Result<()> {
        let joins = self.listen(&pair.listen)?;
        let (guest, gate) = match &pair.join {
            None => {
                let disk = self.disk.as_deref().map(DiskCopy::open).transpose()?;
                let guest = self.boot(disk)?;
                let gate = OutputGate::new(Primary::alone(), Outbox::default(), self.clone());
                (guest, gate)
            }
            Some(other) => match Following::join(self, pair, other)?.run()? {
                Some(taken) => taken,
                None => return Ok(()),
            },
        };
        Leading::new(self, pair, guest, gate, joins)?.run()
    }

    /// Creates the guest before its first instruction.
    fn boot(&self, disk: Option<DiskCopy>) -> Result<Guest> {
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

    /// Accepts connections from hosts that want to join.
    fn listen(&self, address: &str) -> Result<mpsc::Receiver<TcpStream>> {
        let named = || format!("cannot listen at {address}");
        let listener = TcpListener::bind(address).with_context(named)?;
        self.report(Event::Listens(listener.local_addr()?.to_string()));
        let (sender, joins) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    thread::sleep(Duration::from_millis(10));
                    continue;
                };
                if sender.send(stream).is_err() {
                    return;
                }
            }
        });
        Ok(joins)
    }
}

impl Pair {
    fn arbiter(&self) -> Result<Arbiter> {
        let arbiter = Arbiter::new(self.arbiter.clone(), &self.name)?;
        Ok(match self.faults.split_brain {
            true => arbiter.ignored(),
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
