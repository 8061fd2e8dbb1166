//! Keeps translated code consistent when another process writes the original code.

use anyhow::Result;
use machine::x86_dbt::Ram;
use machine::x86_dbt::internal::mmu::RemoteCode;

use crate::link::{Link, Message};

/// The notifications about translated and overwritten code between the two processes.
#[derive(Debug)]
pub(crate) struct SharedCode {
    remote: RemoteCode,
    /// Number of answers that the vCPUs of this process wait for.
    awaited: u64,
    pub(crate) told: u64,
}

impl SharedCode {
    pub(crate) fn new(ram: &Ram) -> Self {
        Self {
            remote: ram.remote_code(),
            awaited: 0,
            told: 0,
        }
    }

    /// Tells the other process which code the last run found or wrote. Returns whether its answers
    /// must arrive before the next run.
    pub(crate) fn tell(&mut self, link: &mut Link) -> Result<bool> {
        let news = self.remote.take_changes();
        let all = news.everything.then_some(Message::Written(None));
        let written = news.written.into_iter().map(Some).map(Message::Written);
        let found = news.found.into_iter().map(Message::Found);
        for message in all.into_iter().chain(written).chain(found) {
            link.send(&message)?;
            self.awaited += 1;
            self.told += 1;
        }
        Ok(self.awaited > 0)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.awaited > 0
    }

    /// Handles a message if it is about code. No vCPU is in the middle of a run.
    pub(crate) fn hear(&mut self, message: &Message, link: &mut Link) -> Result<bool> {
        match *message {
            Message::Found(page) => {
                self.remote.hold(page);
                link.send(&Message::Held(page))?;
            }
            Message::Written(page) => {
                match page {
                    Some(page) => self.remote.drop_page(page),
                    None => self.remote.drop_all(),
                }
                link.send(&Message::Dropped)?;
            }
            Message::Held(page) => {
                self.remote.confirm(page);
                self.awaited = self.awaited.saturating_sub(1);
            }
            Message::Dropped => self.awaited = self.awaited.saturating_sub(1),
            _ => return Ok(false),
        }
        Ok(true)
    }
}
