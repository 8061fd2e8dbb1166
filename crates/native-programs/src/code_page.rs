//! Scans a page for [sensitive](crate::sensitive) instructions.
//!
//! Instruction boundaries are unknown, so the page is decoded from every likely start. A false
//! positive only costs time: the page is translated, never patched.

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic};
use x86_dbt::Cpu;

use crate::sensitive::{Encoding, classify, has_opcode};

const PAGE: usize = 4096;
/// Bytes read from each adjacent page: enough for decoders at different offsets to converge.
const MARGIN: usize = 64;
const LENGTH: usize = PAGE + 2 * MARGIN;
const INSTRUCTION_MAX: usize = 15;
const NOP: u8 = 0x90;

/// A page with the nearest bytes of its neighbours. An instruction that crosses a border needs both
/// pages, so it is found with the one that is searched later.
pub(crate) struct CodePage([u8; LENGTH]);

impl CodePage {
    /// Reads the page at `linear`.
    pub(crate) fn read(cpu: &Cpu, linear: u64) -> Self {
        let mut bytes = [NOP; LENGTH];
        let (before, rest) = bytes.split_at_mut(MARGIN);
        // Neighbours that are not mapped stay NOPs.
        let _ = cpu.read_linear(linear - MARGIN as u64, before);
        let _ = cpu.read_linear(linear, rest);
        Self(bytes)
    }

    /// Whether [`is_sensitive`](Self::is_sensitive) has to decode the page.
    pub(crate) fn needs_decoding(&self, traps_cpuid: bool) -> bool {
        has_opcode(&self.0, traps_cpuid)
    }

    /// Whether the page must be translated. An instruction is known to begin at offset `entry`.
    pub(crate) fn is_sensitive(&self, entry: Option<usize>, traps_cpuid: bool) -> bool {
        if !self.needs_decoding(traps_cpuid) {
            return false;
        }
        let entry = entry.map(|offset| MARGIN + offset);
        let mut starts: Vec<_> = (0..INSTRUCTION_MAX).chain(entry).collect();
        let mut is_seen = [false; MARGIN + PAGE];
        let mut instruction = Instruction::default();
        while let Some(mut at) = starts.pop() {
            if is_seen.get(at) != Some(&false) {
                continue;
            }
            let mut decoder = self.decoder(at);
            while at < is_seen.len() && !is_seen[at] {
                is_seen[at] = true;
                decoder.decode_out(&mut instruction);
                let end = at + instruction.len();
                if let Some(encoding) = classify(&instruction, traps_cpuid)
                    && end > MARGIN
                    && (encoding == Encoding::Rare || self.is_plausible(end))
                {
                    return true;
                }
                if let Some(start) = other_start(&instruction) {
                    starts.extend(usize::try_from(start));
                }
                at = end;
            }
        }
        false
    }

    fn decoder(&self, at: usize) -> Decoder<'_> {
        Decoder::with_ip(64, &self.0[at..], at as u64, DecoderOptions::NONE)
    }

    /// Whether the bytes at `at` look like code rather than data.
    fn is_plausible(&self, at: usize) -> bool {
        for instruction in self.decoder(at).into_iter().take(4) {
            if is_data(&instruction) {
                return false;
            }
            if instruction.flow_control() != FlowControl::Next {
                break;
            }
        }
        true
    }
}

/// Whether `instruction` is invalid, or has the opcode 0 as padding has.
fn is_data(instruction: &Instruction) -> bool {
    matches!(instruction.code(), Code::INVALID | Code::Add_rm8_r8)
}

/// Another likely instruction start: a branch or LEA target, or the next byte after data.
fn other_start(instruction: &Instruction) -> Option<u64> {
    if is_data(instruction) {
        Some(instruction.ip() + 1)
    } else if instruction.mnemonic() == Mnemonic::Lea && instruction.is_ip_rel_memory_operand() {
        Some(instruction.ip_rel_memory_address())
    } else {
        Some(instruction.near_branch_target()).filter(|&target| target != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDDLE: usize = MARGIN + 1000;

    fn page(at: usize, code: &[u8]) -> CodePage {
        let mut bytes = [NOP; LENGTH];
        bytes[at..][..code.len()].copy_from_slice(code);
        CodePage(bytes)
    }

    #[test]
    fn scan_finds_instructions_across_page_boundaries() {
        let all: [(&str, &[u8]); 10] = [
            ("cpuid", b"\x0f\xa2"),
            ("xgetbv", b"\x0f\x01\xd0"),
            ("xsavec64", b"\x48\x0f\xc7\x27"),
            ("rdpid", b"\xf3\x0f\xc7\xf8"),
            ("lsl", b"\x0f\x03\xc0"),
            ("sgdt", b"\x0f\x01\x00"),
            ("sysenter", b"\x0f\x34"),
            ("vmcall", b"\x0f\x01\xc1"),
            ("vmmcall", b"\x0f\x01\xd9"),
            ("vmfunc", b"\x0f\x01\xd4"),
        ];
        for (name, code) in all {
            for at in [MARGIN, MARGIN + PAGE]
                .into_iter()
                .flat_map(|border| border - 5..border + 2)
            {
                let is_inside = at + code.len() > MARGIN && at < MARGIN + PAGE;
                assert_eq!(
                    page(at, code).is_sensitive(None, false),
                    is_inside,
                    "{name} at {at}"
                );
            }
            assert_eq!(page(MIDDLE, code).is_sensitive(None, true), name != "cpuid");
        }
    }

    #[test]
    fn scan_ignores_operands_and_small_integers() {
        let all: [(&str, &[u8]); 4] = [
            ("mov eax, 0xa20f", b"\xb8\x0f\xa2\0\0"),
            ("and eax, 15; add eax, edx", b"\x83\xe0\x0f\x01\xd0"),
            ("mfence", b"\x0f\xae\xf0"),
            (".long 15", b"\x0f\0\0\0"),
        ];
        for (name, code) in all {
            assert!(!page(MARGIN, code).is_sensitive(None, false), "{name}");
        }
    }

    #[test]
    fn scan_finds_overlapping_instructions() {
        let all: [(&str, &[u8]); 3] = [
            ("a jump", b"\xeb\x01\xb8\x0f\xa2"),
            ("an address", b"\x48\x8d\x05\x01\0\0\0\xb8\x0f\xa2"),
            ("padding", b"\0\0\0\x0f\xa2"),
        ];
        for (name, code) in all {
            assert!(page(MIDDLE, code).is_sensitive(None, false), "{name}");
        }
        assert!(page(MARGIN, b"\xb8\x0f\xa2").is_sensitive(Some(1), false));
    }
}
