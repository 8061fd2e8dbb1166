//! Tracks which functions of kernel modules have run, since races can be found only in code that
//! runs. If the kernel does not let the search put tasks to sleep, this module also lists the
//! functions that slept, because races across those waits may then be missed.

use std::collections::{BTreeMap, BTreeSet};

use race_finder::{Sleep, Symbols};

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// Maps each module name to its functions, and each function to whether it has run.
    modules: BTreeMap<String, BTreeMap<String, bool>>,
    sleeps: BTreeSet<Sleep>,
}

impl Coverage {
    /// Merges one VM's coverage by name, because module addresses can differ between VMs.
    pub(super) fn add(&mut self, symbols: &Symbols, run: &BTreeSet<u64>) {
        for module in symbols.modules() {
            let functions = self.modules.entry(module.to_owned()).or_default();
            for (name, start) in symbols.functions_of(module) {
                *functions.entry(name.to_owned()).or_default() |= run.contains(&start);
            }
        }
    }

    pub(super) fn add_sleeps<'a>(&mut self, sleeps: impl Iterator<Item = &'a Sleep>) {
        self.sleeps.extend(sleeps.cloned());
    }

    /// Lists the modules with the most covered functions, followed by the uncovered functions of
    /// the top module.
    pub(super) fn describe(&self) -> Option<String> {
        let count =
            |functions: &BTreeMap<_, bool>| functions.values().filter(|has_run| **has_run).count();
        let mut modules: Vec<_> = self
            .modules
            .iter()
            .map(|(name, functions)| (count(functions), name, functions))
            .collect();
        modules.retain(|(count, ..)| *count > 0);
        modules.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
        let (_, name, first) = modules.first()?;
        let all: Vec<_> = modules
            .iter()
            .take(MODULES)
            .map(|(count, name, functions)| {
                format!("{count} of {} functions of {name}", functions.len())
            })
            .collect();
        let mut text = format!("covered: {}", all.join(", "));
        let missing: Vec<_> = first
            .iter()
            .filter(|(_, has_run)| !**has_run)
            .map(|(name, _)| name.as_str())
            .collect();
        if !missing.is_empty() {
            let more = missing.len().saturating_sub(NAMES);
            text += &format!(
                "\nnot covered in {name}: {}",
                missing[..missing.len() - more].join(", ")
            );
            if more > 0 {
                text += &format!(" and {more} more");
            }
        }
        let sleeps = self.sleeps.iter();
        let sleeps = sleeps.map(|sleep| format!("{} in {}", sleep.function, sleep.callee));
        let sleeps = sleeps.collect::<Vec<_>>().join(", ");
        if !sleeps.is_empty() {
            text += &format!("\nraces across these waits may have been missed: {sleeps}");
        }
        Some(text)
    }
}

/// The maximum number of modules to list.
const MODULES: usize = 4;
/// The maximum number of functions to list.
const NAMES: usize = 12;
