//! The cost of sharing memory.

use machine::x86_dbt::Cpu;
use page_dsm::linux::Statistics;
use serde::{Deserialize, Serialize};

/// Counters of one process, or of both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cost {
    /// How many times a vCPU waited for a page.
    pub(crate) faults: u64,
    /// Pages received from the other process.
    pub(crate) pages: u64,
    /// Messages about pages.
    pub(crate) messages: u64,
    /// Device accesses from the second process.
    pub(crate) accesses: u64,
    /// How many times a vCPU waited because code was found or written.
    pub(crate) code: u64,
    /// Instructions retired.
    pub(crate) instructions: u64,
}

impl Cost {
    pub(crate) fn add_statistics(&mut self, statistics: &Statistics) {
        self.faults += statistics.read_faults + statistics.write_faults;
        self.pages += statistics.pages;
        self.messages += statistics.messages;
    }

    pub(crate) fn add_processors<'a>(&mut self, cpus: impl Iterator<Item = &'a mut Cpu>) {
        self.instructions += cpus.map(|cpu| cpu.retired()).sum::<u64>();
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            faults: self.faults + other.faults,
            pages: self.pages + other.pages,
            messages: self.messages + other.messages,
            accesses: self.accesses + other.accesses,
            code: self.code + other.code,
            instructions: self.instructions + other.instructions,
        }
    }

    pub(crate) fn minus(self, before: Self) -> Self {
        Self {
            faults: self.faults - before.faults,
            pages: self.pages - before.pages,
            messages: self.messages - before.messages,
            accesses: self.accesses - before.accesses,
            code: self.code - before.code,
            instructions: self.instructions - before.instructions,
        }
    }
}
