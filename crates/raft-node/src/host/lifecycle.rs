//! Creates replicas, either at the application's request or when another member sends a message for
//! a group that this node does not have yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_log::error::StartError;
use raft_log::{Body, Membership, PersistentState, Snapshot};
use twox_hash::XxHash3_64;

use super::group::Group;
use super::job::{Finished, JobKind};
use super::message::{GroupMessage, Message};
use super::peers::Phase;
use super::{Host, Output};
use crate::backup::{INDEX_GAP, Imported};
use crate::config::ADDRESS_MAX;
use crate::identity::{IdSource, Start};
use crate::replica::CLOCK_TERMS_FROM;
use crate::shared_log::{GroupMeta, Removal};
use crate::{Error, GroupId, NodeId, codec};

impl Host {
    /// Creates a group with these voters and their addresses, empty or from a backup, unless it
    /// exists. The [`Output::Response`] with `token` follows once that is durable.
    pub fn create_group(
        &mut self,
        token: u64,
        id: GroupId,
        members: &BTreeMap<NodeId, String>,
        backup: Option<Imported>,
    ) {
        let created = self.try_create(id, members, backup.as_ref());
        if created != Ok(true)
            && let Some(backup) = backup
        {
            let store = self.shared.snapshot_store(id);
            self.shared.spawn(JobKind::Transfer, Some(id), move || {
                backup.discard(&store);
                Finished::Nothing
            });
        }
        match created {
            Ok(_) => {
                members.iter().for_each(|(node, address)| {
                    self.shared
                        .peers
                        .suggest_address(self.shared.now, *node, address);
                });
                self.shared.log.respond_when_durable(token);
            }
            Err(cause) => {
                let error = Error::Refused(format!("cannot create group {id}: {cause}"));
                self.shared
                    .outputs
                    .push(Output::Response(token, Err(error)));
            }
        }
    }

    /// Creates the group unless it already exists. Returns whether it was created.
    fn try_create(
        &mut self,
        id: GroupId,
        members: &BTreeMap<NodeId, String>,
        backup: Option<&Imported>,
    ) -> Result<bool, String> {
        let membership = Membership::of(members.keys().copied());
        let mut identity = Vec::new();
        codec::append(
            &(&membership, backup.map(|backup| backup.checksum)),
            &mut identity,
        );
        let origin = (XxHash3_64::oneshot(&identity) >> 32) as u32;
        if members
            .values()
            .any(|address| !(1..=ADDRESS_MAX).contains(&address.len()))
        {
            return Err(format!("an address must have 1 to {ADDRESS_MAX} bytes"));
        }
        if let Some(meta) = self.meta(id) {
            // The first members of a restored group cannot be told from its origin.
            let is_current = || {
                let group = &self.groups[&id];
                let was_restored = group.snapshot_index() >= INDEX_GAP;
                backup.is_none() && (was_restored || group.members().iter().eq(members.keys()))
            };
            return match meta.removal {
                Some(Removal::Group) => Err("it was deleted: use a new ID".to_owned()),
                Some(Removal::Member) => {
                    Err("this node was removed from it: call `add_member` on a member".to_owned())
                }
                None if meta.origin == origin || is_current() => Ok(false),
                None => Err(
                    "it exists with other members or data: use it as it is, or a new ID".to_owned(),
                ),
            };
        }
        if !members.contains_key(&self.shared.config.id) {
            return Err(
                "this node is not among its members: to join it, call `add_member` on a member"
                    .to_owned(),
            );
        }
        let is_first = self.shared.peers.phase != Phase::Member;
        if is_first && self.shared.start != Start::Bootstrap {
            return Err(
                "this node belongs to no cluster yet: call `add_member` on a member, or bootstrap \
                 a new cluster"
                    .to_owned(),
            );
        }
        membership.validate().map_err(|error| error.to_string())?;
        let mut boot = PersistentState::bootstrap(membership);
        if let Some(Imported { last, data, .. }) = backup {
            boot.snapshot =
                Snapshot::new(*last, Arc::clone(boot.snapshot.membership()), data.clone());
            // Only the clock tells one restore of a backup from the next, and each must issue
            // higher fencing tokens. Raft lets a server skip terms.
            let now = self.shared.unix_millis;
            if last.term >= CLOCK_TERMS_FROM && now < last.term {
                return Err("this node's clock is behind the backup: set it".to_owned());
            }
            boot.hard_state.term = last.term.max(now);
        }
        if self.shared.start == Start::Bootstrap {
            self.shared.cluster_id_or_new(IdSource::Bootstrap);
        }
        if is_first && backup.is_some() {
            self.shared.peers.phase = Phase::Restored;
        }
        self.add_replica(id, origin, &boot).campaign_soon();
        Ok(true)
    }

    fn meta(&self, id: GroupId) -> Option<GroupMeta> {
        let live = self.groups.get(&id).map(|group| group.meta);
        live.or_else(|| Some(self.tombstones.get(&id)?.0))
    }

    pub(super) fn start_group(
        &mut self,
        id: GroupId,
        meta: GroupMeta,
        boot: &PersistentState,
    ) -> Result<(), StartError> {
        self.groups
            .insert(id, Box::new(Group::new(&mut self.shared, id, meta, boot)?));
        self.shared.group_count += 1;
        self.shared.have_members_changed = true;
        self.get_and_mark_dirty(id);
        Ok(())
    }

    fn add_replica(&mut self, id: GroupId, origin: u32, boot: &PersistentState) -> &mut Group {
        let replica_id = self.shared.random();
        let meta = GroupMeta {
            origin,
            replica_id,
            predecessor: self.tombstones.remove(&id).map(|(meta, _)| meta.replica_id),
            has_diverged: false,
            verified: None,
            removal: None,
            is_destroyed: false,
        };
        self.start_group(id, meta, boot)
            .expect("a log without entries is consistent");
        let (group, shared) = self.get_and_mark_dirty(id).expect("it was just added");
        group.replace_log(shared, boot.hard_state, boot.snapshot.clone());
        group
    }

    pub(super) fn receive_without_replica(
        &mut self,
        from: NodeId,
        id: GroupId,
        origin: u32,
        message: GroupMessage,
    ) {
        if let GroupMessage::Raft(raft) = &message
            && matches!(raft.body, Body::Append { .. } | Body::Heartbeat { .. })
            && self.get_and_mark_dirty(id).is_some_and(|(group, shared)| {
                group.meta.removal.is_none() && group.try_yield_to_conflicting_group(shared, origin)
            })
        {
            return self.handle_message(from, Message::Group(id, origin, message));
        }
        let meta = self.meta(id);
        let reply = match (&message, meta) {
            (GroupMessage::Forward(request, _), _) => {
                GroupMessage::Answer(*request, Box::new(Err(Error::NoGroup(id))))
            }
            (GroupMessage::Conflict | GroupMessage::Deleted | GroupMessage::Removed(_), _) => {
                return;
            }
            (_, Some(meta)) if meta.origin != origin => GroupMessage::Conflict,
            (_, Some(meta)) if meta.removal == Some(Removal::Group) => GroupMessage::Deleted,
            (_, Some(meta)) if !meta.is_destroyed => return,
            _ => return self.join_group(from, id, origin, message),
        };
        self.shared
            .peers
            .send(from, &Message::Group(id, origin, reply));
    }

    /// Creates a local replica when a leader or candidate contacts this node about an unknown
    /// group. The replica inherits the vote and log position of a previously removed replica,
    /// because some member may not know of the removal.
    fn join_group(&mut self, from: NodeId, id: GroupId, origin: u32, message: GroupMessage) {
        let tombstone = self.tombstones.get(&id).map(|(_, hard_state)| *hard_state);
        let hard_state = tombstone.unwrap_or_default();
        let members = match &message {
            GroupMessage::Create(members) if tombstone.is_none() && members.validate().is_ok() => {
                Membership::clone(members)
            }
            GroupMessage::Raft(message) if message.term >= hard_state.term => match message.body {
                Body::Append { .. } | Body::Heartbeat { .. } => Membership::default(),
                Body::RequestVote { last, .. } if last >= hard_state.floor && last.index > 0 => {
                    Membership::default()
                }
                _ => return,
            },
            _ => return,
        };
        self.add_replica(
            id,
            origin,
            &PersistentState {
                hard_state,
                ..PersistentState::bootstrap(members)
            },
        );
        self.handle_message(from, Message::Group(id, origin, message));
    }
}
