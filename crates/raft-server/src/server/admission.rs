//! Whether this server takes part in its cluster. This follows from the replies to its greeting.
//!
//! A server with an empty log may have lost its entries and its votes. It sends no message of Raft
//! until it knows that there were none: either most first members have an empty log too, and begin
//! the cluster together, or a leader has recorded its folder, for which a majority without it had
//! to agree.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_log::{Index, NodeId, Term};

use crate::identity::{Answer, ClusterId, DataDirId};
use crate::incarnations::{DataDirState, IncarnationHistory, PeerView};

/// Time for which another server may still count an ended start as running, as its last messages
/// arrive late.
const DUPLICATE_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// What this server knows of itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalIdentity {
    pub(super) id: NodeId,
    pub(super) dir_id: DataDirId,
    pub(super) cluster: Option<ClusterId>,
    /// The entry with the latest membership in its log.
    pub(super) membership_index: Index,
}

/// The consequence of a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// None.
    Continue,
    /// A leader has admitted this server.
    Join,
    /// This server has no part yet. Contains the reason, and what to do.
    Warn(String),
    /// This server must stop, as clients might take it for the cluster. Contains the reason.
    Stop(String),
    /// A leader has admitted this server, whose folder is a copy. Contains the entry that says so,
    /// and the latest term in which the server may have voted.
    Rejoin(Index, Term),
    /// The folder of this server is a copy. Contains the reason.
    Fence(DataDirState, String),
}

/// The part of a server in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It waits to be admitted.
    Uninitialized,
    /// It has a log, and asks whether the others know a later state of it.
    Probing,
    /// Its folder is a copy, and it waits to be admitted again.
    Fenced,
    Active,
    /// It was removed, or another folder has replaced its own.
    Removed,
}

#[derive(Debug)]
pub(super) struct Admission {
    phase: Phase,
    /// The other servers in `--peers`.
    others: BTreeSet<NodeId>,
    /// Whether it joins an existing cluster.
    is_joining: bool,
    /// Servers with an empty log.
    empty: BTreeSet<NodeId>,
    /// Servers with entries in their log.
    initialized: BTreeSet<NodeId>,
    /// Servers of another cluster.
    foreign: BTreeSet<NodeId>,
    /// Servers that have replied.
    replied: BTreeSet<NodeId>,
    /// The server that reports another start of this folder, and the time of its first report. That
    /// may be the previous start, whose end is not known there yet.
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

    /// Whether this server sends and receives messages of Raft.
    pub(super) fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    /// Whether this server has never taken part.
    pub(super) fn is_uninitialized(&self) -> bool {
        self.phase == Phase::Uninitialized
    }

    /// Whether this server needs the replies of the others.
    pub(super) fn needs_replies(&self) -> bool {
        matches!(
            self.phase,
            Phase::Uninitialized | Phase::Probing | Phase::Fenced
        ) || !self.foreign.is_empty()
    }

    /// Whether its folder is a copy.
    pub(super) fn is_fenced(&self) -> bool {
        self.phase == Phase::Fenced
    }

    /// Whether this server takes part after it has asked the others.
    pub(super) fn is_probing(&self) -> bool {
        self.phase == Phase::Probing
    }

    /// Whether this server has asked, and may take part. Servers that have not replied are waited
    /// for until `time_is_over`.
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

    /// Whether the cluster begins now: most first members have an empty log, and none has entries.
    /// Servers that have not replied are waited for until `time_is_over`.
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
                    "server {from} knows server {id} by another folder. What that one had acknowledged is lost here, and whom \
                     it voted for, so this server does not vote. Replace it: `admin remove {id}`, then `admin add` it again"
                ));
            }
            Some(dir_id) if dir_id != local.dir_id && answer.commit >= local.membership_index => {
                self.phase = Phase::Removed;
                return Decision::Warn(format!(
                    "server {from} knows server {id} by another folder, which has replaced this one. Stop this server"
                ));
            }
            _ => {}
        }
        if answer.is_member || answer.is_empty || answer.commit == 0 {
            return Decision::Continue;
        }
        if self.is_uninitialized() && !self.is_joining {
            return Decision::Warn(format!(
                "server {from} belongs to a cluster without server {id}. To join it, start this server with --join and `admin \
                 add` it; to begin another cluster, give every first member an empty folder"
            ));
        }
        if !self.is_uninitialized() && answer.commit >= local.membership_index {
            self.phase = Phase::Removed;
            return Decision::Warn(String::from(
                "was removed from the cluster. Stop it, and do not start its folder again",
            ));
        }
        Decision::Continue
    }

    /// Compares this server's starts with those that another server knows.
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
        if may_be_clone && self.confirm_duplicate(from, view.elsewhere.is_some(), now) {
            let address = view.elsewhere.as_deref().unwrap_or_default();
            let reason = format!(
                "server {from} hears another server with this very folder, at {address}: this one is a copy, and takes no part. Stop \
                 it, or give it an empty folder and a name of its own. If it is to replace the other, stop that one, `admin remove` \
                 its name, and `admin add` it again"
            );
            return Decision::Fence(DataDirState::Copy, reason);
        }
        if matches!(self.phase, Phase::Probing | Phase::Active) && history.lacks(view.recorded) {
            let at = view.elsewhere.as_ref();
            let at = at.map_or_else(String::new, |address| format!(", at {address},"));
            let reason = format!(
                "server {from} knows a later start of this server{at} than its folder does: the folder is an old copy, as from a backup, \
                 and lacks what the server has promised since. It takes no part until a majority of the others has let it in, and \
                 then receives everything anew"
            );
            return Decision::Fence(DataDirState::Old, reason);
        }
        Decision::Continue
    }

    /// Whether another server with this folder still runs some time after this one was started.
    fn confirm_duplicate(&mut self, from: NodeId, is_reported: bool, now: Duration) -> bool {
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

    /// Handles a server of another cluster. If most servers in `--peers` belong to other clusters,
    /// this server is in the wrong place.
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
            "server {from} belongs to another cluster, {theirs:016x}, than this folder, {ours:016x}"
        );
        if 2 * self.foreign.len() > self.others.len() {
            return Decision::Stop(format!(
                "{mismatch}, as do most servers in --peers. Keep this folder, for nobody else has what is in it, and give the server an \
                 empty one; or leave the others out of --peers"
            ));
        }
        Decision::Warn(mismatch)
    }
}
