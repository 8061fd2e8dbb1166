//! Turns a block into the input of code generation.

use iced_x86::{Decoder, DecoderOptions, Instruction, Mnemonic};

use super::Translator;
use crate::codegen::exchange::Exchanges;
use crate::codegen::guest_code::{Detail, GuestCode};
use crate::codegen::unit::Mode;
use crate::exec::block::Block;
use crate::exec::op::falls_through;

impl Translator {
    /// `taken` has a bit for each branch that may be taken.
    pub(crate) fn guest_code<'a>(&self, block: &'a Block, mode: Mode, taken: u64) -> GuestCode<'a> {
        let mut instructions = decode(block, mode);
        // A unit that is left in the middle would count an edge that the interpreter does not.
        let exchanges = match mode.is_narrow() || self.counts_edges {
            true => Exchanges::default(),
            false => Exchanges::apply(&mut instructions),
        };
        let pairs = instructions.iter().zip(block.ops.iter()).enumerate();
        let mut end = 0;
        let details = pairs.map(|(at, (i, op))| Detail {
            start: {
                end += i.len();
                end - i.len()
            },
            is_joint: block.is_joint(at),
            address_mask: op.address_mask(),
            size: op.size,
            is_repeated: op.repeat != 0,
            is_exchange: i.mnemonic() == Mnemonic::Pause && op.r0 != 0,
            native: op.native.as_deref(),
            x87_opcode: op.immediate as u16,
            is_trapping: block.is_trapping(at),
            is_taken: taken >> at & 1 != 0,
        });
        GuestCode {
            linear: block.linear(),
            rip: block.rip(),
            details: details.collect(),
            falls_through: instructions.last().is_some_and(falls_through),
            omits_edge_counter: self.omits_edge_counters,
            is_hooked: self.hooked_blocks.overlap(block.linear(), block.linear()),
            instructions,
            exchanges,
            bytes: block.bytes(),
        }
    }
}

fn decode(block: &Block, mode: Mode) -> Vec<Instruction> {
    let bytes = block.bytes();
    let (mut instructions, mut at) = (Vec::with_capacity(block.ops.len()), 0);
    for part in block.parts() {
        let rip = block.rip().wrapping_add(block.start(part.start));
        let mut decoder = Decoder::with_ip(mode.bits(), &bytes[at..], rip, DecoderOptions::NONE);
        instructions.extend(part.map(|_| decoder.decode()));
        at += decoder.position();
    }
    instructions
}
