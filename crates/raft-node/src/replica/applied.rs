//! Applies log entries: the node's own part of the replicated state, and the batches for the state
//! machine.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::time::{Duration, UNIX_EPOCH};

use raft_log::{Entry, Index, Payload, Position, Term};
use schema_codec::MessageCodec;
use serde::{Deserialize, Serialize};

use super::named::{self, NamedCommands};
use super::sessions::Sessions;
use super::{CommandId, Commands, EntryKind, Failure, Keys, Results, catch_panic};
use crate::activity::Activity;
use crate::codec::EncodedResult;
use crate::error::Rejection;
use crate::identity::GroupIdentity;
use crate::release::Release;
use crate::state_machine::{ApplyFn, BatchSource};
use crate::{CheckpointRecords, Context, Error, StateMachine, codec};

/// Terms from this one on belong to restored groups, whose first term is the time of the restore in
/// milliseconds since 1970. Elections never count this far.
pub(crate) const CLOCK_TERMS_FROM: Term = 1 << 36;
/// In a restored group, `Context::index` is at least the term times this factor. A later restore
/// thus issues higher fencing tokens, as long as a group applies fewer commands per millisecond.
const COMMANDS_PER_TERM: u64 = 1 << 12;
/// Precedes the cause of a rejection among the stored replies. No encoded reply starts like this.
const REJECTION: &[u8] = b"RAFTREJ\x01";

/// The replicated state that belongs to neither the application nor the client sessions.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Replicated {
    pub(crate) applied: Position,
    pub(crate) agreed: Option<Release>,
    pub(crate) last_command: Index,
    pub(crate) is_deleted: bool,
    /// `Context::index` of the last command.
    pub(crate) command_index: u64,
    pub(crate) unix_millis: u64,
    /// Only the later formats of checkpoints store this field and the next.
    #[serde(skip)]
    pub(crate) identity: Option<GroupIdentity>,
    #[serde(skip)]
    pub(crate) elapsed_micros: u64,
}

impl Replicated {
    fn next_context(&mut self) -> Context {
        let Position { term, index } = self.applied;
        let lowest = match term >= CLOCK_TERMS_FROM {
            true => index.max(term.saturating_mul(COMMANDS_PER_TERM).min(1 << 62)),
            false => index,
        };
        self.command_index = lowest.max(self.command_index + 1);
        self.context()
    }

    pub(crate) fn context(&self) -> Context {
        Context {
            index: self.command_index,
            time: UNIX_EPOCH + Duration::from_millis(self.unix_millis),
            elapsed: Duration::from_micros(self.elapsed_micros),
            term: self.applied.term,
            version: self.agreed.unwrap_or_default().version,
        }
    }

    fn outdated(&self, cause: &str) -> Failure {
        Failure::Outdated(format!("entry {}: {cause}", self.applied.index))
    }

    fn advance_time(&mut self, unix_millis: u64, elapsed_micros: u64) {
        self.unix_millis = self.unix_millis.max(unix_millis);
        self.elapsed_micros = self.elapsed_micros.max(elapsed_micros);
    }
}

/// All that a replica knows about the entries that it has applied, besides the state machine.
pub(super) struct Applied<M: StateMachine> {
    pub(super) replica_id: u64,
    pub(super) state: Replicated,
    pub(super) sessions: Sessions,
    pub(super) named: NamedCommands,
    replies: MessageCodec<M::Reply>,
    /// The latest digest, or `None` if a command has been applied since it was taken.
    pub(super) digest: Option<u64>,
    /// The hash of each bucket of sessions that the engine has stored.
    pub(super) buckets: BTreeMap<u8, u64>,
    /// Whether the state machine implements `apply_batch`.
    pub(super) takes_batches: bool,
    pub(super) batches: u64,
    pub(super) activity: Activity,
}

impl<M: StateMachine> Applied<M> {
    pub(super) fn new(replica_id: u64, activity: Activity) -> Self {
        Self {
            replica_id,
            state: Replicated::default(),
            sessions: Sessions::default(),
            named: NamedCommands::default(),
            replies: MessageCodec::default(),
            digest: None,
            buckets: BTreeMap::new(),
            takes_batches: false,
            batches: 0,
            activity,
        }
    }

    fn apply_entry(
        &mut self,
        apply: &mut ApplyFn<'_, M>,
        entry: &Entry,
        waiting: &[u64],
        results: &mut Results,
    ) -> Result<(), Failure> {
        let state = &mut self.state;
        state.applied = entry.at;
        let Payload::Command(bytes) = &entry.payload else {
            return Ok(());
        };
        let (kind, rest) =
            postcard::take_from_bytes(bytes).map_err(|_| state.outdated("unknown kind"))?;
        match kind {
            EntryKind::Commands { unix_millis } => {
                state.advance_time(unix_millis, 0);
                return self.apply_commands(apply, rest, waiting, results);
            }
            EntryKind::TimedCommands {
                unix_millis,
                elapsed_micros,
            } => {
                state.advance_time(unix_millis, elapsed_micros);
                return self.apply_commands(apply, rest, waiting, results);
            }
            EntryKind::Tick { elapsed_micros } => state.advance_time(0, elapsed_micros),
            EntryKind::Identity(identity) => state.identity = Some(identity),
            EntryKind::Release(release) if release.version > M::VERSION => {
                return Err(state.outdated(&format!("the group has version {}", release.version)));
            }
            EntryKind::Release(release) => {
                state.agreed = Some(release.union(state.agreed.unwrap_or_default()));
            }
            EntryKind::Digest => self.sessions.evict_idle(state.unix_millis),
            EntryKind::Delete => state.is_deleted = true,
        }
        let responses = waiting.iter();
        let responses = responses.map(|key| (*key, Ok(EncodedResult::default())));
        results.responses.extend(responses);
        Ok(())
    }

    fn apply_commands(
        &mut self,
        apply: &mut ApplyFn<'_, M>,
        mut entry: &[u8],
        waiting: &[u64],
        results: &mut Results,
    ) -> Result<(), Failure> {
        let mut commands = Commands::default();
        let mut waiting = waiting.iter();
        self.state.last_command = self.state.applied.index;
        self.digest = None;
        results.responses.reserve(waiting.len());
        while !entry.is_empty() {
            self.activity.step();
            let Some((id, bytes)) = commands.read(&mut entry) else {
                return Err(self.state.outdated("unknown format"));
            };
            let reply = self.apply_command(apply, id, bytes, &mut results.has_freed_space)?;
            if let Some(key) = waiting.next() {
                let response = match id.is_release() {
                    true => Ok(EncodedResult::default()),
                    false => reply.and_then(to_response),
                };
                results.responses.push((*key, response));
            }
        }
        Ok(())
    }

    /// Applies a command unless it is a retry. Returns its stored reply, or why there is none.
    fn apply_command(
        &mut self,
        apply: &mut ApplyFn<'_, M>,
        mut id: CommandId,
        bytes: &[u8],
        has_freed_space: &mut bool,
    ) -> Result<Result<&EncodedResult, Error>, Failure> {
        let state = &mut self.state;
        if id.is_named() && !id.is_release() {
            let command_hash = std::mem::replace(&mut id.first_pending, 1);
            if let Some(first_hash) = self.named.command_hash(id.name()) {
                if first_hash != command_hash {
                    let cause = "another command was applied with this ID: choose a new one";
                    return Ok(Err(Error::Failed(cause.to_owned())));
                }
                let cause = "a command with this ID was applied earlier, and its reply is gone";
                let reply = self.sessions.reply(id);
                return Ok(reply.ok_or_else(|| Error::AlreadyApplied(cause.to_owned())));
            }
            if !self
                .named
                .insert(id.name(), command_hash, state.elapsed_micros)
            {
                return Ok(Err(Error::Failed(named::FULL.to_owned())));
            }
        }
        let index = if id.is_named() {
            0
        } else {
            state.applied.index
        };
        let reply = self
            .sessions
            .apply_once(id, (index, state.unix_millis), || {
                let command = codec::decode(bytes).map_err(|cause| state.outdated(&cause))?;
                *has_freed_space |= M::frees_space(&command);
                let context = state.next_context();
                let reply =
                    match catch_panic(|| apply(command, &context)).map_err(io::Error::downcast) {
                        Ok(reply) => codec::encode(&mut self.replies, &reply)
                            .map_err(|cause| format!("the command was applied, but {cause}")),
                        Err(Ok(Rejection(cause))) => Err(cause),
                        Err(Err(error)) => return Err(Failure::of_command(context.index, error)),
                    };
                let stored = reply.unwrap_or_else(|cause| [REJECTION, cause.as_bytes()].concat());
                Ok(stored.into())
            })?;
        Ok(reply.ok_or_else(|| Error::Unknown("the session has expired".to_owned())))
    }
}

fn to_response(stored: &EncodedResult) -> Result<EncodedResult, Error> {
    match stored.strip_prefix(REJECTION) {
        Some(cause) => Err(Error::Failed(String::from_utf8_lossy(cause).into_owned())),
        None => Ok(stored.clone()),
    }
}

pub(super) type Proposals = Peekable<std::vec::IntoIter<(Index, Keys)>>;

/// The entries of one call of `StateMachine::apply_batch`.
pub(super) struct EntryBatch<'a, M: StateMachine> {
    pub(super) applied: &'a mut Applied<M>,
    pub(super) entries: &'a [Entry],
    pub(super) proposals: &'a mut Proposals,
    pub(super) results: &'a mut Results,
    /// The state machine sees a failure only as an `io::Error`, and might drop that.
    pub(super) outcome: Option<Result<(), Failure>>,
}

impl<M: StateMachine> BatchSource<M> for EntryBatch<'_, M> {
    fn apply(&mut self, apply: &mut ApplyFn<'_, M>) -> io::Result<()> {
        let outcome = self.entries.iter().try_for_each(|entry| {
            if self.applied.state.is_deleted {
                return Ok(());
            }
            let waiting = self.proposals.next_if(|it| it.0 == entry.at.index);
            let waiting = waiting.unwrap_or_default().1;
            self.applied
                .apply_entry(apply, entry, &waiting, self.results)
        });
        let outcome = self.outcome.insert(outcome).as_ref().copied();
        outcome.map_err(|failure| io::Error::other(failure.to_string()))
    }

    fn take_records(&mut self) -> CheckpointRecords {
        self.applied.takes_batches = true;
        self.applied.take_records()
    }
}
