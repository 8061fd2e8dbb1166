//! An executor that submits stages to a Ballista cluster, through the gateway of `rdd-ballista`.
//!
//! Closures cannot be sent over the network, so the driver uploads its own executable, which
//! Ballista's executors run as worker processes. The driver records each *step* of the program,
//! that is, each result of an action or of [`Context::on_driver`]. A worker replays these steps
//! until it reaches the action that its task belongs to.

mod credentials;
mod driver;
pub mod protocol;
mod records;
mod stages;
mod worker;
mod worker_task;

use std::io;
use std::sync::Arc;

use crate::data::{RddId, ShuffleId};
use crate::executor::{ExecutorStats, RunCounters};
use crate::plan::context::{Context, ContextId, Runner};
use crate::plan::job::{Job, JobError};
use crate::plan::replay::ReplayLog;
use crate::storage::block::Block;
use driver::Driver;
use parking_lot::Mutex;
use records::Stored;
use worker::Worker;

/// Options of a [`Cluster`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ClusterOptions {
    /// Memory budget in bytes of each worker, which runs one task at a time. The default is 1 GiB.
    pub memory_bytes: usize,
    /// Injects a fault once this many attempts have finished. At the end of that stage, one worker
    /// deletes its blocks and exits.
    pub lose_worker_at: Option<u64>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            memory_bytes: 1 << 30,
            lose_worker_at: None,
        }
    }
}

/// A connection to a Ballista cluster started by the `rdd-ballista` command.
///
/// **Each worker runs this program again from `main`.** A worker gets the same arguments and the
/// environment variables that begin with `RDD_`, but no standard input or output. In a worker,
/// actions return the results that the driver recorded. Therefore:
///
/// - Closures get the driver's values through [`Rdd::with`](crate::Rdd::with) and
///   [`Context::broadcast_value`].
/// - Side effects before the last action belong in [`Context::on_driver`].
/// - Only the thread that connected may use the context, and a process uses only one cluster.
/// - Input, output and checkpoints must be at the same path on all hosts, or in an object store.
#[derive(Debug)]
pub struct Cluster {
    context: Context,
    stats: Arc<ExecutorStats>,
}

impl Cluster {
    /// Connects to `ballista://HOST:PORT`. The cluster keeps the data of this process until the
    /// process exits.
    ///
    /// The connection always uses TLS. The credentials are in the directory that
    /// `SOFTMETAL_CREDENTIALS` names, which the command `cluster-credentials` creates. Without that
    /// variable, they are in `~/.config/rdd-ballista`, where a cluster on loopback creates them.
    ///
    /// # Errors
    ///
    /// If the address is invalid or unreachable, the credentials are missing or rejected, or the
    /// process is already connected to a different cluster.
    pub fn connect(address: &str, options: ClusterOptions) -> io::Result<Self> {
        let (role, number) = open(address)?;
        let stats = Arc::default();
        let runner = Arc::new(ClusterRunner {
            role: role.clone(),
            number,
            options,
            stats: Arc::clone(&stats),
        });
        let context = Context::with_replay_log(runner, role.slots().max(2), Some(role));
        Ok(Self { context, stats })
    }

    /// Returns the context whose jobs run on the cluster. Its parallelism is the cluster's number
    /// of task slots, but at least 2.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the cumulative counters. They omit attempts that Ballista itself retries within a
    /// stage.
    pub fn counters(&self) -> RunCounters {
        self.stats.counters()
    }

    /// Returns whether this process is a worker rather than the driver that the user started.
    pub fn is_worker() -> bool {
        std::env::var_os(protocol::WORKER_VARIABLE).is_some()
    }
}

/// Returns this process's role and a new context number. All contexts share one replay log, because
/// a worker replays the entire program.
fn open(address: &str) -> io::Result<(Arc<dyn Role>, u64)> {
    struct Session {
        address: String,
        role: Arc<dyn Role>,
        contexts: u64,
    }
    static SESSION: Mutex<Option<Session>> = Mutex::new(None);

    let gateway = protocol::parse_address(address)?;
    let mut session = SESSION.lock();
    let session = match &mut *session {
        Some(session) => session,
        none => none.insert(Session {
            address: address.to_owned(),
            role: match std::env::var_os(protocol::WORKER_VARIABLE) {
                Some(socket) => Arc::new(Worker::connect(socket.as_ref())?),
                None => Arc::new(Driver::connect(gateway)?),
            },
            contexts: 0,
        }),
    };
    if session.address != address {
        let message = format!(
            "this process uses {}: start another for {address}",
            session.address
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    session.contexts += 1;
    Ok((session.role.clone(), session.contexts))
}

/// The behaviour that differs between the driver process and a worker process.
trait Role: ReplayLog {
    fn slots(&self) -> usize;
    fn run(&self, runner: &ClusterRunner, job: &Job) -> Result<Vec<Block>, JobError>;
    fn remove(&self, context: ContextId, stored: Stored);
}

struct ClusterRunner {
    role: Arc<dyn Role>,
    /// The context's number on this cluster, which is the same in the driver and its workers.
    number: u64,
    options: ClusterOptions,
    stats: Arc<ExecutorStats>,
}

impl Runner for ClusterRunner {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        self.role.run(self, job)
    }

    // Unused: `Context` calls `remove_shuffle` and `remove_dataset` instead.
    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}

    fn remove_shuffle(&self, context: ContextId, shuffle: ShuffleId) {
        self.role.remove(context, Stored::Shuffle(shuffle.0));
    }

    fn remove_dataset(&self, context: ContextId, rdd: RddId) {
        self.role.remove(context, Stored::Persisted(rdd.0));
    }
}

const WRONG_THREAD_ERROR: &str =
    "workers cannot replay several threads: use a cluster only on the thread that connected";
