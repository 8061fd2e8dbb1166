//! Applies committed entries to the store.

use raft_log::{Entry, Payload, Position};
use redb::WriteTransaction;
use serde::Deserialize;
use serde_bytes::Bytes;

use super::sessions::ApplyContext;
use super::{
    ADDRESSES, ENTRY, NEWER_VERSION, REPLIES, SESSIONS, Store, StoreError, VALUES, decode_next,
    read_addresses,
};
use crate::panics::contain;
use crate::program::{Outcome, Program, Values};
use crate::protocol::{Command, Effect, Reply};
use crate::release;

impl<P: Program> Store<P> {
    /// Applies entries in order. Calls `on_result` for each command, with its entry's position and
    /// its result. A state machine's reply appears as [`Effect::Done`].
    ///
    /// # Errors
    ///
    /// [`StoreError`]. The state cannot be used after it.
    pub(crate) fn run(
        &mut self,
        entries: &[Entry],
        mut on_result: impl FnMut(Position, Effect),
    ) -> Result<(), StoreError> {
        self.apply(entries, &mut |at, reply| match reply {
            Reply::Effect(effect) => on_result(at, effect),
            _ => on_result(at, Effect::Done),
        })
    }

    /// Whether this release can apply the entry.
    pub(crate) fn supports(entry: &Entry) -> bool {
        Self::all_commands(entry, |command| match command {
            Command::Run { operation, .. } => P::STATE_MACHINE.is_none() || P::fits(operation),
            Command::Address { node, address } => release::from_record(*node, address)
                .is_none_or(|release| release.version <= P::VERSION),
            Command::Open | Command::Folder { .. } => true,
        })
    }

    /// Whether every command in `entry` can be decoded and satisfies the predicate `test`, which
    /// it does not if `test` panics.
    pub(crate) fn all_commands(
        entry: &Entry,
        test: impl for<'a> Fn(&Command<'a, P::Operation<'a>>) -> bool,
    ) -> bool {
        let Payload::Command(bytes) = &entry.payload else {
            return true;
        };
        let mut rest = &**bytes;
        let mut holds = decode_next::<u64>(&mut rest, ENTRY).is_ok();
        while holds && !rest.is_empty() {
            holds = decode_next(&mut rest, ENTRY)
                .is_ok_and(|command| contain(|| test(&command)) == Ok(true));
        }
        holds
    }

    /// Applies entries like `run`, but calls `on_reply` with the reply to send to each client.
    pub(crate) fn apply(
        &mut self,
        entries: &[Entry],
        on_reply: &mut dyn FnMut(Position, Reply),
    ) -> Result<(), StoreError> {
        let transaction = self.take_transaction()?;
        let version = self.registry_version;
        match self.machine.take() {
            None => self.apply_with(&transaction, entries, on_reply, |operation, values| {
                Ok((P::run(&operation, values)?, None))
            })?,
            Some(mut machine) => {
                self.apply_with(&transaction, entries, on_reply, |bytes: &Bytes, values| {
                    Ok((Outcome::Done, Some(machine.apply(bytes, values)?)))
                })?;
                self.machine = Some(machine);
            }
        }
        if version != self.registry_version {
            self.registry.write(&transaction)?;
        }
        self.transaction = Some(transaction);
        self.corruption.check()
    }

    fn apply_with<'e, O: Deserialize<'e>>(
        &mut self,
        transaction: &WriteTransaction,
        entries: &'e [Entry],
        on_reply: &mut dyn FnMut(Position, Reply),
        mut run: impl FnMut(O, &mut Values<'_>) -> Result<(Outcome, Option<Vec<u8>>), StoreError>,
    ) -> Result<(), StoreError> {
        let replies = P::STATE_MACHINE.map(|_| transaction.open_table(REPLIES));
        let mut context = ApplyContext {
            values: Values {
                table: transaction.open_table(VALUES)?,
                version: self.cluster_version(),
                changes: &mut self.changes,
            },
            sessions: transaction.open_table(SESSIONS)?,
            replies: replies.transpose()?,
            apply_state: self.apply_state,
        };
        for entry in entries {
            let Position { term, index } = entry.at;
            (context.apply_state.term, context.apply_state.index) = (term, index);
            let mut rest = match &entry.payload {
                Payload::Command(bytes) => &**bytes,
                Payload::Membership(members) => {
                    self.registry_version += u64::from(self.registry.retain_members(members));
                    continue;
                }
                Payload::Empty | Payload::Withheld => continue,
            };
            context.advance_clock(decode_next(&mut rest, ENTRY)?)?;
            while !rest.is_empty() {
                let reply = match decode_next(&mut rest, ENTRY)? {
                    Command::Open => Reply::Effect(context.open_session()?),
                    Command::Run {
                        session,
                        sequence,
                        operation,
                    } => context.apply_once(session, sequence, |values| run(operation, values))?,
                    Command::Address { node, address } => {
                        let mut table = transaction.open_table(ADDRESSES)?;
                        if let Some(release) = release::from_record(node, address) {
                            // Merge with the agreed release instead of replacing it, because a new
                            // leader may have proposed this record before applying the previous
                            // one.
                            let release = release.union(self.agreed.unwrap_or_default());
                            if release.version > P::VERSION {
                                return Err(NEWER_VERSION);
                            }
                            context.values.version = release.version;
                            table.insert(node, release::to_record(release).as_str())?;
                        } else {
                            table.insert(node, address)?;
                        }
                        (self.addresses, self.agreed) = read_addresses(&table)?;
                        Reply::Effect(Effect::Done)
                    }
                    Command::Folder { node, folder } => {
                        self.registry_version +=
                            u64::from(self.registry.record(node, folder, index));
                        Reply::Effect(Effect::Done)
                    }
                };
                on_reply(entry.at, reply);
            }
        }
        self.apply_state = context.apply_state;
        Ok(())
    }
}
