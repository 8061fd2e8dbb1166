//! Counts how often Dom0 entered Xen, and for what reason, in each part of its script.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::hypercall::{self, Call};
use crate::watch::ModelCounters;

/// A reason to enter Xen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EntryReason {
    /// A hypercall, by number.
    Hypercall(u64),
    /// A system call of a program, which Xen forwards to the kernel.
    SystemCall,
    /// A page fault, which Xen forwards to the kernel.
    PageFault,
    /// A store to a page table, which Xen emulates.
    TableWrite,
    /// An instruction that Xen emulates.
    Instruction,
}

/// Counters for one reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// Direct calls: each is an exit to Xen.
    pub(crate) exits: i64,
    /// Calls in the list of a multicall.
    pub(crate) listed: i64,
    /// Number of requested updates, operations or calls.
    pub(crate) entries: i64,
}

/// Counters for one part of the script.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    ways: BTreeMap<EntryReason, Count>,
    /// Exits that affected page tables, and entries that they updated.
    pub(crate) paging: ModelCounters,
    /// Number of processes created.
    pub(crate) forks: i64,
}

impl Tally {
    pub(crate) fn call(&mut self, call: &Call) {
        let count = self
            .ways
            .entry(EntryReason::Hypercall(call.number))
            .or_default();
        *if call.is_listed {
            &mut count.listed
        } else {
            &mut count.exits
        } += 1;
        count.entries += i64::try_from(call.entries).unwrap_or(i64::MAX);
    }

    /// Counts an exit with this many requests for page tables, of which `updates` change entries.
    pub(crate) fn page_tables(&mut self, requests: usize, updates: usize) {
        self.paging.calls += i64::from(requests > 0);
        self.paging.updates += i64::try_from(updates).unwrap_or(i64::MAX);
    }

    pub(crate) fn exit(&mut self, way: EntryReason) {
        self.ways.entry(way).or_default().exits += 1;
    }

    pub(crate) fn get(&self, way: EntryReason) -> Count {
        self.ways.get(&way).copied().unwrap_or_default()
    }

    /// Total number of exits to Xen.
    pub(crate) fn exits(&self) -> i64 {
        self.ways.values().map(|count| count.exits).sum()
    }
}

/// The cost of one fork, for one reason to enter Xen.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) way: String,
    pub(crate) exits: f64,
    pub(crate) listed: f64,
    pub(crate) entries: f64,
}

/// The counters for each reason, minus those of the loop alone, per fork of `work`. Reasons that
/// occur less than once in 20 forks are left out.
pub(crate) fn rows(work: &Tally, idle: &Tally) -> Vec<Row> {
    let per_fork = |count: i64| share(count, work.forks);
    let rows = work.ways.iter().map(|(way, count)| {
        let idle = idle.get(*way);
        Row {
            way: way.name(),
            exits: per_fork(count.exits - idle.exits),
            listed: per_fork(count.listed - idle.listed),
            entries: per_fork(count.entries - idle.entries),
        }
    });
    rows.filter(|row| row.exits.max(row.listed) >= 0.05)
        .collect()
}

impl EntryReason {
    fn name(self) -> String {
        match self {
            Self::Hypercall(number) => hypercall::name(number),
            Self::SystemCall => "system call of a program".to_owned(),
            Self::PageFault => "page fault".to_owned(),
            Self::TableWrite => "store to a page table".to_owned(),
            Self::Instruction => "privileged instruction".to_owned(),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "shown to a few digits")]
pub(crate) fn share(count: i64, of: i64) -> f64 {
    count as f64 / of.max(1) as f64
}
