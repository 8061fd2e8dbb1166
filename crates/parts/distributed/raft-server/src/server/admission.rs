//! Decides from handshake replies whether this server may participate in Raft.
//!
//! An empty data directory may be new or wiped. A wiped server could vote twice in a term, or help
//! elect a leader that lacks a committed entry (Raft paper, sections 5.2 and 5.4). So a server with
//! an empty log sends no Raft messages until one of these holds:
//!
//! - Bootstrap: a majority of the initial members has an empty log, and no reachable one has
//!   entries.
//! - Join: its directory ID is registered by an entry that was committed without its help.
//!
//! A server that has a log first probes its peers to learn whether its directory is stale or
//! cloned; see [`crate::incarnations`]. The probe is best effort: it waits one election timeout for
//! unreachable peers.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_log::{Index, NodeId, Term};

use crate::identity::{Answer, ClusterId, DataDirId};
use crate::incarnations::{DataDirState, IncarnationHistory, PeerView};

/// How long a peer must keep reporting a second incarnation before it counts as a clone. After a
/// quick restart, the previous incarnation can still appear alive.
const DUPLICATE_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// The local state against which a handshake reply is checked.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalIdentity {
    pub(super) id: NodeId,
    pub(super) dir_id: DataDirId,
    pub(super) cluster: Option<ClusterId>,
    /// The index of the latest membership entry in the local log.
    pub(super) membership_index: Index,
}

/// The action to take after a handshake reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Do nothing.
    Continue,
    /// Start participating: the cluster has registered this server's directory ID.
    Join,
    /// Keep running, and log this message for the operator.
    Warn(String),
    /// Exit with this message, so that clients are not served another cluster's data.
    Stop(String),
    /// Discard the local state and rejoin the cluster. The fields are the index of the entry that
    /// readmitted this server, and the peer's term, in which this server may already have voted.
    Rejoin(Index, Term),
    /// Stop participating because the data directory is stale or cloned, and log this message.
    Fence(DataDirState, String),
}

/// The admission state of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The log is empty; waiting to bootstrap or join a cluster.
    Uninitialized,
    /// Asking peers whether they know a newer incarnation of this server.
    Probing,
    /// The data directory is stale or cloned; waiting for readmission.
    Fenced,
    /// Participating in Raft.
    Active,
    /// Removed from the cluster, or replaced by a server with the same node ID.
    Removed,
}

#[derive(Debug)]
pub(super) struct Admission {
    phase: Phase,
    /// The other servers in `--peers`.
    others: BTreeSet<NodeId>,
    /// Whether this server joins an existing cluster, and so must never bootstrap.
    is_joining: bool,
    /// Servers with an empty log.
    empty: BTreeSet<NodeId>,
    /// Servers with entries in their log.
    initialized: BTreeSet<NodeId>,
    /// Servers of another cluster.
    foreign: BTreeSet<NodeId>,
    /// Servers that have replied.
    replied: BTreeSet<NodeId>,
    /// The peer that reports another live incarnation of this server, and the time of its first
    /// report.
    suspected_duplicate: Option<(NodeId, Duration)>,
}

impl Admission {
    pub(super) fn new(
        others: BTreeSet<NodeId>,
        is_joining: bool,
        is_new: bool,
        dir_state: DataDirState,
    ) -> Self {
        let phase = match dir_state {
            _ if is_new => Phase::Uninitialized,
            _ if others.is_empty() => Phase::Active,
            DataDirState::Whole => Phase::Probing,
            DataDirState::Old | DataDirState::Copy => Phase::Fenced,
        };
        Self {
            phase,
            others,
            is_joining,
            empty: BTreeSet::new(),
            initialized: BTreeSet::new(),
            foreign: BTreeSet::new(),
            replied: BTreeSet::new(),
            suspected_duplicate: None,
        }
    }

    /// Whether this server sends and receives Raft messages.
    pub(super) fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    /// Whether this server is waiting to bootstrap or join a cluster.
    pub(super) fn is_uninitialized(&self) -> bool {
        self.phase == Phase::Uninitialized
    }

    /// Whether an admission decision still depends on handshake replies.
    pub(super) fn needs_replies(&self) -> bool {
        matches!(
            self.phase,
            Phase::Uninitialized | Phase::Probing | Phase::Fenced
        ) || !self.foreign.is_empty()
    }

    /// Whether the data directory is known to be stale or cloned.
    pub(super) fn is_fenced(&self) -> bool {
        self.phase == Phase::Fenced
    }

    /// Whether the startup probe is still in progress.
    pub(super) fn is_probing(&self) -> bool {
        self.phase == Phase::Probing
    }

    /// Whether the startup probe has passed: no clone is suspected, and all peers have replied or
    /// the wait has `timed_out`.
    pub(super) fn probe_complete(&self, timed_out: bool, now: Duration) -> bool {
        let is_clear = self
            .suspected_duplicate
            .is_none_or(|(_, since)| now > since + 3 * DUPLICATE_GRACE_PERIOD);
        let enough = timed_out || self.others.is_subset(&self.replied);
        self.phase == Phase::Probing && is_clear && enough
    }

    pub(super) fn was_removed(&self) -> bool {
        self.phase == Phase::Removed
    }

    pub(super) fn activate(&mut self) {
        self.phase = Phase::Active;
    }

    /// Records whether the log of another server is empty.
    pub(super) fn record_peer_log(&mut self, node: NodeId, is_empty: bool) {
        let (to, from) = match is_empty {
            true => (&mut self.empty, &mut self.initialized),
            false => (&mut self.initialized, &mut self.empty),
        };
        from.remove(&node);
        to.insert(node);
    }

    /// Whether to bootstrap a new cluster: a majority of the initial members has an empty log, and
    /// none is known to have entries. Until `timed_out`, all of them must have replied.
    pub(super) fn may_bootstrap(&self, timed_out: bool) -> bool {
        let empty = self.others.intersection(&self.empty).count();
        let majority = 2 * (empty + 1) > self.others.len() + 1;
        let none_initialized = self.others.is_disjoint(&self.initialized);
        self.is_uninitialized()
            && !self.is_joining
            && majority
            && none_initialized
            && (timed_out || empty == self.others.len())
    }

    /// Checks a peer's view of this server's cluster, directory ID and membership. A removal counts
    /// only if the peer's commit index has reached the latest local membership entry; otherwise the
    /// peer may just be lagging.
    pub(super) fn handle_reply(
        &mut self,
        from: NodeId,
        answer: &Answer,
        local: LocalIdentity,
    ) -> Decision {
        self.record_peer_log(from, answer.is_empty);
        self.replied.insert(from);
        if self.is_fenced() {
            return Decision::Continue;
        }
        let id = local.id;
        if let (Some(theirs), Some(ours)) = (answer.cluster_id, local.cluster)
            && theirs != ours
        {
            return self.handle_cluster_mismatch(from, theirs, ours);
        }
        self.foreign.remove(&from);
        match answer.folder {
            Some(dir_id) if dir_id == local.dir_id && self.is_uninitialized() => {
                return Decision::Join;
            }
            Some(dir_id) if dir_id != local.dir_id && self.is_uninitialized() => {
                return Decision::Warn(format!(
                    "server {from} has registered server {id} with a different data directory. \
                     This server lacks that directory's entries and votes, so it will not vote. \
                     Replace it: `admin remove {id}`, then `admin add` it again"
                ));
            }
            Some(dir_id) if dir_id != local.dir_id && answer.commit >= local.membership_index => {
                self.phase = Phase::Removed;
                return Decision::Warn(format!(
                    "server {from} has registered server {id} with a different data directory, \
                     which has replaced this one. Stop this server"
                ));
            }
            _ => {}
        }
        if answer.is_member || answer.is_empty || answer.commit == 0 {
            return Decision::Continue;
        }
        if self.is_uninitialized() && !self.is_joining {
            return Decision::Warn(format!(
                "server {from} belongs to a cluster without server {id}. To join it, start this \
                 server with --join and `admin add` it; to bootstrap a new cluster, give every \
                 initial member an empty data directory"
            ));
        }
        if !self.is_uninitialized() && answer.commit >= local.membership_index {
            self.phase = Phase::Removed;
            return Decision::Warn(String::from(
                "this server was removed from the cluster. Stop it, and do not reuse its data \
                 directory",
            ));
        }
        Decision::Continue
    }

    /// Checks the local incarnation history against the incarnation that a peer has registered.
    pub(super) fn check_incarnation(
        &mut self,
        from: NodeId,
        view: &PeerView,
        history: &IncarnationHistory,
        now: Duration,
    ) -> Decision {
        let readmission = view
            .recorded
            .filter(|(incarnation, _)| *incarnation == history.current());
        if let (Phase::Fenced, Some((_, at))) = (self.phase, readmission) {
            return Decision::Rejoin(at, view.term);
        }
        let may_be_clone = matches!(self.phase, Phase::Probing | Phase::Fenced)
            && history.standing != DataDirState::Copy;
        if may_be_clone && self.track_duplicate_report(from, view.elsewhere.is_some(), now) {
            let address = view.elsewhere.as_deref().unwrap_or_default();
            let reason = format!(
                "server {from} sees another server with the same data directory ID at {address}: \
                 this one is a copy and will not participate. Stop it, or give it an empty data \
                 directory and its own ID. To replace the other server, stop that one, `admin \
                 remove` its ID, and `admin add` it again"
            );
            return Decision::Fence(DataDirState::Copy, reason);
        }
        if matches!(self.phase, Phase::Probing | Phase::Active) && history.lacks(view.recorded) {
            let at = view.elsewhere.as_ref();
            let at = at.map_or_else(String::new, |address| format!(" at {address}"));
            let reason = format!(
                "server {from} knows a newer incarnation of this server{at}: the data directory \
                 is a stale copy, such as a restored backup, and may lack votes or entries. This \
                 server will resynchronize once a quorum has readmitted it"
            );
            return Decision::Fence(DataDirState::Old, reason);
        }
        Decision::Continue
    }

    /// Tracks reports of a second live incarnation. Returns whether they have outlasted the grace
    /// period.
    fn track_duplicate_report(&mut self, from: NodeId, is_reported: bool, now: Duration) -> bool {
        match self.suspected_duplicate {
            None if is_reported => self.suspected_duplicate = Some((from, now)),
            Some((reporter, _)) if reporter == from && !is_reported => {
                self.suspected_duplicate = None;
            }
            Some((_, since)) => return is_reported && now >= since + DUPLICATE_GRACE_PERIOD,
            None => {}
        }
        false
    }

    /// Handles a peer with a different cluster ID. If most peers differ, this server is the
    /// misconfigured one and must stop.
    pub(super) fn handle_cluster_mismatch(
        &mut self,
        from: NodeId,
        theirs: ClusterId,
        ours: ClusterId,
    ) -> Decision {
        if self.others.contains(&from) {
            self.foreign.insert(from);
        }
        let mismatch = format!(
            "server {from} belongs to another cluster ({theirs:016x}; the local cluster ID is \
             {ours:016x})"
        );
        if 2 * self.foreign.len() > self.others.len() {
            return Decision::Stop(format!(
                "{mismatch}, as do most servers in --peers. Restart with an empty data directory \
                 and keep this one, whose data those servers do not have; or remove them from \
                 --peers"
            ));
        }
        Decision::Warn(mismatch)
    }
}
