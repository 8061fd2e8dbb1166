//! Client sessions, which deduplicate retried writes (Raft dissertation, section 6.3).
//!
//! A session caches only its latest result, so a client should have one write in flight at a time.

use redb::{ReadableTable, Table};

use super::{ApplyState, SESSION_MS, SWEEP_MS, StoreError};
use crate::program::{Outcome, Values};
use crate::protocol::{Effect, Reply};

/// The tables that commands change.
pub(super) struct ApplyContext<'t> {
    pub(super) values: Values<'t>,
    pub(super) sessions: Table<'t, u64, (u64, u64, u8)>,
    /// The cached replies of a state machine. This is `None` for a plain `Program`, whose outcomes
    /// are stored in `sessions`.
    pub(super) replies: Option<Table<'t, &'static [u8], &'static [u8]>>,
    pub(super) apply_state: ApplyState,
}

impl ApplyContext<'_> {
    /// Advances log time monotonically and expires idle sessions. Expiry depends only on timestamps
    /// in the log, so all servers drop a session at the same entry.
    pub(super) fn advance_clock(&mut self, clock: u64) -> Result<(), StoreError> {
        let before = self.apply_state.clock;
        self.apply_state.clock = before.max(clock);
        if before / SWEEP_MS != self.apply_state.clock / SWEEP_MS {
            let oldest = self.apply_state.clock.saturating_sub(SESSION_MS);
            let mut expired = Vec::new();
            self.sessions.retain(|session, (_, last_used, _)| {
                expired.extend((last_used < oldest).then_some(session.to_be_bytes()));
                last_used >= oldest
            })?;
            if let Some(replies) = &mut self.replies {
                for session in expired {
                    replies.remove(session.as_slice())?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn open_session(&mut self) -> Result<Effect, StoreError> {
        self.apply_state.sessions += 1;
        let session = self.apply_state.sessions;
        self.sessions
            .insert(session, (0, self.apply_state.clock, 0))?;
        Ok(Effect::Opened(session))
    }

    /// Calls `run` unless the write is a retry. `run` returns the outcome, and a state machine's
    /// encoded reply.
    pub(super) fn apply_once(
        &mut self,
        session: u64,
        sequence: u64,
        run: impl FnOnce(&mut Values<'_>) -> Result<(Outcome, Option<Vec<u8>>), StoreError>,
    ) -> Result<Reply, StoreError> {
        let Some((last, _, code)) = self.sessions.get(session)?.map(|row| row.value()) else {
            return Ok(Reply::Effect(Effect::Expired));
        };
        // Reject old sequence numbers, and also 0. An old log may hold a write with number 0,
        // for which there is no cached result.
        if sequence < last || sequence == 0 {
            return Ok(Reply::Effect(Effect::Superseded));
        }
        let key: &[u8] = &session.to_be_bytes();
        if sequence == last {
            return Ok(match &self.replies {
                Some(replies) => Reply::Value(replies.get(key)?.map(|row| row.value().to_vec())),
                None => Reply::Effect(Outcome::from_code(code).into()),
            });
        }
        let (outcome, reply) = run(&mut self.values)?;
        let row = (sequence, self.apply_state.clock, outcome.code());
        self.sessions.insert(session, row)?;
        let Some((replies, reply)) = self.replies.as_mut().zip(reply) else {
            return Ok(Reply::Effect(outcome.into()));
        };
        replies.insert(key, reply.as_slice())?;
        Ok(Reply::Value(Some(reply)))
    }
}
