//! Turns a block into the input of code generation.

use iced_x86::{Instruction, Mnemonic};

use super::Translator;
use crate::codegen::guest_code::{GuestCode, InstructionDetail};
use crate::codegen::register_swap::RegisterSwaps;
use crate::codegen::unit::Mode;
use crate::cpu::control::{CR0_EM, CR0_TS, CR4_OSFXSR};
use crate::exec::Cpu;
use crate::exec::block::Block;
use crate::exec::decode::decoder;
use crate::exec::op::falls_through;
use crate::memory::layout::Bank;

impl Cpu {
    /// Returns the translation mode for the current CPU state, or `None` if the code must be
    /// interpreted.
    pub(crate) fn translation_mode(&self) -> Option<Mode> {
        let code_model = self.derived.code_model?;
        // Translated code infers the CPL from the TLB bank. That fails for rings 1 and 2, and for
        // ring 0 in the slow bank.
        if matches!(self.cpl, 1 | 2)
            || self.derived.bank == Bank::Slow && self.cpl == 0
            || self.translator.threshold.is_none()
            || self.is_inside_block()
        {
            return None;
        }
        const MXCSR_MASKED: u32 = 0x3f << 7;
        const FCW_MASKED: u16 = 0x3f;
        let has_native_fp = self.system.cr0 & (CR0_EM | CR0_TS) == 0
            && self.system.cr4 & CR4_OSFXSR != 0
            && self.fx.mxcsr() & MXCSR_MASKED == MXCSR_MASKED
            && self.fx.fcw() & FCW_MASKED == FCW_MASKED
            // If CPUID offers AVX, floating-point code is interpreted until the guest enables it.
            && (self.has_avx_on() || !self.cpuid.has_v3());
        Some(Mode::new(self.derived.bank, has_native_fp, code_model))
    }
}

impl Translator {
    /// Prepares `block` for the code generator. `taken` is a bitmap of the branches that may be
    /// taken.
    pub(crate) fn guest_code<'a>(&self, block: &'a Block, mode: Mode, taken: u64) -> GuestCode<'a> {
        let mut instructions = decode(block, mode);
        let hooks = block.hooks.get();
        // Code with swapped registers can exit in the middle of a unit, which would count a
        // spurious coverage edge.
        let swaps = match mode.is_16_or_32_bit() || self.counts_edges || !hooks.is_empty() {
            true => RegisterSwaps::default(),
            false => RegisterSwaps::apply(&mut instructions),
        };
        let pairs = instructions.iter().zip(block.ops.iter()).enumerate();
        let mut end = 0;
        let details = pairs.map(|(at, (i, op))| InstructionDetail {
            start: {
                end += i.len();
                end - i.len()
            },
            is_followed_jump: block.is_followed_jump(at),
            address_mask: op.address_mask(),
            size: op.size,
            is_repeated: op.repeat != 0,
            is_exchange: i.mnemonic() == Mnemonic::Pause && op.r0 != 0,
            native: op.native.as_deref(),
            x87_opcode: op.immediate as u16,
            is_trapping: block.is_trapping(at)
                || self.has_unaligned_pages
                    && op.native.as_ref().is_some_and(|it| it.alignment > 16),
            is_taken: taken >> at & 1 != 0,
        });
        GuestCode {
            linear: block.linear(),
            rip: block.rip(),
            stores_beside_code: block.stores_beside_code(),
            details: details.collect(),
            falls_through: instructions.last().is_some_and(falls_through),
            omits_edge_counter: self.omits_edge_counters,
            hooks,
            instructions,
            swaps,
            bytes: block.bytes(),
        }
    }
}

fn decode(block: &Block, mode: Mode) -> Vec<Instruction> {
    let bytes = block.bytes();
    let (mut instructions, mut at) = (Vec::with_capacity(block.ops.len()), 0);
    for part in block.parts() {
        let rip = block.rip().wrapping_add(block.start(part.start));
        let mut decoder = decoder(&bytes[at..], rip, mode.bits(), block.ops.vendor);
        instructions.extend(part.map(|_| decoder.decode()));
        at += decoder.position();
    }
    instructions
}
