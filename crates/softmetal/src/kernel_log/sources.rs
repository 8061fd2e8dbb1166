//! Merges the two sources of kernel messages into one sequence. It does no I/O.
//!
//! The supervisor's records have every level, and tell the kernel from processes. The console
//! stands in where they are missing: after a panic, during a lockup, for overwritten records, and
//! in guests without a supervisor.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::reports::Message;

#[derive(Debug, Default)]
pub(super) struct Sources {
    /// The console's incomplete last line.
    line: Vec<u8>,
    /// Console lines that wait for their records, each with its time of arrival.
    waiting: VecDeque<(Duration, Message)>,
    /// The timestamps of the most recent console lines.
    on_console: BTreeSet<u64>,
    /// The timestamps of the console lines that have stood in for records.
    substituted: BTreeSet<u64>,
    /// The supervisor has dealt with all records up to this time.
    read_until_us: u64,
    next_sequence: u64,
    now: Duration,
    is_flush_requested: bool,
    merged: Vec<Message>,
    pub(super) first_sequence: Option<u64>,
    pub(super) has_lost_records: bool,
    pub(super) taint: u64,
    /// The first process that SIGKILL has not ended.
    pub(super) stuck: Option<String>,
}

impl Sources {
    pub(super) fn push_console(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte == b'\n' {
                let line = std::mem::take(&mut self.line);
                self.push_console_line(Message::from_console(&line));
            } else if self.line.len() < LINE_MAX {
                self.line.push(byte);
            }
        }
    }

    fn push_console_line(&mut self, message: Message) {
        insert_bounded(&mut self.on_console, message.time_us);
        // A guest with a serial and a virtio console prints each record on both.
        let mut recent = self.waiting.iter().rev().take(RECORD_LINES_MAX);
        let is_repeated = recent.any(|(_, earlier)| *earlier == message);
        if !is_repeated && !(1..=self.read_until_us).contains(&message.time_us) {
            self.waiting.push_back((self.now, message));
        }
        if self.waiting.len() > WAITING_MAX {
            self.substitute(1);
        }
    }

    /// Handles the rest of a line that began with `Streams::KERNEL`.
    pub(super) fn push_status(&mut self, line: &str) {
        let (word, rest) = line.split_once(' ').unwrap_or_default();
        match (word, rest.parse()) {
            ("record", _) => self.push_record(rest),
            ("stuck", _) => {
                self.stuck
                    .get_or_insert_with(|| rest.escape_debug().to_string());
            }
            ("read", Ok(time_us)) => self.mark_read(time_us),
            ("lost", Ok(time_us)) => {
                self.has_lost_records = true;
                self.substitute_while(|(_, line)| line.time_us < time_us);
            }
            ("tainted", Ok(flags)) => (self.taint, self.is_flush_requested) = (flags, false),
            ("end", Ok(flags)) => {
                self.taint = flags;
                // Lines that still have no record were written to the console by a process.
                self.waiting.clear();
                self.is_flush_requested = false;
            }
            _ => {}
        }
    }

    fn push_record(&mut self, record: &str) {
        // Records repeat when gdb makes the guest execute again.
        let is_new = |(sequence, _): &(u64, _)| *sequence >= self.next_sequence;
        let Some((sequence, messages)) = Message::from_record(record).filter(is_new) else {
            return;
        };
        self.first_sequence.get_or_insert(sequence);
        self.next_sequence = sequence.saturating_add(1);
        for message in messages {
            self.mark_read(message.time_us);
            if !self.substituted.contains(&message.time_us) {
                self.merged.push(message);
            }
        }
    }

    fn mark_read(&mut self, time_us: u64) {
        self.read_until_us = self.read_until_us.max(time_us);
        while self
            .waiting
            .front()
            .is_some_and(|(_, line)| line.time_us <= time_us)
        {
            self.waiting.pop_front();
        }
    }

    /// Gives up waiting for records that are overdue at `now`.
    pub(super) fn advance(&mut self, now: Duration) {
        self.now = now;
        self.substitute_while(|(arrival, _)| now.saturating_sub(*arrival) > PATIENCE);
    }

    /// Whether to ask the supervisor about waiting lines. Its answer shows that the kernel is
    /// alive, and has not printed them.
    pub(super) fn take_flush_request(&mut self) -> bool {
        let is_late =
            |(arrival, _): &(Duration, _)| self.now.saturating_sub(*arrival) > PATIENCE / 10;
        self.waiting.front().is_some_and(is_late)
            && !std::mem::replace(&mut self.is_flush_requested, true)
    }

    fn substitute_while(&mut self, is_due: impl Fn(&(Duration, Message)) -> bool) {
        self.substitute(self.waiting.iter().take_while(|line| is_due(line)).count());
    }

    fn substitute(&mut self, count: usize) {
        for (_, message) in self.waiting.drain(..count) {
            insert_bounded(&mut self.substituted, message.time_us);
            self.merged.push(message);
        }
    }

    pub(super) fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.merged)
    }

    pub(super) fn was_on_console(&self, message: &Message) -> bool {
        message.priority.is_none() || self.on_console.contains(&message.time_us)
    }
}

fn insert_bounded(times: &mut BTreeSet<u64>, time_us: u64) {
    if time_us != 0 && times.insert(time_us) && times.len() > WAITING_MAX {
        times.pop_first();
    }
}

/// How long a console line waits for its record.
const PATIENCE: Duration = Duration::from_secs(10);
const WAITING_MAX: usize = 16 << 10;
const RECORD_LINES_MAX: usize = 8;
const LINE_MAX: usize = 2 << 10;
