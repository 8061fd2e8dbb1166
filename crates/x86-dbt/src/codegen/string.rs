//! Translates REP STOS and REP MOVS. The host executes them directly if neither the source nor the
//! destination crosses a page boundary.

use core::mem::offset_of;

use iced_x86::Register;

use super::access::Access;
use super::classify::RepString;
use super::emit::*;
use super::lower::Lowering;
use super::unit::REP_SLICE_ITERATIONS;
use crate::host::flags::DF;
use crate::memory::layout::Header;

const RSI: Reg = 6;
const RDI: Reg = 7;
const PAGE: i32 = 4096;
/// Header offsets of two temporaries: the destination's host address and the length in bytes.
const SAVED_POINTER: usize = offset_of!(Header, temporary);
const SAVED_LENGTH: usize = offset_of!(Header, temporary) + size_of::<u64>();

impl Lowering<'_> {
    /// Emits REP MOVS or REP STOS.
    ///
    /// The code exits to the interpreter if DF is set, an operand crosses a page boundary, or the
    /// count exceeds `REP_SLICE_ITERATIONS`. Outside 64-bit code it also exits for a count of zero,
    /// which must leave the upper halves of the registers unchanged.
    pub(super) fn rep_string(&mut self, rep_string: RepString) {
        self.release_flags();
        self.save_string_length(rep_string);
        self.string_address(RDI, (Register::RDI, Register::ES), true);
        if rep_string.moves {
            self.code.store(S0, SAVED_POINTER);
            self.save_string_length(rep_string);
            self.string_address(RSI, (Register::RSI, rep_string.from), false);
        }
        const DF_BYTE_MASK: u8 = (DF >> 8) as u8;
        self.code
            .test8_frame(offset_of!(Header, system) + 1, DF_BYTE_MASK);
        let downwards = self.code.jcc(NOT_EQUAL);
        self.slow_path_jumps.push(downwards);
        // The code must not exit after this point, because RSI and RDI hold host addresses until
        // they are restored below.
        if rep_string.moves {
            self.code.mov(S1, RSI);
            self.code.mov(RSI, S0);
            self.code.load(S0, SAVED_POINTER);
            self.code.store(S1, SAVED_POINTER);
        }
        self.code.mov(S1, RDI);
        self.code.mov(RDI, S0);
        if !self.is_wide() {
            self.code.mov32(RCX, RCX);
        }
        self.code.scale(S0, RCX, rep_string.size);
        self.code.rep(rep_string.moves, rep_string.size);
        self.code.mov(RDI, S1);
        self.advance(RDI);
        if rep_string.moves {
            self.code.load(RSI, SAVED_POINTER);
            self.advance(RSI);
        }
    }

    /// Advances `pointer` by the byte count in S0.
    fn advance(&mut self, pointer: Reg) {
        self.code.add_preserving_flags(pointer, S0);
        if !self.is_wide() {
            self.code.mov32(pointer, pointer);
        }
    }

    /// Saves the number of accessed bytes to the header.
    fn save_string_length(&mut self, rep_string: RepString) {
        let slice = i32::try_from(REP_SLICE_ITERATIONS).expect("4096");
        if self.is_wide() {
            self.code.mov(S1, RCX);
            self.code.alu_imm(Alu::Cmp, true, S1, slice);
        } else {
            // Subtracting 1 wraps a count of zero, so that it takes the slow path too.
            self.code.lea_sized(false, S1, RCX, -1);
            self.code.alu_imm(Alu::Cmp, true, S1, slice - 1);
        }
        let other = self.code.jcc(ABOVE);
        self.slow_path_jumps.push(other);
        if !self.is_wide() {
            self.code.mov32(S1, RCX);
        }
        self.code.scale(S1, S1, rep_string.size);
        self.code.store(S1, SAVED_LENGTH);
    }

    /// Loads the host address of the source or destination into S0. Takes the slow path if the
    /// string crosses a page boundary.
    fn string_address(
        &mut self,
        pointer: Reg,
        (register, segment): (Register, Register),
        write: bool,
    ) {
        if self.is_wide() {
            self.code.mov(S0, pointer);
        } else {
            self.code.mov32(S0, pointer);
        }
        if !self.is_wide() && !self.is_flat(segment) {
            self.code.mov(S1, S0);
            self.code.alu_frame(Alu::Add, S1, SAVED_LENGTH);
            self.check_segment_limit(segment, write);
        }
        self.code.mov(S1, S0);
        self.code.alu_imm(Alu::And, false, S1, PAGE - 1);
        self.code.alu_frame(Alu::Add, S1, SAVED_LENGTH);
        self.code.alu_imm(Alu::Cmp, true, S1, PAGE);
        let crosses = self.code.jcc(ABOVE);
        self.slow_path_jumps.push(crosses);
        self.check(Access {
            span: 1,
            write,
            aligned: false,
            reuses_entry: true,
            base: register,
            index: Register::None,
            displacement: 0,
        });
    }
}
