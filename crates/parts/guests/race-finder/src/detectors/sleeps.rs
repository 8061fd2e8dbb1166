//! Records where watched modules sleep.
//!
//! Preempting a vCPU delays it by at most one time slice, which is far shorter than a sleep. To
//! find races that span a sleep, the search must put tasks to sleep itself.

use std::collections::{BTreeSet, HashSet};

use machine::x86_dbt::Cpu;

use super::FULL_STACK_WORDS;
use super::hooks::caller_stack;
use crate::kernel::Kernel;

/// A function of a watched module that has slept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Sleep {
    /// The module's innermost function.
    pub function: String,
    /// The function that the module had called, such as `synchronize_rcu`.
    pub callee: String,
}

#[derive(Debug, Default)]
pub(crate) struct Sleeps {
    /// The stacks examined so far, each identified by the module addresses on it. Unwinding is
    /// slow, so each stack is unwound only once.
    seen: HashSet<Vec<u64>>,
    pub(crate) found: BTreeSet<Sleep>,
}

impl Sleeps {
    /// Records which module function is going to sleep. `cpu` has stopped at the entry of
    /// `schedule`.
    pub(super) fn record_sleep(&mut self, kernel: &Kernel, cpu: &Cpu) -> Option<()> {
        let registers = cpu.registers();
        let stack = caller_stack(cpu, &registers, FULL_STACK_WORDS);
        let is_watched = |address: &u64| kernel.is_in_watched_module(*address);
        let watched: Vec<_> = stack.words().filter(is_watched).collect();
        if watched.is_empty() || self.seen.len() == SEEN_MAX || !self.seen.insert(watched) {
            return None;
        }
        // Frames are symbolized at their address minus 1, like return addresses, so add 1.
        let mut frames = vec![registers.rip + 1];
        frames.extend(stack.frames(cpu, &kernel.symbols));
        let pair = frames.windows(2).find(|pair| is_watched(&pair[1]))?;
        let name = |address: u64| Some(kernel.symbols.locate(address.wrapping_sub(1))?.function);
        self.found.insert(Sleep {
            function: name(pair[1])?.to_owned(),
            callee: name(pair[0])?.to_owned(),
        });
        Some(())
    }
}

const SEEN_MAX: usize = 4096;
