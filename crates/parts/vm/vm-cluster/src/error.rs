//! Errors of the harness. A failure of the system under test is a result, not an error.

use std::io;

use linearizability::ReturnsBeforeInvoked;
use machine::cluster::ClusterCheckpointError;
use machine::cluster::virtual_lan::NoSuchPort;
use machine::kernel::LoadError;
use machine::snapshot::MachineStateError;
use machine::{BuildError, RunningError, Unfinished};

/// The result of building or running a cluster.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a cluster cannot be built or run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The host cannot provide a package, a file or a socket.
    #[error(transparent)]
    Host(#[from] linux_guests::Error),
    /// An I/O operation failed on the host.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Python cannot be started to download a package.
    #[error("packages of PyPI need python3 with pip")]
    Python(#[source] io::Error),
    /// The kernel cannot be read.
    #[error(transparent)]
    Kernel(#[from] LoadError),
    /// A VM cannot be built.
    #[error(transparent)]
    Build(#[from] BuildError),
    /// A VM's thread has ended.
    #[error(transparent)]
    Thread(#[from] RunningError),
    /// The cluster cannot be saved or rolled back.
    #[error(transparent)]
    Checkpoint(#[from] ClusterCheckpointError),
    /// A VM's state cannot be read.
    #[error(transparent)]
    State(#[from] MachineStateError),
    /// The clients' history is malformed.
    #[error(transparent)]
    History(#[from] ReturnsBeforeInvoked),
    /// A fault names a node that the cluster does not have.
    #[error("{fault}")]
    NoSuchNode {
        /// The fault, as text.
        fault: String,
        /// The missing network port.
        source: NoSuchPort,
    },
    /// A node's start commands failed or timed out.
    #[error("the servers of n{node} do not start")]
    NotReady {
        /// The node's index.
        node: usize,
        /// The reason why the node did not become ready.
        source: Unfinished,
    },
    /// A client printed a malformed or unexpected event.
    #[error("n{node} says {line:?}")]
    Client {
        /// The node's index.
        node: usize,
        /// The printed line.
        line: String,
        /// The error from parsing the line.
        source: ParseError,
    },
    /// The gdb session failed.
    #[error("n{node} under gdb")]
    Gdb {
        /// The node's index.
        node: usize,
        /// The cause.
        source: linux_guests::Error,
    },
}

/// A fault, a stop for gdb or a client's event is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

impl ParseError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}
