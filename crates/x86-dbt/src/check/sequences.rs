//! Sequences that make up most of a unit's code. Level 1 accepts each with one masked comparison,
//! which is faster than checking its instructions. A test checks them with the decoder.

use core::mem::offset_of;

use super::code_cache::NOP;
use super::form::Flow;
use crate::codegen::unit::Mode;
use crate::memory::layout::{Entry, Header, table};

/// The number of bytes that are compared. A unit's last bytes therefore match no sequence.
const WINDOW: usize = 40;
const COUNT: usize = 8;

/// Instructions without PUSH, POP and RET, of which only the last may be a direct branch.
pub(super) struct Sequence {
    bytes: [u8; WINDOW],
    /// The bits of `bytes` that must match.
    mask: [u8; WINDOW],
    /// For each byte, the instruction that starts there.
    pub(super) starts: [Option<Flow>; WINDOW],
    /// The offset and the flow of the last instruction.
    pub(super) last: (usize, Flow),
    pub(super) length: usize,
}

/// Returns the sequence with which `code` begins.
#[inline(always)]
pub(super) fn find(code: &[u8], mode: Mode) -> Option<&'static Sequence> {
    let code = code.first_chunk()?;
    let candidates = &SEQUENCES[usize::from(mode.bank())];
    let found = candidates.iter().find(|it| it.difference(code, 0) == 0)?;
    let rest = (1..WINDOW / 8).fold(0, |all, word| all | found.difference(code, word));
    (rest == 0).then_some(found)
}

/// The sequences for each TLB bank. They differ in their first eight bytes.
static SEQUENCES: [[Sequence; COUNT]; 4] = [of_bank(0), of_bank(1), of_bank(2), of_bank(3)];

const fn of_bank(bank: usize) -> [Sequence; COUNT] {
    const STORE: &[u8] = b"\x48\xc7\x84\x24";
    const CALL: &[u8] = b"\xff\x94\x24";
    const BUDGET: u8 = offset_of!(Header, budget) as u8;
    let handlers = offset_of!(Header, tlb_miss_handlers) + 16 * bank;
    [
        // rorx r15, r14, 7; and r15d, 0x1ffe0; xor r14, [rsp + r15 + tag]
        Sequence::EMPTY
            .then(Flow::Next, b"\xc4\x43\xfb\xf0\xfe\x07")
            .then(Flow::Next, b"\x41\x81\xe7\xe0\xff\x01\x00")
            .then(Flow::Next, b"\x4e\x33\xb4\x3c")
            .either_word(table(bank) + offset_of!(Entry, read))
            .then_range_check(),
        Sequence::EMPTY
            .then(Flow::IndirectCall, CALL)
            .either_word(handlers)
            .then_range_check(),
        Sequence::EMPTY
            .then(Flow::Next, STORE)
            .word(offset_of!(Header, link))
            .any(4)
            .then(Flow::IndirectJump, b"\xff\xa4\x24")
            .word(offset_of!(Header, exit)),
        Sequence::EMPTY
            .then(Flow::Next, STORE)
            .word(offset_of!(Header, site))
            .any(4)
            .then(Flow::IndirectCall, CALL)
            .word(offset_of!(Header, interpret)),
        // add qword [rsp + budget], imm8; a link
        Sequence::EMPTY
            .then(Flow::Next, &[0x48, 0x83, 0x44, 0x24, BUDGET])
            .any(1)
            .then(Flow::Link, &NOP)
            .then(Flow::Jump, b"\xe9")
            .any(4),
        // mov r15, rax; lahf; seto al; mov [rsp], rax; mov rax, r15
        Sequence::EMPTY
            .then(Flow::Next, b"\x49\x89\xc7")
            .then(Flow::Next, b"\x9f")
            .then(Flow::Next, b"\x0f\x90\xc0")
            .then(Flow::Next, b"\x48\x89\x04\x24")
            .then(Flow::Next, b"\x4c\x89\xf8"),
        // mov r14, [rsp + r15 + host]; sub r14, [rsp + r15 + tag]
        Sequence::EMPTY
            .then(Flow::Next, b"\x4e\x8b\xb4\x3c")
            .word(table(bank) + offset_of!(Entry, host))
            .then(Flow::Next, b"\x4e\x2b\xb4\x3c")
            .either_word(table(bank) + offset_of!(Entry, read)),
        // sub qword [rsp + budget], imm8; jl
        Sequence::EMPTY
            .then(Flow::Next, &[0x48, 0x83, 0x6c, 0x24, BUDGET])
            .any(1)
            .then(Flow::Branch, b"\x0f\x8c")
            .any(4),
    ]
}

impl Sequence {
    const EMPTY: Self = Self {
        bytes: [0; WINDOW],
        mask: [0; WINDOW],
        starts: [None; WINDOW],
        last: (0, Flow::Next),
        length: 0,
    };

    #[inline(always)]
    fn difference(&self, code: &[u8; WINDOW], index: usize) -> u64 {
        let word = |bytes: &[u8; WINDOW]| u64::from_le_bytes(bytes.as_chunks().0[index]);
        (word(code) ^ word(&self.bytes)) & word(&self.mask)
    }

    /// Begins another instruction.
    const fn then(mut self, flow: Flow, bytes: &[u8]) -> Self {
        self.starts[self.length] = Some(flow);
        self.last = (self.length, flow);
        self.exactly(bytes)
    }

    /// Appends `cmp r14, imm32`, and JBE or JA.
    const fn then_range_check(self) -> Self {
        let mut all = self
            .then(Flow::Next, b"\x49\x81\xfe")
            .any(4)
            .then(Flow::Branch, b"\x0f\x86");
        all.mask[all.length - 1] = !1;
        all.any(4)
    }

    /// Appends the displacement of a word in the frame.
    const fn word(self, offset: usize) -> Self {
        self.exactly(&(offset as u32).to_le_bytes())
    }

    /// Like `word`, for a pair of words: one for reads, and one for writes.
    const fn either_word(self, first: usize) -> Self {
        assert!(first.is_multiple_of(16));
        let mut all = self.word(first);
        all.mask[all.length - 4] = !8;
        all
    }

    const fn any(mut self, bytes: usize) -> Self {
        self.length += bytes;
        self
    }

    const fn exactly(mut self, mut bytes: &[u8]) -> Self {
        while let [byte, rest @ ..] = bytes {
            (self.bytes[self.length], self.mask[self.length]) = (*byte, u8::MAX);
            self.length += 1;
            bytes = rest;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::decode::Decoder;
    use crate::check::structure::check_instruction;

    fn assert_decoder_agrees(decoder: &mut Decoder, found: &Sequence, code: &[u8], mode: Mode) {
        let (mut starts, mut last, mut next) = ([None; WINDOW], (0, Flow::Next), 0);
        while next < found.length {
            let (length, flow) = check_instruction(decoder, &code[next..], mode).unwrap();
            assert!(!last.1.is_direct() && !matches!(flow, Flow::Push | Flow::Pop | Flow::Return));
            (starts[next], last) = (Some(flow), (next, flow));
            next += length;
        }
        assert_eq!(
            (starts, last, next),
            (found.starts, found.last, found.length)
        );
    }

    #[test]
    fn every_match_is_accepted_by_the_decoder() {
        let mut decoder = Decoder::default();
        for mode in (0..).map_while(Mode::from_number) {
            for sequence in &SEQUENCES[usize::from(mode.bank())] {
                assert!(std::ptr::eq(find(&sequence.bytes, mode).unwrap(), sequence));
                for bit in 0..8 * WINDOW {
                    let mut code = sequence.bytes;
                    code[bit / 8] ^= 1 << (bit % 8);
                    if let Some(found) = find(&code, mode) {
                        assert_decoder_agrees(&mut decoder, found, &code, mode);
                    }
                }
            }
        }
    }
}
