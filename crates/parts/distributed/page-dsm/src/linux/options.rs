//! Options for joining a shared region.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use tcp_mesh::Security;

use super::frame::{Hello, MAGIC};
use super::links::{JoinError, Peers};
use crate::{Config, Manager, Placement};

/// Options for [`Region::join`](super::Region::join). All nodes must use the same values, except
/// for `node`, `peers`, `patience`, `records` and `on_loss`.
#[derive(Debug)]
pub struct Options {
    /// The ID of this node.
    pub node: u8,
    /// Number of nodes.
    pub nodes: u8,
    /// The addresses of the nodes. They are not compared, because a node's address may differ
    /// between hosts.
    pub peers: Peers,
    /// How the connections of [`Peers::Tcp`] are protected. By default, only loopback addresses are
    /// allowed.
    pub security: Security,
    /// Number of sequentially consistent 4 KiB pages, at the start of the region.
    pub pages: u32,
    /// Number of release-consistent pages, which follow the sequentially consistent pages. See
    /// [`Region::release`](super::Region::release).
    pub release_pages: u32,
    /// Number of subpages per page, a power of two. Each has its own access rights, which avoids
    /// false sharing.
    pub parts: u8,
    /// How the manager of a page is determined.
    pub manager: Manager,
    /// How release-consistent pages are assigned to their home nodes.
    pub release_spread: Placement,
    /// Minimum time for which a node keeps a page. Without it, a page can be taken away before its
    /// node has used it.
    pub hold: Duration,
    /// The replication factor, which is the number of nodes that store a write before others can
    /// read it. A value of 1 disables replication. Release-consistent pages are never replicated.
    ///
    /// Pages survive `copies - 1` node failures. Nodes that have left count towards this limit. A
    /// lost node's writes after the last one that another node has read may be undone.
    pub copies: u8,
    /// The timeout for connecting to all other nodes, and then again for finding them in the
    /// snapshot directory.
    pub patience: Duration,
    /// The snapshot directory, which all nodes must share. The region is restored from the latest
    /// complete snapshot, if there is one. [`Region::snapshot`](super::Region::snapshot) writes new
    /// snapshots to this directory.
    pub snapshots: Option<PathBuf>,
    /// Whether to record every change of access rights, for [`Region::leave`](super::Region::leave)
    /// to return.
    pub records: bool,
    /// Called after recovery from a node failure, before the lost pages are poisoned. Accessing a
    /// lost page raises SIGBUS.
    pub on_loss: Option<OnLoss>,
}

/// The thread that handles page faults in the shared memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Faults {
    /// The service thread handles faults, which userfaultfd reports to it.
    #[default]
    Service,
    /// The faulting thread handles its own fault in a SIGBUS handler. This saves two thread
    /// wake-ups for each received page.
    ///
    /// The handler is process-wide and is never removed. It forwards unrelated SIGBUS signals to
    /// the previous handler, and any handler installed later must chain to it.
    ///
    /// The handler runs on the thread's own stack, takes locks and allocates. An allocator must
    /// therefore not keep its own data in the shared region.
    ///
    /// If a thread accesses a missing page while it blocks SIGBUS, the process is killed. Programs
    /// that handle signals on a dedicated thread must leave SIGBUS unblocked on their other
    /// threads.
    Thread,
    /// The faulting thread handles its own fault, and reads release-consistent pages directly from
    /// their home node's memory without sending a request. Across machines this would take RDMA, so
    /// all nodes must run on one machine and use [`Peers::Folder`](super::Peers::Folder).
    ///
    /// Sequentially consistent pages are handled as with [`Thread`](Self::Thread). Fetching such a
    /// page restricts the current holder's access, which only the holder's own process can do.
    OneSided,
}

/// The data lost with a node that crashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The failed nodes.
    pub nodes: Vec<u8>,
    /// The index of the first word of each page or subpage whose latest contents were lost.
    pub words: Vec<usize>,
}

/// A callback for the loss of nodes, which runs on the service thread.
pub struct OnLoss(pub Box<dyn Fn(&Loss) + Send + Sync>);

impl fmt::Debug for OnLoss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("OnLoss")
    }
}

impl Options {
    /// Creates options for node `node` of `nodes`, sharing `pages` sequentially consistent pages.
    /// The defaults are hashed managers, a hold time of 50 µs, and no subpages, replication or
    /// snapshots.
    #[must_use]
    pub fn new(node: u8, nodes: u8, peers: Peers, pages: u32) -> Self {
        Self {
            node,
            nodes,
            peers,
            security: Security::default(),
            pages,
            release_pages: 0,
            parts: 1,
            manager: Manager::Fixed(Placement::Hashed),
            release_spread: Placement::Blocks,
            hold: Duration::from_micros(50),
            copies: 1,
            patience: Duration::from_secs(10),
            snapshots: None,
            records: false,
            on_loss: None,
        }
    }

    /// Returns the greeting of a node without a snapshot.
    pub(super) fn hello(&self) -> Result<Hello, JoinError> {
        let (pages, parts) = (self.pages, self.parts);
        let invalid = JoinError::Parts { pages, parts };
        let all = pages.checked_add(self.release_pages).filter(|all| *all > 0);
        if !parts.is_power_of_two() || all.and_then(|all| all.checked_mul(parts.into())).is_none() {
            return Err(invalid);
        }
        let mut sequential = Config::new(self.nodes, pages * u32::from(parts));
        sequential.manager = self.manager;
        sequential.hold = u64::try_from(self.hold.as_nanos()).unwrap_or(u64::MAX);
        sequential.copies = self.copies;
        let mut release = Config::new(self.nodes, self.release_pages * u32::from(parts));
        release.manager = Manager::Fixed(self.release_spread);
        Ok(Hello {
            magic: MAGIC,
            node: self.node,
            sequential,
            release,
            parts,
            snapshot: 0,
        })
    }
}
