//! Client sessions, which deduplicate retried writes (Raft dissertation, section 6.3).
//!
//! A session caches only its latest result, so a client should have one write in flight at a time.

use redb::{ReadableTable, Table};

use super::{ApplyState, SESSION_MS, SWEEP_MS, StoreError};
use crate::program::{Outcome, Program, Values};
use crate::protocol::Effect;

/// The tables that commands change.
pub(super) struct ApplyContext<'t> {
    pub(super) values: Values<'t>,
    pub(super) sessions: Table<'t, u64, (u64, u64, u8)>,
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
            self.sessions
                .retain(|_, (_, last_used, _)| last_used >= oldest)?;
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

    pub(super) fn apply_once<P: Program>(
        &mut self,
        session: u64,
        sequence: u64,
        operation: &P::Operation<'_>,
    ) -> Result<Effect, StoreError> {
        let Some((last, _, effect)) = self.sessions.get(session)?.map(|row| row.value()) else {
            return Ok(Effect::Expired);
        };
        if sequence < last {
            return Ok(Effect::Superseded);
        }
        if sequence == last {
            return Ok(Outcome::from_code(effect).into());
        }
        let outcome = P::run(operation, &mut self.values)?;
        let row = (sequence, self.apply_state.clock, outcome.code());
        self.sessions.insert(session, row)?;
        Ok(outcome.into())
    }
}
