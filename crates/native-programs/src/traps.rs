//! Traps CPUID and RDTSC only while a program can reach such an instruction.
//!
//! With either trap the host writes a control register at each switch between a stub and its
//! monitor. On a host that is itself a virtual machine that is most of the cost of a stop.

use std::collections::{BTreeMap, HashSet};
use std::ops::BitOr;

use memchr::memmem;

use crate::features::{self, PAGE, is_instruction};

/// The instructions that code has, or that a stub traps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Trapped {
    pub(crate) cpuid: bool,
    /// RDTSC and RDTSCP.
    pub(crate) rdtsc: bool,
}

/// Bytes of the next page with which such an instruction may end.
pub(crate) const AFTER: usize = 2;

impl Trapped {
    pub(crate) const NONE: Self = Self {
        cpuid: false,
        rdtsc: false,
    };
    pub(crate) const ALL: Self = Self {
        cpuid: true,
        rdtsc: true,
    };

    /// The instructions that have a byte in the page at `start` of `code`, except those that
    /// `is_replaced` in a copy. One that crosses a border needs both pages, so it is found with the
    /// page that is mapped later.
    pub(crate) fn in_page(code: &[u8], start: usize, is_replaced: impl Fn(usize) -> bool) -> Self {
        let has = |bytes: &[u8]| {
            memmem::find_iter(code, bytes).any(|at| match at.checked_sub(start) {
                Some(offset) => offset < PAGE && is_instruction(code, at) && !is_replaced(offset),
                None => at + bytes.len() > start,
            })
        };
        Self {
            cpuid: has(&features::CPUID),
            rdtsc: has(&[0x0f, 0x31]) || has(&[0x0f, 0x01, 0xf9]),
        }
    }
}

impl BitOr for Trapped {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            cpuid: self.cpuid || other.cpuid,
            rdtsc: self.rdtsc || other.rdtsc,
        }
    }
}

/// Decides which traps one stub needs, by the pages that it may execute.
#[derive(Debug, Default)]
pub(crate) struct Traps {
    /// Linear pages with such instructions that were mapped for execution.
    pages: BTreeMap<u64, Trapped>,
    /// Entries into the stub since the first of them was.
    entries: u32,
    /// Guest-physical pages that were ever mapped for execution.
    code: HashSet<u64>,
    /// The program can write code that it executes, so any page may have these instructions.
    generates_code: bool,
}

impl Traps {
    pub(crate) fn needed(&self) -> Trapped {
        match self.generates_code {
            true => Trapped::ALL,
            false => (self.pages.values().copied()).fold(Trapped::NONE, BitOr::bitor),
        }
    }

    /// Notes that the page at `linear`, which has these instructions, is mapped for execution.
    pub(crate) fn add_page(&mut self, linear: u64, instructions: Trapped) {
        if !self.generates_code {
            self.pages.insert(linear, instructions);
        }
    }

    /// Notes a mapping of the page `gpa`, which `is_written` if this or an earlier one allows it.
    pub(crate) fn add_mapping(&mut self, gpa: u64, is_executable: bool, is_written: bool) {
        if is_executable {
            self.code.insert(gpa);
        }
        self.generates_code |= is_written && self.code.contains(&gpa);
    }

    /// Counts an entry into the stub. Now and then returns the pages with these instructions, which
    /// the caller must unmap: most programs do not return to them.
    pub(crate) fn enter(&mut self) -> Vec<u64> {
        self.entries += u32::from(!self.pages.is_empty() && !self.generates_code);
        if self.entries < ENTRIES {
            return Vec::new();
        }
        self.entries = 0;
        std::mem::take(&mut self.pages).into_keys().collect()
    }
}

/// Entries before such pages are unmapped: a program that needs one again pays an extra stop.
const ENTRIES: u32 = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::BEFORE;

    const CPUID: Trapped = Trapped {
        cpuid: true,
        rdtsc: false,
    };
    const RDTSC: Trapped = Trapped {
        cpuid: false,
        rdtsc: true,
    };

    #[test]
    fn instructions_are_found_in_a_page_and_across_its_ends() {
        const NOP: u8 = 0x90;
        let all: [(&[u8], Trapped); 3] = [
            (&[0x0f, 0xa2], CPUID),
            (&[0x0f, 0x31], RDTSC),
            (&[0x0f, 0x01, 0xf9], RDTSC),
        ];
        for (bytes, instruction) in all {
            for at in (PAGE - 4..PAGE + 2).chain(2 * PAGE - 4..2 * PAGE + 2) {
                let mut memory = [NOP; 3 * PAGE];
                memory[at..][..bytes.len()].copy_from_slice(bytes);
                let code = &memory[PAGE - BEFORE..2 * PAGE + AFTER];
                let found = Trapped::in_page(code, BEFORE, |_| false);
                let touches = at + bytes.len() > PAGE && at < 2 * PAGE;
                let expected = if touches { instruction } else { Trapped::NONE };
                assert_eq!(found, expected, "{bytes:x?} at {at}");
            }
        }
    }

    #[test]
    fn the_page_before_tells_other_code_with_the_same_bytes() {
        // jne +15; xor eax, eax
        let mut code = [0x90; BEFORE + PAGE];
        code[BEFORE..][..4].copy_from_slice(&[0x75, 0x0f, 0x31, 0xc0]);
        assert_eq!(Trapped::in_page(&code, BEFORE, |_| false), Trapped::NONE);
        assert_eq!(Trapped::in_page(&code[BEFORE..], 0, |_| false), RDTSC);
    }

    #[test]
    fn a_trap_stays_until_the_pages_with_its_instruction_are_unmapped() {
        let mut traps = Traps::default();
        traps.add_mapping(0x1000, true, false);
        traps.add_mapping(0x2000, false, true);
        assert_eq!(traps.needed(), Trapped::NONE);
        traps.add_page(0x40_0000, CPUID);
        assert_eq!(traps.needed(), CPUID);
        traps.add_page(0x50_0000, RDTSC);
        for _ in 1..ENTRIES {
            assert!(traps.enter().is_empty() && traps.needed() == Trapped::ALL);
        }
        assert_eq!(traps.enter(), [0x40_0000, 0x50_0000]);
        assert_eq!(traps.needed(), Trapped::NONE);
    }

    #[test]
    fn generated_code_keeps_both_traps() {
        let at_once = [(true, true)].as_slice();
        let executed_first = &[(true, false), (false, true)];
        let written_first = &[(false, true), (true, true)];
        for mappings in [at_once, executed_first, written_first] {
            let mut traps = Traps::default();
            for &(is_executable, is_written) in mappings {
                traps.add_mapping(0x1000, is_executable, is_written);
            }
            for _ in 0..2 * ENTRIES {
                assert!(traps.enter().is_empty() && traps.needed() == Trapped::ALL);
            }
        }
    }
}
