//! A guest forked from the template, together with its client connections.

use std::time::{Duration, Instant};

use machine::snapshot::Checkpoint;
use mio::net::TcpStream;
use mio::{Registry, Token};

use super::template::TemplateVm;
use crate::realtime::RealtimeVm;
use crate::{Error, Result};

/// A fork of the template VM.
pub(super) struct Guest {
    pub(super) live: RealtimeVm,
    /// When the last client disconnected.
    idle_since: Option<Instant>,
    /// The initial checkpoint, while rollback is still possible.
    start: Option<Checkpoint>,
    began: Instant,
}

impl Guest {
    pub(super) fn fork(template: &TemplateVm) -> Result<Self> {
        let mut live = template.fork()?;
        let start = Some(live.machine.checkpoint()?);
        live.due = None;
        Ok(Self {
            live,
            idle_since: None,
            start,
            began: Instant::now(),
        })
    }

    /// Prepares for the first client. `tokens` starts the guest's range of poll tokens, and the
    /// unique `generation` makes it reseed its RNG.
    pub(super) fn begin(&mut self, tokens: Token, generation: [u8; 16]) {
        self.live.set_tokens(tokens);
        self.live.machine.renew_generation(generation);
        self.began = Instant::now();
        self.live.due = Some(self.began);
    }

    /// Connects a client to the server, unless there are too many connections.
    pub(super) fn connect(&mut self, client: TcpStream, port: u16, registry: &Registry) {
        self.live.connect(client, port, registry);
        // Cancel the idle timeout. The next time slice restarts it if necessary.
        self.idle_since = None;
    }

    /// Rolls back to the initial checkpoint for reuse, discarding all client state but keeping
    /// translated code. Returns `false` if that is impossible.
    pub(super) fn roll_back(&mut self) -> bool {
        // Clients that are still connected are disconnected.
        self.live.set_tokens(Token(0));
        (self.live.due, self.idle_since) = (None, None);
        let start = self.start.as_ref();
        start.is_some_and(|start| self.live.machine.go_back(start).is_ok())
    }

    /// When the `idle` timeout expires.
    pub(super) fn idle_deadline(&self, idle: Duration) -> Option<Instant> {
        self.idle_since.map(|since| since + idle)
    }

    /// Runs until the guest halts or its time slice ends.
    ///
    /// # Errors
    ///
    /// If the guest exits. The error includes its last console lines.
    pub(super) fn run_slice(&mut self) -> Result<()> {
        if let Some(stop) = self.live.run_slice() {
            let machine = &self.live.machine;
            let text = machine.console();
            let lines: Vec<_> = text.lines().collect();
            let last = lines[lines.len().saturating_sub(LINES)..].join("\n");
            return Err(Error::Guest {
                reason: format!("{stop:?}, exit code {:?}", machine.exit_code()),
                printed: last,
            });
        }
        // Drop an old checkpoint, which keeps a second copy of every modified page.
        if self.began.elapsed() > ROLLBACK_MAX_AGE
            && let Some(start) = self.start.take()
        {
            self.live.machine.forget(&start);
        }
        self.idle_since = match self.live.links.count() {
            0 => self.idle_since.or_else(|| Some(Instant::now())),
            _ => None,
        };
        Ok(())
    }
}

const LINES: usize = 10;
/// Guests older than this are replaced instead of rolled back.
const ROLLBACK_MAX_AGE: Duration = Duration::from_secs(60);
