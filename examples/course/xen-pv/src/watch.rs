//! Runs Dom0 through its script, and counts the entries to Xen.

use anyhow::{Result, bail};
use machine::kernel::Ram;

use crate::dom0::{Dom0, Trap, XenEntry};
use crate::hypercall::{Call, IRET, Reader};
use crate::model::Model;
use crate::script::{Part, part_of};
use crate::tally::{EntryReason, Tally};

/// The results for a part of the script.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counted {
    pub(crate) tally: Tally,
    /// The requests to the model, with one call per update, and with as few calls as possible.
    pub(crate) asked: [ModelCounters; 2],
}

/// Calls by the model's guest, and the number of entries that they updated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ModelCounters {
    pub(crate) calls: i64,
    pub(crate) updates: i64,
}

/// All counters, and the differences that the models found.
#[derive(Debug)]
pub(crate) struct Watched {
    /// In the order of [`Part::ALL`].
    pub(crate) parts: Vec<Counted>,
    /// Differences between Xen and the model.
    pub(crate) differences: Vec<String>,
}

// Linux system calls.
const FORKS: [u64; 3] = [56, 57, 58];
const UMASK: u64 = 95;

/// Runs the script until the end of its last part.
pub(crate) fn run(dom0: &mut Dom0, ram: &Ram) -> Result<Watched> {
    let mut beside = ModelTracker {
        model: Model::new(ram)?,
        stored: None,
    };
    let mut reader = Reader::default();
    let mut parts: Vec<Counted> = Vec::new();
    let mut part: Option<Part> = None;
    while let Some(arrival) = dom0.next_trap()? {
        let is_hypercall = arrival.trap == Trap::SystemCall && arrival.is_kernel();
        let calls = if is_hypercall {
            reader.read(dom0.processor())
        } else {
            Vec::new()
        };
        if is_hypercall && calls.is_empty() {
            // Earlier requests have not been completed yet.
            continue;
        }
        beside.catch_up();
        // The shell reads the mask by setting another one, and then restores it.
        if let Some(next) = mark(&arrival).filter(|next| *next != part) {
            match (part, next, parts.last_mut()) {
                (Some(_), None, Some(done)) => {
                    let [before, now] = [done.asked, beside.model.asked()];
                    done.asked = [0, 1].map(|n| now[n].since(before[n]));
                }
                (_, Some(_), _) => {
                    dom0.stop_at_faults(true);
                    parts.push(Counted {
                        asked: beside.model.asked(),
                        ..Counted::default()
                    });
                }
                _ => {}
            }
            part = next;
            if part.is_none() && parts.len() == Part::ALL.len() {
                let differences = beside.model.differences();
                return Ok(Watched { parts, differences });
            }
        }
        // From the first part on, the model must see all requests, even between the parts.
        if let Some(last) = parts.last_mut() {
            let mut between = Tally::default();
            let tally = match part {
                Some(_) => &mut last.tally,
                None => &mut between,
            };
            note(dom0, &arrival, calls, &mut beside, tally);
        }
    }
    bail!("the script ended early:\n{}", dom0.console());
}

/// The marker of the script at this point, if there is one.
fn mark(arrival: &XenEntry) -> Option<Option<Part>> {
    let gpr = arrival.registers.gpr;
    let is_told = arrival.trap == Trap::SystemCall && !arrival.is_kernel() && gpr[0] == UMASK;
    is_told.then(|| part_of(gpr[7])).flatten()
}

fn note(
    dom0: &mut Dom0,
    arrival: &XenEntry,
    calls: Vec<Call>,
    beside: &mut ModelTracker<'_>,
    tally: &mut Tally,
) {
    match arrival.trap {
        Trap::SystemCall if arrival.is_kernel() => {
            calls.iter().for_each(|call| tally.call(call));
            let requests = calls.into_iter().flat_map(|call| call.requests);
            let requests: Vec<_> = requests.collect();
            let updates = requests.iter().filter(|request| request.is_update());
            tally.page_tables(requests.len(), updates.count());
            beside.model.ask(arrival.root, &requests);
            if arrival.registers.gpr[0] == IRET {
                beside.model.needs_updates();
            }
        }
        Trap::SystemCall => {
            tally.exit(EntryReason::SystemCall);
            tally.forks += i64::from(FORKS.contains(&arrival.registers.gpr[0]));
        }
        Trap::PageFault(linear) => {
            let at = dom0.processor().physical_address(linear);
            let is_store = arrival.is_kernel() && at.is_some_and(|at| beside.stores(at));
            if is_store {
                tally.page_tables(1, 1);
                tally.exit(EntryReason::TableWrite);
            } else {
                tally.exit(EntryReason::PageFault);
            }
        }
        Trap::Protection => tally.exit(EntryReason::Instruction),
    }
}

/// The model, and its pending update for when Xen has handled the current request.
struct ModelTracker<'m> {
    model: Model<'m>,
    /// The address of an entry that the kernel is about to write, and its old value.
    stored: Option<(u64, u64)>,
}

impl ModelTracker<'_> {
    /// Dom0's earlier requests have been completed now.
    fn catch_up(&mut self) {
        self.model.catch_up();
        if let Some((at, old)) = self.stored.take() {
            self.model.written(at, old);
        }
    }

    /// Returns whether a faulting access to the machine address `at` is a store to a page table.
    fn stores(&mut self, at: u64) -> bool {
        let at = at & !7;
        self.stored = self.model.entry(at).map(|old| (at, old));
        self.stored.is_some()
    }
}

impl ModelCounters {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            calls: self.calls - before.calls,
            updates: self.updates - before.updates,
        }
    }
}
