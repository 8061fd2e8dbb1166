//! A thread that runs some of the guests.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::budget::Budget;
use crate::guest::Guest;
use crate::host;
use crate::warm::TemplateVm;

/// Guests that are time-sliced on one thread.
pub(crate) struct Worker {
    pub(crate) guests: Vec<Guest>,
    budget: Arc<Budget>,
}

impl Worker {
    /// Forks the machines with these numbers. Fails if all guests together use more than `limit`
    /// bytes of the host's memory.
    pub(crate) fn new(
        numbers: impl Iterator<Item = usize>,
        warm: &TemplateVm,
        budget: Arc<Budget>,
        limit: u64,
    ) -> Result<Self> {
        let mut guests = Vec::new();
        for number in numbers {
            let mut guest = Guest::fork(number, warm)?;
            guest.go_on(&budget)?;
            guests.push(guest);
            if guests.len() % LOOK_EACH == 0 {
                let taken = host::memory()?;
                ensure!(
                    taken < limit,
                    "{number} guests use {} MiB of {}: start fewer guests, or increase --memory",
                    taken >> 20,
                    limit >> 20
                );
            }
        }
        Ok(Self { guests, budget })
    }

    /// Lets the guests idle for `time`.
    pub(crate) fn rest(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.go_on(end)?;
        }
        Ok(())
    }

    /// Runs a command in the guests, and waits until all have finished and are idle again.
    pub(crate) fn ask(&mut self, command: &str, is_meant: impl Fn(&Guest) -> bool) -> Result<()> {
        for guest in self.guests.iter_mut().filter(|guest| is_meant(guest)) {
            guest.ask(command);
        }
        let limit = Instant::now() + LIMIT;
        while let Some(guest) = self.guests.iter().find(|guest| !guest.is_done()) {
            let number = guest.number;
            ensure!(Instant::now() < limit, "guest {number} does not answer");
            self.go_on(limit)?;
        }
        Ok(())
    }

    /// Runs each guest that is due for one time slice, or sleeps until one is due.
    fn go_on(&mut self, end: Instant) -> Result<()> {
        let now = Instant::now();
        for guest in self.guests.iter_mut().filter(|guest| guest.due <= now) {
            guest.go_on(&self.budget)?;
        }
        let next = self.guests.iter().map(|guest| guest.due).min();
        let next = next.unwrap_or(end).min(end);
        let wait = next.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            // Combining timers by running slightly late costs less.
            thread::sleep(wait.max(TOGETHER));
        }
        Ok(())
    }
}

const LOOK_EACH: usize = 16;
/// Time limit for a command.
const LIMIT: Duration = Duration::from_secs(600);
const TOGETHER: Duration = Duration::from_millis(4);
