//! Scans a page for [sensitive](crate::sensitive) instructions.
//!
//! Instruction boundaries are unknown, so the page is decoded from every likely start. A false
//! positive only costs time: the instruction or its page is emulated.

use std::collections::BTreeSet;

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic};
use twox_hash::XxHash3_64;
use x86_dbt::Cpu;

use crate::sensitive::{Encoding, Traps, classify, has_opcode};

pub(crate) const PAGE: usize = 4096;
/// Bytes read from each adjacent page: enough for decoders at different offsets to converge.
const MARGIN: usize = 64;
const LENGTH: usize = PAGE + 2 * MARGIN;
const INSTRUCTION_MAX: usize = 15;
/// The number of instructions after a short sensitive opcode that are checked to decide whether the
/// opcode is code or data.
const FOLLOWERS: usize = 24;
const NOP: u8 = 0x90;
pub(crate) const HLT: u8 = 0xf4;

/// The offsets in a page whose bytes are replaced by HLT.
pub(crate) type Mask = BTreeSet<usize>;

/// The bytes of a page, plus [`MARGIN`] bytes of each adjacent page. An instruction that crosses a
/// page boundary is found when the second of its two pages is scanned.
pub(crate) struct CodePage([u8; LENGTH]);

impl CodePage {
    /// Reads the page at `linear`.
    pub(crate) fn read(cpu: &Cpu, linear: u64) -> Self {
        let mut bytes = [NOP; LENGTH];
        let (before, rest) = bytes.split_at_mut(MARGIN);
        // Ignore read errors. The bytes of an unmapped neighbouring page remain NOPs.
        let _ = cpu.read_linear(linear - MARGIN as u64, before);
        let _ = cpu.read_linear(linear, rest);
        Self(bytes)
    }

    /// A hash of all bytes that a scan depends on.
    pub(crate) fn hash(&self, seed: u64) -> u64 {
        XxHash3_64::oneshot_with_seed(seed, &self.0)
    }

    /// Whether the whole page must be decoded. That is necessary only if, at some offset, a
    /// sensitive instruction is followed by plausible code.
    pub(crate) fn needs_decoding(&self, traps: Traps) -> bool {
        self.sensitive_instructions(traps)
            .any(|(instruction, encoding)| {
                self.is_plausible(encoding, instruction.next_ip16().into())
            })
    }

    /// The sensitive instructions at all offsets, without their prefixes.
    fn sensitive_instructions(
        &self,
        traps: Traps,
    ) -> impl Iterator<Item = (Instruction, Encoding)> {
        const CHUNK: usize = 64;
        // Use chunks of constant length, so that the compiler can unroll `has_opcode`.
        let chunks = (0..MARGIN + PAGE).step_by(CHUNK).map(|at| at + MARGIN / 2);
        let chunks = chunks.filter(move |&at| has_opcode(&self.0[at..][..CHUNK + 3], traps));
        let offsets = chunks.flat_map(|at| at..at + CHUNK);
        offsets
            .filter(move |&at| self.0[at] == 0x0f && has_opcode(&self.0[at..][..4], traps))
            .filter_map(move |at| {
                let instruction = self.decoder(at).decode();
                Some((instruction, classify(&instruction, traps)?))
            })
    }

    /// Computes the offsets to replace with HLT: those of all sensitive opcodes, and of every
    /// instruction that would overlap a masked byte. At any entry point, a program then executes
    /// either HLT or an unchanged instruction. Returns `None` if an instruction in an adjacent page
    /// would be affected.
    ///
    /// The caller replaces the bytes at the offsets `replaced` itself.
    pub(crate) fn mask(&self, replaced: &[usize]) -> Option<Mask> {
        let is_needed = |(found, encoding): &(Instruction, Encoding)| {
            let (start, end) = (usize::from(found.ip16()), usize::from(found.next_ip16()));
            *encoding != Encoding::SmallInteger
                && end > MARGIN
                && start < MARGIN + PAGE + INSTRUCTION_MAX
                && !replaced.contains(&start.wrapping_sub(MARGIN))
        };
        let candidates = self
            .sensitive_instructions(Traps::default())
            .filter(is_needed);
        let mut pending: Vec<usize> = candidates.map(|(found, _)| found.ip16().into()).collect();
        let mut mask = Mask::new();
        while let Some(at) = pending.pop() {
            // Give up if the byte is near the start of the page. An instruction that begins in the
            // previous page could overlap it, and that page can change without this page being
            // rescanned.
            if !(MARGIN + INSTRUCTION_MAX..MARGIN + PAGE).contains(&at)
                || replaced.contains(&(at - MARGIN))
            {
                return None;
            }
            if mask.insert(at - MARGIN) {
                let includes = |&start: &usize| start + self.decoder(start).decode().len() > at;
                pending.extend((at + 1 - INSTRUCTION_MAX..at).filter(includes));
            }
        }
        Some(mask)
    }

    /// The page without its neighbours.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0[MARGIN..][..PAGE]
    }

    /// The bytes of the page, with HLT at each offset of `mask`.
    pub(crate) fn masked_bytes(&self, mask: &Mask) -> Vec<u8> {
        let mut bytes = self.bytes().to_vec();
        mask.iter().for_each(|&offset| bytes[offset] = HLT);
        bytes
    }

    /// Whether the page must be translated. An instruction is known to begin at offset `entry`.
    pub(crate) fn is_sensitive(&self, entry: Option<usize>, traps: Traps) -> bool {
        let is_entered =
            |entry| self.reaches_sensitive(vec![MARGIN + entry], traps, Search::ControlFlow);
        let starts = (0..INSTRUCTION_MAX).chain(entry.map(|offset| MARGIN + offset));
        has_opcode(&self.0, traps)
            && (entry.is_some_and(is_entered)
                || self.needs_decoding(traps)
                    && self.reaches_sensitive(starts.collect(), traps, Search::WholePage))
    }

    fn reaches_sensitive(&self, mut starts: Vec<usize>, traps: Traps, search: Search) -> bool {
        let mut is_seen = [false; MARGIN + PAGE];
        let (mut decoder, mut instruction) = (self.decoder(0), Instruction::default());
        while let Some(mut at) = starts.pop() {
            if decoder.set_position(at).is_err() {
                continue;
            }
            decoder.set_ip(at as u64);
            while is_seen.get(at) == Some(&false) {
                is_seen[at] = true;
                decoder.decode_out(&mut instruction);
                let end = at + instruction.len();
                if let Some(encoding) = classify(&instruction, traps)
                    && end > MARGIN
                    && (search == Search::ControlFlow || self.is_plausible(encoding, end))
                {
                    return true;
                }
                let start = match search {
                    Search::ControlFlow => Some(instruction.near_branch_target()),
                    // Ignore branch targets early in the margin. Until the decoders converge, most
                    // apparent branches are fragments of other instructions.
                    Search::WholePage if at < MARGIN / 2 => None,
                    Search::WholePage => likely_instruction_start(&instruction),
                };
                starts.extend(
                    start
                        .filter(|&start| start != 0)
                        .and_then(|start| usize::try_from(start).ok()),
                );
                if search == Search::ControlFlow
                    && (ends_flow(&instruction) || looks_like_data(&instruction))
                {
                    break;
                }
                at = end;
            }
        }
        false
    }

    fn decoder(&self, at: usize) -> Decoder<'_> {
        Decoder::with_ip(64, &self.0[at..], at as u64, DecoderOptions::NONE)
    }

    /// Whether a sensitive opcode that ends at offset `end` may be code rather than data, judging
    /// by the instructions after it. JIT compilers keep data between their functions, so short
    /// sensitive opcodes occur by chance in most of their pages.
    fn is_plausible(&self, encoding: Encoding, end: usize) -> bool {
        let is_last = match encoding {
            Encoding::Rare => return true,
            Encoding::SmallInteger => return false,
            Encoding::Common => ends_flow,
            Encoding::Frequent => ends_function,
        };
        for instruction in self.decoder(end).into_iter().take(FOLLOWERS) {
            if instruction.ip() > (LENGTH - INSTRUCTION_MAX) as u64
                || is_last(&instruction) && !is_never_compiler_generated(&instruction)
            {
                break;
            }
            if looks_like_data(&instruction) || is_never_compiler_generated(&instruction) {
                return false;
            }
        }
        true
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// Follows direct branches from a known instruction, so it finds only code.
    ControlFlow,
    /// Decodes from every offset at which an instruction is likely to start, so it also decodes
    /// data.
    WholePage,
}

/// Whether data may follow `instruction`. A call or system call may never return.
fn ends_flow(instruction: &Instruction) -> bool {
    instruction.mnemonic() == Mnemonic::Hlt
        || !instruction.is_invalid()
            && !matches!(
                instruction.flow_control(),
                FlowControl::Next | FlowControl::ConditionalBranch
            )
}

/// Like [`ends_flow`], but assumes that CALL, INT3 and UD0 are followed by more code. Their opcodes
/// often occur in data, so stopping at them would mistake data for code.
fn ends_function(instruction: &Instruction) -> bool {
    use Mnemonic as M;
    ends_flow(instruction) && !matches!(instruction.mnemonic(), M::Call | M::Int3 | M::Ud0)
}

/// Whether compilers never generate `instruction` for 64-bit programs.
fn is_never_compiler_generated(instruction: &Instruction) -> bool {
    use Mnemonic as M;
    matches!(
        instruction.mnemonic(),
        M::In
            | M::Out
            | M::Insb
            | M::Insw
            | M::Insd
            | M::Outsb
            | M::Outsw
            | M::Outsd
            | M::Cli
            | M::Sti
            | M::Retf
            | M::Iretd
            | M::Enter
            | M::Xlatb
            | M::Loope
            | M::Loopne
            | M::Int1
    ) || matches!(
        instruction.code(),
        Code::Retnq_imm16 | Code::Adc_rm8_r8 | Code::Adc_r8_rm8 | Code::Sbb_r8_rm8
    )
}

/// Whether `instruction` looks like data: it is invalid, or has opcode 0 like padding.
fn looks_like_data(instruction: &Instruction) -> bool {
    matches!(instruction.code(), Code::INVALID | Code::Add_rm8_r8)
}

/// Returns another offset at which an instruction is likely to start: the target of a branch or
/// LEA, or the next byte if `instruction` looks like data.
fn likely_instruction_start(instruction: &Instruction) -> Option<u64> {
    if looks_like_data(instruction) {
        Some(instruction.ip() + 1)
    } else if instruction.mnemonic() == Mnemonic::Lea && instruction.is_ip_rel_memory_operand() {
        Some(instruction.ip_rel_memory_address())
    } else {
        Some(instruction.near_branch_target())
    }
}

#[cfg(test)]
mod tests;
