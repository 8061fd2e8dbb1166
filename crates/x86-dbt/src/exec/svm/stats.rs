//! The cost of guests' exits to their host: nested virtualization is known for multiplying exits.
//! Under VMX, exit codes are exit reasons.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use crate::exec::Cpu;
use crate::exec::views::Nested;

/// Exits of guests by exit code, and the work of the host for each until it entered a guest again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SvmCounters {
    exits: BTreeMap<u64, ExitCost>,
}

/// The total cost of all exits of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExitCost {
    /// The number of exits that the host has handled.
    pub count: u64,
    /// Instructions that the host executed for these exits, VMRUN included.
    pub instructions: u64,
    /// Instructions that translated code left to the interpreter.
    pub simulated: u64,
    /// Page walks for the host's translations.
    pub tlb_fills: u64,
    /// Instructions of the host's that SVM could intercept.
    pub sensitive: BTreeMap<Sensitive, u64>,
}

/// An instruction that an L0 hypervisor could intercept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Sensitive {
    /// The exit code that the instruction would have (AMD APM volume 2, appendix C), or under VMX
    /// the reason (Intel SDM volume 3, appendix C).
    pub code: u32,
    /// The MSR, port or VMCS field that the instruction accesses.
    pub detail: u32,
}

/// Counters that are updated while guests run.
#[derive(Debug, Default)]
pub(super) struct RunningCounters {
    pending: Pending,
    /// Costs by exit code. A vector suffices, as few different codes occur.
    exits: Vec<(u64, Sum)>,
}

impl RunningCounters {
    /// Drops the exit that is being handled. A restore may set the instruction count back.
    pub(super) fn abandon_exit(&mut self) {
        self.pending.code = None;
    }
}

#[derive(Debug, Default)]
struct Sum {
    count: u64,
    cost: Mark,
    sensitive: Vec<(Sensitive, u64)>,
}

/// The exit that the host is handling.
#[derive(Debug, Default)]
struct Pending {
    code: Option<u64>,
    start: Mark,
    sensitive: Vec<(Sensitive, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    instructions: u64,
    simulated: u64,
    tlb_fills: u64,
}

impl SvmCounters {
    /// Exit codes with the cost of their exits, in order.
    pub fn exits(&self) -> impl Iterator<Item = (u64, &ExitCost)> {
        self.exits.iter().map(|(code, cost)| (*code, cost))
    }
}

impl ExitCost {
    /// The difference to `before`, which was counted on the same processor.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let earlier = |what| before.sensitive.get(what).copied().unwrap_or(0);
        let sensitive = self.sensitive.iter();
        let sensitive = sensitive.map(|(what, count)| (*what, count.saturating_sub(earlier(what))));
        Self {
            count: self.count.saturating_sub(before.count),
            instructions: self.instructions.saturating_sub(before.instructions),
            simulated: self.simulated.saturating_sub(before.simulated),
            tlb_fills: self.tlb_fills.saturating_sub(before.tlb_fills),
            sensitive: sensitive.filter(|(_, count)| *count > 0).collect(),
        }
    }
}

impl AddAssign<&Self> for SvmCounters {
    /// Adds the counters of another processor.
    fn add_assign(&mut self, other: &Self) {
        for (code, cost) in &other.exits {
            let sum = self.exits.entry(*code).or_default();
            sum.count += cost.count;
            sum.instructions += cost.instructions;
            sum.simulated += cost.simulated;
            sum.tlb_fills += cost.tlb_fills;
            for (what, count) in &cost.sensitive {
                *sum.sensitive.entry(*what).or_default() += count;
            }
        }
    }
}

impl Nested {
    /// The cost of nested guests' exits so far.
    #[must_use]
    pub fn svm_counters(&self) -> SvmCounters {
        let cost = |(code, sum): &(u64, Sum)| {
            let cost = ExitCost {
                count: sum.count,
                instructions: sum.cost.instructions,
                simulated: sum.cost.simulated,
                tlb_fills: sum.cost.tlb_fills,
                sensitive: sum.sensitive.iter().copied().collect(),
            };
            (*code, cost)
        };
        SvmCounters {
            exits: self.0.svm.tally.exits.iter().map(cost).collect(),
        }
    }
}

impl Cpu {
    fn mark(&self) -> Mark {
        Mark {
            instructions: self.retired(),
            simulated: self.translator.stats.simulated,
            tlb_fills: self.tlb.stats.fills,
        }
    }

    /// A guest has exited.
    pub(in crate::exec) fn begin_exit(&mut self, code: u64) {
        let start = self.mark();
        let pending = &mut self.svm.tally.pending;
        (pending.code, pending.start) = (Some(code), start);
        pending.sensitive.clear();
    }

    /// VMRUN completes the handling of an exit.
    pub(in crate::exec) fn end_exit(&mut self) {
        let end = self.mark();
        let RunningCounters { pending, exits } = &mut self.svm.tally;
        let Some(code) = pending.code.take() else {
            return;
        };
        let at = exits.iter().position(|(known, _)| *known == code);
        let at = at.unwrap_or_else(|| {
            exits.push((code, Sum::default()));
            exits.len() - 1
        });
        let (_, sum) = &mut exits[at];
        sum.count += 1;
        // VMRUN itself retires later.
        sum.cost.instructions += end.instructions - pending.start.instructions + 1;
        sum.cost.simulated += end.simulated - pending.start.simulated;
        sum.cost.tlb_fills += end.tlb_fills - pending.start.tlb_fills;
        for (what, count) in pending.sensitive.drain(..) {
            add(&mut sum.sensitive, what, count);
        }
    }

    /// The host executes an instruction that could be intercepted.
    pub(in crate::exec) fn count_sensitive(&mut self, code: u32, detail: u32) {
        let pending = &mut self.svm.tally.pending;
        if pending.code.is_some() {
            add(&mut pending.sensitive, Sensitive { code, detail }, 1);
        }
    }
}

fn add(all: &mut Vec<(Sensitive, u64)>, what: Sensitive, count: u64) {
    match all.iter_mut().find(|(known, _)| *known == what) {
        Some((_, sum)) => *sum += count,
        None => {
            // A host that does unrelated work for a while is not counted exactly.
            if all.len() < KINDS_MAX {
                all.push((what, count));
            }
        }
    }
}

/// Maximum number of kinds of instructions that are counted for one exit.
const KINDS_MAX: usize = 64;
