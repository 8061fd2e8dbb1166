//! Traps CPUID only while a program can reach such an instruction.
//!
//! With the trap the host writes a model-specific register at each switch between a stub and its
//! monitor. On a host that is itself a virtual machine that nearly doubles the cost of a stop.

use std::collections::{BTreeSet, HashSet};

/// Decides whether one stub needs the trap, by the pages that it may execute.
#[derive(Debug, Default)]
pub(crate) struct CpuidTrap {
    /// Linear pages with CPUID that were mapped for execution.
    asking: BTreeSet<u64>,
    /// Entries into the stub since the first of them was.
    entries: u32,
    /// Guest-physical pages that were ever mapped for execution.
    code: HashSet<u64>,
    /// The program can write code that it executes, so any page may have CPUID.
    generates_code: bool,
}

impl CpuidTrap {
    pub(crate) fn is_needed(&self) -> bool {
        self.generates_code || !self.asking.is_empty()
    }

    /// Notes that the page at `linear`, which has CPUID, is mapped for execution.
    pub(crate) fn add_asking(&mut self, linear: u64) {
        self.asking.insert(linear);
    }

    /// Notes a mapping of the page `gpa`, which `is_written` if this or an earlier one allows it.
    pub(crate) fn add_mapping(&mut self, gpa: u64, is_executable: bool, is_written: bool) {
        if is_executable {
            self.code.insert(gpa);
        }
        self.generates_code |= is_written && self.code.contains(&gpa);
    }

    /// Counts an entry into the stub. Now and then returns the pages with CPUID, which the caller
    /// must unmap: most programs do not return to them.
    pub(crate) fn enter(&mut self) -> BTreeSet<u64> {
        self.entries += u32::from(!self.asking.is_empty() && !self.generates_code);
        if self.entries < ENTRIES {
            return BTreeSet::new();
        }
        self.entries = 0;
        std::mem::take(&mut self.asking)
    }
}

/// Entries before pages with CPUID are unmapped: a program that needs one again pays an extra stop.
const ENTRIES: u32 = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trap_stays_until_the_pages_with_cpuid_are_unmapped() {
        let mut trap = CpuidTrap::default();
        trap.add_mapping(0x1000, true, false);
        trap.add_mapping(0x2000, false, true);
        assert!(!trap.is_needed());
        trap.add_asking(0x40_0000);
        for _ in 1..ENTRIES {
            assert!(trap.enter().is_empty() && trap.is_needed());
        }
        assert_eq!(trap.enter(), [0x40_0000].into());
        assert!(!trap.is_needed());
    }

    #[test]
    fn generated_code_keeps_the_trap() {
        let at_once = [(true, true)].as_slice();
        let executed_first = &[(true, false), (false, true)];
        let written_first = &[(false, true), (true, true)];
        for mappings in [at_once, executed_first, written_first] {
            let mut trap = CpuidTrap::default();
            for &(is_executable, is_written) in mappings {
                trap.add_mapping(0x1000, is_executable, is_written);
            }
            assert!((0..2 * ENTRIES).all(|_| trap.enter().is_empty() && trap.is_needed()));
        }
    }
}
