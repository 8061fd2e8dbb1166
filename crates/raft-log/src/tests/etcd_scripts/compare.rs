//! Compares the state of our servers with etcd's.

use crate::progress::Mode;
use crate::{Index, NodeId, Payload, Raft, StateRole, Term};

use super::cluster::Cluster;
use super::reference::{EtcdPayload, EtcdState, Reference};
use super::script::{Step, number};

/// Compares the servers in `ids` with etcd's servers, or all servers if `ids` is empty. Logs and
/// memberships are compared only if `ids` is empty, and only for idle servers.
pub(crate) fn compare(cluster: &Cluster, reference: &Reference, ids: &[NodeId]) {
    for (id, etcd) in &reference.servers {
        let Some(server) = cluster.servers.get(id) else {
            panic!("server {id} does not exist");
        };
        if ids.is_empty() || ids.contains(id) {
            compare_role(*id, etcd, &server.raft);
        }
        // Skips removed servers: whether they learn of their removal depends on timing.
        if ids.is_empty() && cluster.is_idle(*id) && !etcd.is_removed(*id) {
            compare_members(cluster, *id, etcd, &server.raft);
            compare_logs(cluster, *id, etcd, &server.raft);
        }
    }
}

fn compare_role(id: NodeId, etcd: &EtcdState, raft: &Raft) {
    let ours = raft.hard_state();
    if let Some(term) = etcd.term {
        assert_eq!(ours.term, term, "term of {id}");
    }
    if let Some(voted_for) = etcd.voted_for {
        assert_eq!(ours.voted_for, voted_for, "vote of {id}");
    }
    // Known deviations: our leader steps down once it is removed, and our server may still be in
    // the joint phase of a change that etcd has completed.
    if etcd.is_removed(id)
        && (etcd.role == Some(StateRole::Leader) || raft.log().membership().is_joint())
    {
        return;
    }
    if let Some(role) = etcd.role {
        assert_eq!(raft.role(), role, "role of {id}");
    }
    if let Some(leader) = etcd.leader {
        assert_eq!(raft.leader(), leader, "leader of {id}");
    }
}

fn compare_members(cluster: &Cluster, id: NodeId, etcd: &EtcdState, raft: &Raft) {
    let Some(members) = &etcd.members else {
        return;
    };
    let ours = raft.log().membership();
    assert_eq!(ours.voters, members.voters, "voters of {id}");
    assert_eq!(ours.learners, members.learners, "learners of {id}");
    if !cluster.etcd_is_joint {
        assert_eq!(ours.is_joint(), members.joint, "{id} is joint");
    }
}

fn compare_logs(cluster: &Cluster, id: NodeId, etcd: &EtcdState, raft: &Raft) {
    let theirs = etcd_commands(cluster, etcd);
    let ours = our_commands(raft);
    let shared = theirs.len().min(ours.len());
    let end = |all: &[(Index, Term, String)]| -> Vec<(Term, String)> {
        let end = all[all.len() - shared..].iter();
        end.map(|(_, term, command)| (*term, command.clone()))
            .collect()
    };
    assert_eq!(end(&ours), end(&theirs), "log of {id}");
    let Some(commit) = etcd.commit else { return };
    let after = |all: &[(Index, Term, String)], commit| {
        all.iter().filter(|(index, ..)| *index > commit).count()
    };
    let (uncommitted, etcd_uncommitted) = (after(&ours, raft.commit()), after(&theirs, commit));
    if cluster.changes {
        // Our leader may have committed more, because it stays in office until the joint phase has
        // ended.
        assert!(
            uncommitted <= etcd_uncommitted,
            "commands of {id} not committed"
        );
    } else {
        assert_eq!(
            uncommitted, etcd_uncommitted,
            "commands of {id} not committed"
        );
        assert_eq!(raft.commit(), commit, "commit of {id}");
        if let Some((last, (term, _))) = etcd.log.last_key_value() {
            let ours = raft.log().last();
            assert_eq!((ours.term, ours.index), (*term, *last), "end of {id}");
        }
    }
}

/// Returns the entries of etcd's log that our log must also have.
///
/// Membership changes are omitted, because this crate logs two entries where etcd logs one. The
/// empty entries that etcd appends for rejected changes, and the commands that our servers reject,
/// are omitted too.
fn etcd_commands(cluster: &Cluster, etcd: &EtcdState) -> Vec<(Index, Term, String)> {
    let mut before = 0;
    let mut commands = Vec::new();
    for (index, (term, payload)) in &etcd.log {
        let first = *term != before;
        before = *term;
        match payload {
            EtcdPayload::Command(command) if command.is_empty() && !first => {}
            EtcdPayload::Command(command) if cluster.rejected.contains(command) => {}
            EtcdPayload::Command(command) => commands.push((*index, *term, command.clone())),
            EtcdPayload::Change => {}
        }
    }
    commands
}

fn our_commands(raft: &Raft) -> Vec<(Index, Term, String)> {
    let log = raft.log();
    let entries = (log.base().index + 1..=log.last().index).filter_map(|index| log.entry(index));
    let payload = entries.filter_map(|entry| match &entry.payload {
        Payload::Empty => Some((entry, String::new())),
        Payload::Command(bytes) => Some((entry, String::from_utf8_lossy(bytes).into_owned())),
        _ => None,
    });
    payload
        .map(|(entry, command)| (entry.at.index, entry.at.term, command))
        .collect()
}

impl Cluster {
    /// Compares our leader's view of its followers with etcd's status lines, such as
    /// `2: StateReplicate match=11 next=12`. etcd also prints a line for the leader itself, which
    /// is skipped.
    pub(crate) fn compare_status(&self, step: &Step) {
        let leader = step.numbers()[0];
        let raft = &self.servers[&leader].raft;
        for line in step.expected.lines() {
            let (id, state) = line.split_once(": ").expect("a follower");
            let id = number(id);
            if id == leader {
                continue;
            }
            let (_, ours) = raft
                .progress()
                .find(|(of, _)| *of == id)
                .expect("a follower");
            let mut words = state.split(' ');
            let mode = match ours.mode {
                Mode::Probe { .. } => "StateProbe",
                Mode::Replicate => "StateReplicate",
                Mode::Snapshot { .. } => "StateSnapshot",
            };
            assert_eq!(words.next(), Some(mode), "mode of {id}");
            if !self.changes {
                let matched = words.next().and_then(|word| word.strip_prefix("match="));
                assert_eq!(matched.map(number), Some(ours.matched), "match of {id}");
            }
        }
    }
}
