//! A page of a program's code, and what its instructions need before it can run natively.

use x86_dbt::Cpu;

use crate::features::{BEFORE, Code, Copies, PAGE};
use crate::traps::{AFTER, Trapped};

/// A page with the nearest bytes of its neighbours.
pub(crate) struct CodePage {
    bytes: [u8; BEFORE + PAGE + AFTER],
    /// The number of bytes that belong to code of the page before.
    before: usize,
}

/// The precautions for one page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Needs {
    pub(crate) copy: bool,
    pub(crate) traps: Trapped,
    /// It cannot run natively, not even as a copy.
    pub(crate) translator: bool,
}

impl CodePage {
    pub(crate) const EMPTY: Self = Self {
        bytes: [0; _],
        before: 0,
    };

    /// Reads the page at `linear`, which `follows_code` if the page before is executable.
    pub(crate) fn read(&mut self, cpu: &Cpu, linear: u64, follows_code: bool) {
        let (before, rest) = self.bytes.split_at_mut(BEFORE);
        self.before = match follows_code {
            true => cpu.read_linear(linear - BEFORE as u64, before),
            false => 0,
        };
        let read = cpu.read_linear(linear, rest);
        rest[read..].fill(0);
    }

    pub(crate) fn code(&self) -> &Code {
        self.bytes[BEFORE..].first_chunk().expect("a page follows")
    }

    pub(crate) fn needs(&self, copies: &Copies) -> Needs {
        // A compiler maps thousands of pages, and few of them need the exact search.
        match has_opcode(self.around()) {
            true => self.search(copies),
            false => Needs::default(),
        }
    }

    fn around(&self) -> &[u8] {
        &self.bytes[BEFORE - self.before..]
    }

    fn search(&self, copies: &Copies) -> Needs {
        copies.needs(self.code(), self.around(), self.before)
    }
}

/// Whether `code` has the opcode of an instruction that needs a precaution.
fn has_opcode(code: &[u8]) -> bool {
    let all = code.iter().zip(&code[1..]).zip(&code[2..]);
    // Without branches, so that the compiler compares many bytes at once.
    all.fold(false, |found, ((&escape, &second), &third)| {
        let is_cpuid_or_rdtsc = (second == 0xa2) | (second == 0x31);
        let is_save_or_rdpid = (second == 0xae) | (second == 0xc7);
        let is_rdtscp = (second == 0x01) & (third == 0xf9);
        let is_lsl = (second == 0x03) & (third >= 0xc0);
        found | (escape == 0x0f) & (is_cpuid_or_rdtsc | is_save_or_rdpid | is_rdtscp | is_lsl)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(at: usize, instructions: &[u8]) -> CodePage {
        let mut bytes = [0x90; _];
        for (to, from) in bytes.iter_mut().skip(at).zip(instructions) {
            *to = *from;
        }
        let before = BEFORE;
        CodePage { bytes, before }
    }

    #[test]
    fn the_quick_search_misses_no_opcode() {
        let copies = Copies::new(true).unwrap();
        let mut found = 0;
        for second in 0..=255 {
            // ModRM bytes of XSAVE, LSL, RDPID and RDTSCP.
            for third in [0x24, 0xc0, 0xf8, 0xf9] {
                // mov eax, 0x7b, as in Linux's vDSO; then a prefix or NOP.
                for prefix in [0xf3, 0x90] {
                    let code = [0xb8, 0x7b, 0, 0, 0, prefix, 0x0f, second, third, 0x24];
                    let page = page(BEFORE + 99, &code);
                    let needs = page.search(&copies);
                    assert_eq!(page.needs(&copies), needs, "{code:x?}");
                    found += usize::from(needs != Needs::default());
                }
            }
        }
        assert!(found > 20, "only {found} instructions need a precaution");
    }

    #[test]
    fn the_quick_search_reaches_both_ends_of_the_page() {
        let copies = Copies::new(true).unwrap();
        for at in [BEFORE - 2, BEFORE + PAGE - 1] {
            let needs = page(at, &[0x0f, 0x01, 0xf9]).needs(&copies);
            assert!(needs.traps.rdtsc, "RDTSCP at {at}");
        }
    }
}
