//! Translates the guest address of a memory operand to a host address, or exits to the interpreter.
//!
//! An access either indexes the soft TLB by its address, or checks a [pin](super::pin), which needs
//! no index.

use core::mem::offset_of;

use iced_x86::{Instruction, Register};

use super::emit::*;
use super::forms::gpr_number;
use super::lower::Lowering;
use super::shared_check::Operand;
use crate::memory::layout::{Entry, Header, Jump, LAST_JUMP, LAST_SET, Pin, SPAN_MAX, table};
use crate::memory::pages::PAGE;

/// A memory access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) span: u16,
    pub(super) write: bool,
    pub(super) aligned: bool,
    /// Set if later code accesses other bytes of this page without another TLB check.
    pub(super) reuses_entry: bool,
    /// The base and index registers of the address.
    pub(super) base: Register,
    pub(super) index: Register,
    /// The displacement, or the absolute address if the base is RIP.
    pub(super) displacement: u64,
}

/// A miss in the first way of the TLB or jump cache. The second way is checked out of line.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstWayMiss {
    from: Fixup,
    resume: usize,
    target: LookupTarget,
}

#[derive(Clone, Copy, Debug)]
enum LookupTarget {
    /// A page was looked up in the TLB.
    Page(Access),
    /// The guest RIP in S0 was looked up in the jump cache at this frame offset.
    Jump(usize),
}

impl Access {
    /// Describes a read of `span` bytes from `i`'s memory operand.
    pub(super) fn read(span: u16, i: &Instruction) -> Self {
        Self {
            span,
            write: false,
            aligned: false,
            reuses_entry: false,
            base: i.memory_base(),
            index: i.memory_index(),
            displacement: i.memory_displacement64(),
        }
    }

    /// Describes the stack read of a pop of `word` bytes.
    pub(super) fn pop(word: u8) -> Self {
        Self {
            span: word.into(),
            write: false,
            aligned: false,
            reuses_entry: false,
            base: Register::RSP,
            index: Register::None,
            displacement: 0,
        }
    }

    pub(super) fn push(word: u8) -> Self {
        Self {
            write: true,
            displacement: u64::from(word).wrapping_neg(),
            ..Self::pop(word)
        }
    }

    /// Describes the read with which LEAVE pops the frame pointer.
    pub(super) fn leave(word: u8) -> Self {
        Self {
            base: Register::RBP,
            ..Self::pop(word)
        }
    }

    pub(super) fn tag(self) -> usize {
        if self.write {
            offset_of!(Entry, write)
        } else {
            offset_of!(Entry, read)
        }
    }

    /// Returns the offset of the [`Pin`] limit field that applies to an access of this size.
    pub(super) fn pin_limit(self) -> usize {
        if self.span > 16 {
            offset_of!(Pin, wide_limit)
        } else {
            offset_of!(Pin, limit)
        }
    }

    /// Returns the highest page offset at which the access does not cross a page boundary.
    fn last_offset(self) -> i32 {
        i32::try_from(PAGE).expect("4096") - i32::from(self.span)
    }
}

impl Lowering<'_> {
    /// Loads the segment offset of `op`'s memory operand into S0. Clobbers S1.
    pub(super) fn offset(&mut self, op: usize, i: &Instruction) {
        match self.guest.details[op].address_mask {
            0xffff => self.short_offset(i),
            _ if self.is_wide() => self.lea_to(i, Register::R14),
            _ => self.lea_to(i, Register::R14D),
        }
    }

    /// Like `offset`, but for 16-bit addressing. None of its base or index registers needs
    /// remapping.
    fn short_offset(&mut self, i: &Instruction) {
        let constant = i.memory_displacement64() & 0xffff;
        let displacement = constant as i32;
        let (base, index) = (i.memory_base(), i.memory_index());
        match (base, index) {
            (Register::None, Register::None) => {
                return self.code.mov_imm(S0, constant);
            }
            (only, Register::None) | (Register::None, only) => {
                self.code.lea(S0, gpr_number(only), displacement);
            }
            _ => {
                let (base, index) = (gpr_number(base), gpr_number(index));
                self.code.lea_indexed(S0, base, index, displacement);
            }
        }
        self.code.movzx16(S0, S0);
    }

    /// Truncates S0 to the address size of instruction `op`.
    pub(super) fn wrap_address(&mut self, op: usize) {
        match self.guest.details[op].address_mask {
            0xffff => self.code.movzx16(S0, S0),
            0xffff_ffff => self.code.mov32(S0, S0),
            _ => {}
        }
    }

    /// Loads the host address of `i`'s memory operand into S0, or exits to the interpreter.
    /// Clobbers S1 and the flags.
    pub(super) fn host_address(&mut self, op: usize, i: &Instruction, access: Access) {
        if !self.host_address_shared(op, Operand::Memory, access) {
            self.host_address_unshared(op, i, access);
        }
    }

    /// Like `host_address`, but never shares its TLB check with another access.
    pub(super) fn host_address_unshared(&mut self, op: usize, i: &Instruction, access: Access) {
        if let Some((base, offset)) = self.constant_offset(i) {
            self.code.load(S0, base);
            self.code.lea(S0, S0, offset);
        } else {
            self.offset(op, i);
            self.apply_segment(i.memory_segment(), access);
        }
        self.check(access);
    }

    /// Translates the linear address in S0 to a host address, or exits to the interpreter. Clobbers
    /// S1 and the flags.
    pub(super) fn check(&mut self, access: Access) {
        self.release_flags();
        match self.pin(access) {
            Some(pin) => self.check_pin(pin, access),
            None => {
                let miss = self.look_up_page(access);
                self.misses.push(miss);
                let host = self.tlb_offset() + offset_of!(Entry, host);
                self.code.alu_indexed(Alu::Add, S0, S1, host);
            }
        }
        // A misaligned access would raise a fatal #GP on the host (invariant 11). Testing the host
        // address works because it has the same page offset as the guest address.
        if access.aligned {
            self.code
                .test8_imm(S0, if access.span > 16 { 31 } else { 15 });
            let misaligned = self.code.jcc(NOT_EQUAL);
            self.slow_path_jumps.push(misaligned);
        }
    }

    /// Returns the offset of this mode's TLB entries in the frame.
    pub(super) fn tlb_offset(&self) -> usize {
        table(self.mode.bank().into())
    }

    /// Emits a TLB lookup of the linear address in S0. On a hit, S1 holds the offset of the TLB
    /// entry and S0 holds the page offset. Returns the branch that is taken on a miss.
    pub(super) fn look_up_page(&mut self, access: Access) -> FirstWayMiss {
        // Compute the set index times 32, the size of an entry. Immediate operands make longer code
        // than constants in the frame would, but they are faster.
        self.code.mov_shifted(S1, S0, 7);
        self.code.alu_imm(Alu::And, false, S1, LAST_SET);
        self.code
            .alu_indexed(Alu::Xor, S0, S1, self.tlb_offset() + access.tag());
        // If the TLB tag matches, the remaining value is the page offset. Otherwise a higher bit is
        // set, so one unsigned comparison covers the page, the permission and the span.
        self.code.alu_imm(Alu::Cmp, true, S0, access.last_offset());
        let from = self.code.jcc(ABOVE);
        let resume = self.code.position();
        FirstWayMiss {
            from,
            resume,
            target: LookupTarget::Page(access),
        }
    }

    /// Emits the branch that is taken on a miss in the jump cache at frame offset `cache`. The
    /// caller has compared the RIP in S0 with the slot at S1. [`look_up_page`](Self::look_up_page)
    /// is the equivalent for the TLB.
    pub(super) fn jump_miss(&mut self, cache: usize) -> FirstWayMiss {
        let from = self.code.jcc(NOT_EQUAL);
        FirstWayMiss {
            from,
            resume: self.code.position(),
            target: LookupTarget::Jump(cache),
        }
    }

    /// Emits the out-of-line code for `miss`. It checks the second way, and refills the first way
    /// if that is possible without the interpreter. It jumps back on success and falls through
    /// otherwise.
    pub(super) fn handle_miss(&mut self, miss: FirstWayMiss) {
        let position = self.code.position();
        self.code.bind(miss.from, position);
        let found = match miss.target {
            LookupTarget::Page(access) => {
                let kind = usize::from(self.mode.bank()) * 2 + usize::from(access.write);
                let reuses_entry = access.reuses_entry || u64::from(access.span) > SPAN_MAX;
                let kind = kind + 8 * usize::from(reuses_entry);
                let routine = offset_of!(Header, tlb_miss_handlers) + kind * size_of::<usize>();
                self.code.call_frame(routine);
                self.code.alu_imm(Alu::Cmp, true, S0, access.last_offset());
                self.code.jcc(BELOW_EQUAL)
            }
            LookupTarget::Jump(cache) => {
                self.code.mov32(S1, S0);
                self.code.shl32(S1, 4);
                self.code.alu_imm(Alu::And, false, S1, LAST_JUMP);
                let linear = cache + offset_of!(Jump, linear);
                self.code.alu_indexed(Alu::Cmp, S0, S1, linear);
                self.code.jcc(EQUAL)
            }
        };
        self.code.bind(found, miss.resume);
    }
}

/// `look_up_page` turns a page number into a TLB entry's offset by a shift.
const _: () = assert!(size_of::<Entry>() == 32);
