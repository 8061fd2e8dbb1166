//! Translates 64-bit SYSCALL and SYSRET as indirect jumps between user and kernel units.
//!
//! Translated code records the new CS, SS and privilege level only in the frame header.
//! `Cpu::sync_ring_from_frame` applies the change before any other code reads that state.

use core::mem::offset_of;

use iced_x86::{Instruction, Register};

use super::emit::*;
use super::lower::Lowering;
use super::segments::segment_offset;
use super::transfer::jump_cache;
use crate::host::flags::{DF, FIXED, ID, IF, IOPL, NT, STATUS};
use crate::memory::layout::{Header, Jump, SegmentCache};

const STATUS_FLAGS_OFFSET: usize = offset_of!(Header, flags);
const SYSTEM_FLAGS_OFFSET: usize = offset_of!(Header, system);
const R11: Reg = 11;

/// The bits that SYSRET may load into RFLAGS without further checks.
const FAST_SYSRET_FLAGS: u64 = STATUS | FIXED | IF | DF | IOPL | NT | ID;

impl Lowering<'_> {
    /// Emits SYSCALL, which is always the unit's last instruction.
    pub(super) fn system_call(&mut self, i: &Instruction) {
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.interpret_if_equal(offset_of!(Header, fast_syscalls), 0);
        self.code.load(S0, offset_of!(Header, lstar));
        // Look up the target before changing any state: on a miss the interpreter executes the
        // SYSCALL.
        let cache = self.look_up_in_other_ring();
        self.load_rflags(R11, S0);
        for (word, mask) in [
            (SYSTEM_FLAGS_OFFSET, offset_of!(Header, syscall_system_mask)),
            (STATUS_FLAGS_OFFSET, offset_of!(Header, syscall_status_mask)),
        ] {
            self.code.load(S0, mask);
            self.code.alu_frame(Alu::And, S0, word);
            self.code.store(S0, word);
        }
        self.store_ring(0);
        self.code
            .alu_frame_imm(Alu::Add, offset_of!(Header, system_calls), 1);
        self.code.mov_address(RCX, self.address_after(i));
        self.code.jump_indexed(S1, cache + offset_of!(Jump, code));
    }

    /// Emits SYSRET, which is always the unit's last instruction.
    pub(super) fn system_return(&mut self) {
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.interpret_if_equal(offset_of!(Header, fast_syscalls), 0);
        self.code.mov(S0, R11);
        self.code
            .alu_imm(Alu::And, true, S0, !low_imm32(FAST_SYSRET_FLAGS));
        let special = self.code.jcc(NOT_EQUAL);
        self.slow_path_jumps.push(special);
        self.code.mov(S0, RCX);
        let cache = self.look_up_in_other_ring();
        self.code
            .load_indexed(S1, S1, cache + offset_of!(Jump, code));
        self.code.store(S1, offset_of!(Header, temporary));
        // Convert the RFLAGS in R11 to the header's flag format, as `image` does.
        self.code.mov32(S0, R11);
        self.code.shr(S0, 11);
        self.code.alu_imm(Alu::And, false, S0, 1);
        self.code.mov32(S1, R11);
        self.code
            .alu_imm(Alu::And, false, S1, low_imm32(STATUS & 0xff));
        self.code.shl32(S1, 8);
        self.code.alu(Alu::Or, false, S0, S1);
        self.code.store(S0, STATUS_FLAGS_OFFSET);
        self.code.mov32(S0, R11);
        self.code.alu_imm(Alu::And, false, S0, !low_imm32(STATUS));
        self.code.alu_imm(Alu::Or, false, S0, low_imm32(FIXED));
        self.code.store(S0, SYSTEM_FLAGS_OFFSET);
        self.store_ring(3);
        self.code.jump_frame(offset_of!(Header, temporary));
    }

    fn store_ring(&mut self, ring: u32) {
        self.code.store_imm(offset_of!(Header, ring), ring);
        let from = offset_of!(Header, ring_selectors) + usize::from(ring > 0) * 16;
        for (from, segment) in [(from, Register::CS), (from + 8, Register::SS)] {
            self.code.load(S0, from);
            self.code.store(
                S0,
                segment_offset(segment) + offset_of!(SegmentCache, selector),
            );
        }
    }

    /// Looks up the RIP in S0 in the jump cache of the destination privilege level, and returns
    /// that cache's frame offset. A hit leaves the slot's offset in S1. A miss exits to the
    /// interpreter.
    fn look_up_in_other_ring(&mut self) -> usize {
        let mode = self
            .mode
            .other_ring()
            .expect("classification has checked the mode");
        let cache = jump_cache(mode);
        self.look_up_in(cache);
        cache
    }
}

/// Returns the low 32 bits of an RFLAGS mask, as an immediate.
fn low_imm32(flags: u64) -> i32 {
    i32::try_from(flags).expect("these are below bit 31")
}
