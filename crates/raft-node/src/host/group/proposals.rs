//! The leader's handling of commands: decides whether to accept them, and packs them into log
//! entries.

use std::mem;
use std::sync::Arc;

use super::Group;
use super::requests::{Attempt, Pending};
use crate::host::request::{Operation, Proposal};
use crate::host::{Response, Shared};
use crate::release::Support;
use crate::replica::{Commands, EntryKind, Keys};
use crate::{Error, codec};

/// The size up to which commands are packed into one entry. A larger command gets its own entry.
const ENTRY_BYTES: usize = 256 << 10;

/// Builds the entries of the group that is being processed. All groups share its buffers.
#[derive(Default)]
pub(in crate::host) struct EntryBuilder {
    commands: Commands,
    bytes: Vec<u8>,
    keys: Keys,
    finished: Vec<(Arc<[u8]>, Keys)>,
}

impl EntryBuilder {
    fn finish_entry(&mut self) {
        if !self.keys.is_empty() {
            self.finished
                .push((self.bytes.as_slice().into(), mem::take(&mut self.keys)));
            self.bytes.clear();
            self.commands.reset();
        }
    }
}

impl Group {
    pub(super) fn attempt_log_entry(
        &mut self,
        shared: &mut Shared,
        key: u64,
        request: &mut Pending,
    ) -> Attempt {
        let kind = match &request.operation {
            Operation::Propose(
                proposal @ Proposal {
                    id: Some(id),
                    bytes,
                    ..
                },
            ) => {
                if let Some(obstacle) = self.reason_to_reject(shared, proposal) {
                    return obstacle;
                }
                let builder = &shared.entries;
                if builder.keys.is_empty() || builder.bytes.len() + bytes.len() > ENTRY_BYTES {
                    let header = self.commands_header(shared);
                    shared.entries.finish_entry();
                    codec::append(&header, &mut shared.entries.bytes);
                }
                let builder = &mut shared.entries;
                builder.commands.write(*id, bytes, &mut builder.bytes);
                builder.keys.push(key);
                None
            }
            Operation::Release(release) => Some(EntryKind::Release(*release)),
            Operation::Digest => Some(EntryKind::Digest),
            Operation::Delete => Some(EntryKind::Delete),
            // Another leader may have recorded it while this request waited.
            Operation::Identity if !self.lacks_identity(shared) => {
                return Attempt::Done(Ok(Response::default()));
            }
            Operation::Identity => Some(EntryKind::Identity(self.identity(shared))),
            Operation::Tick => match self.stamp(shared) {
                Some(elapsed_micros) => Some(EntryKind::Tick { elapsed_micros }),
                None => return Attempt::Done(Ok(Response::default())),
            },
            _ => return Attempt::Wait("too many reads are waiting".to_owned()),
        };
        if let Some(kind) = kind {
            shared.entries.finish_entry();
            codec::append(&kind, &mut shared.entries.bytes);
            shared.entries.keys.push(key);
            shared.entries.finish_entry();
        }
        request.attempts += 1;
        Attempt::Running
    }

    fn commands_header(&mut self, shared: &mut Shared) -> EntryKind {
        let of_group = self.applier.state.unix_millis;
        shared.peers.check_group_time(self.id, of_group);
        let unix_millis = shared.unix_millis;
        match self.stamp(shared) {
            Some(elapsed_micros) => EntryKind::TimedCommands {
                unix_millis,
                elapsed_micros,
            },
            None => EntryKind::Commands { unix_millis },
        }
    }

    /// Returns the reason why the leader cannot accept a command, if there is one.
    fn reason_to_reject(&self, shared: &Shared, proposal: &Proposal) -> Option<Attempt> {
        let followers = self
            .driver
            .raft()
            .progress()
            .filter_map(|(node, _)| Some((node, shared.peers.release(node)?)));
        let (agreed, members) = (
            self.applier.state.agreed,
            followers.chain([(shared.config.id, shared.release)]),
        );
        match proposal.required.support(agreed, members) {
            Support::Agreed if agreed.is_some() => {}
            Support::LackingAt(node) => {
                return Some(Attempt::Done(Err(Error::Refused(format!(
                    "the version of node {node} lacks this command: upgrade all members first, or \
                     correct `StateMachine::required_version`"
                )))));
            }
            _ => {
                return Some(Attempt::Wait(
                    "not all members have confirmed this command's version: start or remove them"
                        .to_owned(),
                ));
            }
        }
        let is_exempt = proposal.frees_space && !shared.is_disk_full();
        let refusal = self.write_refusal(shared).filter(|_| !is_exempt);
        refusal.map(Attempt::Wait)
    }

    /// Returns why this replica, as the leader, lacks the space for commands that free none.
    pub(super) fn write_refusal(&self, shared: &Shared) -> Option<String> {
        if !self.driver.is_leader() {
            return None;
        }
        if let Some(node) = self.driver.full_server() {
            return Some(format!(
                "the disk of node {node} is nearly full: delete data"
            ));
        }
        self.is_log_full(shared).then(|| {
            let cause = self
                .snapshot_blocked_reason()
                .unwrap_or("writes arrive faster than snapshots are stored");
            format!("the log is full: {cause}")
        })
    }

    pub(super) fn propose_entries(&mut self, shared: &mut Shared) {
        shared.entries.finish_entry();
        let entries = &mut shared.entries.finished;
        if !entries.is_empty()
            && let Err(error) = self.driver.propose(shared.now, entries)
        {
            entries
                .drain(..)
                .flat_map(|(_, keys)| keys)
                .for_each(|key| self.withdraw(key, error.to_string()));
            self.quiescence.awake_until = shared.now + 2 * shared.election_timeout;
        }
    }
}
