//! A guest with its clients.

use std::time::{Duration, Instant};

use machine::Checkpoint;
use mio::net::TcpStream;
use mio::{Registry, Token};

use super::warm::Warm;
use crate::live::Live;
use crate::{Error, Result};

/// A fork of the warm machine.
pub(super) struct Guest {
    pub(super) live: Live,
    /// Since when it has had no clients.
    alone_since: Option<Instant>,
    /// Where it began, as long as it can go back there.
    start: Option<Checkpoint>,
    began: Instant,
}

impl Guest {
    pub(super) fn fork(warm: &Warm) -> Result<Self> {
        let mut live = warm.fork()?;
        let start = Some(live.machine.checkpoint()?);
        live.due = None;
        Ok(Self {
            live,
            alone_since: None,
            start,
            began: Instant::now(),
        })
    }

    /// Its first client comes. `tokens` are for all that it will have, and `generation` is for it
    /// alone: its random numbers are then its own.
    pub(super) fn begin(&mut self, tokens: Token, generation: [u8; 16]) {
        self.live.set_tokens(tokens);
        self.live.machine.renew_generation(generation);
        self.began = Instant::now();
        self.live.due = Some(self.began);
    }

    /// Connects a client to its server, if there are not too many.
    pub(super) fn connect(&mut self, client: TcpStream, port: u16, registry: &Registry) {
        self.live.connect(client, port, registry);
        // It may have been about to end. Whether it has clients, its next turn shows.
        self.alone_since = None;
    }

    /// Goes back to where it began, with nothing of what its clients have left, for the next ones:
    /// the code that it has translated stays. `false` if it cannot.
    pub(super) fn go_back(&mut self) -> bool {
        // Clients that are still connected are disconnected.
        self.live.set_tokens(Token(0));
        (self.live.due, self.alone_since) = (None, None);
        let start = self.start.as_ref();
        start.is_some_and(|start| self.live.machine.go_back(start).is_ok())
    }

    /// When it has been alone for `idle`.
    pub(super) fn ends_at(&self, idle: Duration) -> Option<Instant> {
        self.alone_since.map(|since| since + idle)
    }

    /// Runs it until it sleeps, or its time slice has ended.
    ///
    /// # Errors
    ///
    /// When it has ended, with its last lines.
    pub(super) fn go_on(&mut self) -> Result<()> {
        if let Some(stop) = self.live.go_on() {
            let machine = &self.live.machine;
            let said = machine.console();
            let lines: Vec<_> = said.lines().collect();
            let last = lines[lines.len().saturating_sub(LINES)..].join("\n");
            return Err(Error::Guest {
                reason: format!("{stop:?}, exit code {:?}", machine.exit_code()),
                printed: last,
            });
        }
        // All that it has written since is kept twice until then.
        if self.began.elapsed() > SHORT
            && let Some(start) = self.start.take()
        {
            self.live.machine.forget(&start);
        }
        self.alone_since = match self.live.links.count() {
            0 => self.alone_since.or_else(|| Some(Instant::now())),
            _ => None,
        };
        Ok(())
    }
}

const LINES: usize = 10;
/// A guest that has run longer is not reset, but replaced.
const SHORT: Duration = Duration::from_secs(60);
