//! Translates control transfers. Direct branches become patchable links, and indirect branches look
//! up their target in a jump cache.
//!
//! A guest call becomes a host call, and the callee records the host return address in the return
//! cache. A guest return that hits in this cache is then predicted by the host's return stack. The
//! caller's page may have been unmapped by that time, so the code after a call is entered through
//! its entry check.

use core::mem::offset_of;

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use super::ShortVec;
use super::access::Access;
use super::classify::{Class, CounterBranch};
use super::cold::ColdPath;
use super::emit::*;
use super::flags::Flags;
use super::forms::gpr_number;
use super::inline_call::is_short;
use super::lower::Lowering;
use super::lowered::{Link, LinkKind};
use super::stack::stack_word;
use super::unit::{CodeModel, Mode};
use crate::memory::layout::{
    Header, JUMP_CACHE_BYTES, JUMP_CACHES, Jump, LAST_JUMP, RETURN_CACHE_BYTES,
    RETURN_CACHE_ENTRIES, RETURN_CACHES, ReturnCache, call_cache,
};

impl Lowering<'_> {
    pub(super) fn is_wide(&self) -> bool {
        !self.mode.is_16_or_32_bit()
    }

    /// Returns the address after `i`.
    pub(super) fn address_after(&self, i: &Instruction) -> u64 {
        i.next_ip() & self.mode.ip_mask()
    }

    pub(super) fn branch(&mut self, op: usize, i: &Instruction) {
        self.define_flags(i);
        self.load_host_flags();
        self.exit_if(condition(i), op, i);
    }

    /// Emits LOOP or JCXZ. The address size determines the width of the counter.
    pub(super) fn counter_branch(
        &mut self,
        op: usize,
        i: &Instruction,
        counter_branch: CounterBranch,
    ) {
        self.release_flags();
        let size = match self.guest.details[op].address_mask {
            0xffff => 2,
            0xffff_ffff => 4,
            _ => 8,
        };
        let condition = match counter_branch {
            CounterBranch::Loop => {
                self.code.decrement(RCX, size);
                NOT_EQUAL
            }
            CounterBranch::IfZero => {
                self.code.test(RCX, size);
                EQUAL
            }
        };
        self.exit_if(condition, op, i);
    }

    /// Emits a conditional exit to `i`'s target, laid out so that the expected direction takes as
    /// few host jumps as possible. Large guests overflow the host's branch predictor.
    fn exit_if(&mut self, condition: u8, op: usize, i: &Instruction) {
        let target = i.near_branch_target();
        if self.guest.details[op].is_followed_jump {
            self.exit_out_of_line(condition ^ 1, op, self.address_after(i));
        } else if self.ends_in_jump(op) {
            self.exit_out_of_line(condition ^ 1, op, self.address_after(i));
            self.exit(op + 1, target);
        } else if self.guest.details[op].is_taken {
            let falls_through = self.code.jcc(condition ^ 1);
            let (flags, x87) = (self.flags, self.x87);
            self.exit(op + 1, target);
            (self.flags, self.x87) = (flags, x87);
            let position = self.code.position();
            self.code.bind(falls_through, position);
        } else {
            self.exit_out_of_line(condition, op, target);
        }
    }

    fn exit_out_of_line(&mut self, condition: u8, op: usize, target: u64) {
        let from = self.code.jcc(condition);
        self.cold.push(ColdPath::Leave {
            from,
            op,
            target,
            flags: self.flags,
            x87: self.x87,
        });
    }

    /// Returns whether `op` is the unit's last instruction and is a branch that is expected to be
    /// taken. The unit's main path then leads to the branch target.
    pub(super) fn ends_in_jump(&self, op: usize) -> bool {
        op + 1 == self.guest.instructions.len()
            && self.guest.details[op].is_taken
            && matches!(self.classes[op], Class::Branch | Class::CounterBranch(_))
    }

    pub(super) fn call(&mut self, op: usize, i: &Instruction) {
        let (word, return_address) = (stack_word(i), self.address_after(i));
        if !self.uses_return_cache() || is_short(i) {
            self.push_return(op, word, return_address);
            return self.exit(self.guest.instructions.len(), i.near_branch_target());
        }
        self.store_x87_pointers(self.x87);
        let is_in_s1 = self.push_return(op, word, return_address);
        let slot = self.store_return_key(return_address, is_in_s1);
        // `pop_return_address` stores the host's return address in this return cache slot.
        self.code.mov_imm(S1, slot as u64);
        self.link_as(i.near_branch_target(), LinkKind::Call);
        self.link_as(return_address, LinkKind::Return);
    }

    /// Stores `rip` as the key of its return cache slot, and returns the slot's index. With
    /// `is_in_s1`, S1 already holds `rip`. Clobbers S1.
    fn store_return_key(&mut self, rip: u64, is_in_s1: bool) -> usize {
        let slot = rip as usize & (RETURN_CACHE_ENTRIES - 1);
        let linear =
            self.return_cache() + offset_of!(ReturnCache, linear) + slot * size_of::<u64>();
        if is_in_s1 {
            self.code.store(S1, linear);
        } else {
            self.code.store_address(linear, rip);
        }
        slot
    }

    /// Returns whether calls are recorded in the return cache.
    fn uses_return_cache(&self) -> bool {
        matches!(self.mode.code_model(), CodeModel::Long | CodeModel::Flat)
    }

    /// Emits a host call to prime the return predictor, and stores the host return address in the
    /// return cache under the key `rip`.
    pub(super) fn push_return_prediction(&mut self, rip: u64) {
        let slot = self.store_return_key(rip, false) * size_of::<u64>();
        let call = self.code.call();
        self.link_as(rip, LinkKind::Return);
        let position = self.code.position();
        self.code.bind(call, position);
        self.code
            .pop_frame(self.return_cache() + offset_of!(ReturnCache, code) + slot);
    }

    fn return_cache(&self) -> usize {
        return_cache(self.mode)
    }

    pub(super) fn ret(&mut self, op: usize, i: &Instruction) {
        let word = stack_word(i);
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.load_return_address(op, word);
        if !self.uses_return_cache() || self.is_retpoline(op) {
            self.look_up();
            self.refund_budget(self.guest.instructions.len());
            self.release_parameters(i);
            return (self.code).jump_indexed(S1, self.jump_cache() + offset_of!(Jump, code));
        }
        let from = self.look_up_return();
        self.release_parameters(i);
        let code = self.return_cache() + offset_of!(ReturnCache, code);
        self.code.return_to_word(S1, code);
        self.cold.push(ColdPath::Return { from, op });
    }

    /// Loads the word at the top of the stack into S0.
    pub(super) fn load_return_address(&mut self, op: usize, word: u8) {
        if let Some((base, above)) = self.stack_addend_operand(op, Access::pop(word)) {
            self.code.load_with_addend(S0, base, above);
        } else {
            self.stack_host_address(op, Access::pop(word));
            self.code.load_at(word, S0, S0);
        }
    }

    /// Emits the slow path for a RET that misses in the return cache. It falls back to the jump
    /// cache.
    pub(super) fn return_cache_miss(&mut self, op: usize) {
        self.flags = Flags::ENTRY;
        self.look_up();
        self.release_parameters(&self.guest.instructions[op]);
        let code = self.jump_cache() + offset_of!(Jump, code);
        self.code.return_indexed(S1, code);
        self.cold.push(ColdPath::Interpret {
            from: ShortVec::new(),
            misses: std::mem::take(&mut self.misses),
            pin_refills: ShortVec::new(),
            op,
            resume: self.code.position(),
            before: Flags::ENTRY,
            flags: Flags::ENTRY,
            x87: None,
        });
    }

    /// Looks up the RIP in S0 in the return cache, leaving the slot's index in S1. Returns the jump
    /// that is taken on a miss.
    fn look_up_return(&mut self) -> Fixup {
        self.code.movzx8(S1, S0);
        let linear = self.return_cache() + offset_of!(ReturnCache, linear);
        self.code.compare_word(S0, S1, linear);
        self.code.jcc(NOT_EQUAL)
    }

    /// Returns whether RET `op` follows a MOV to the top of the stack, as in a retpoline.
    fn is_retpoline(&self, op: usize) -> bool {
        let before = op
            .checked_sub(1)
            .map(|before| &self.guest.instructions[before]);
        before.is_some_and(|i| {
            i.mnemonic() == Mnemonic::Mov
                && i.op0_kind() == OpKind::Memory
                && (i.memory_base(), i.memory_index()) == (Register::RSP, Register::None)
                && i.memory_displacement64() == 0
        })
    }

    /// Pops the return address, and the parameters of a `ret imm16`, off the guest's stack.
    fn release_parameters(&mut self, i: &Instruction) {
        let released = if i.op_count() > 0 {
            i32::from(i.immediate16())
        } else {
            0
        };
        self.move_stack(STACK, i32::from(stack_word(i)) + released);
    }

    pub(super) fn jump_indirect(&mut self, op: usize, i: &Instruction) {
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.indirect_target(op, i);
        self.look_up();
        self.refund_budget(self.guest.instructions.len());
        self.code
            .jump_indexed(S1, self.jump_cache() + offset_of!(Jump, code));
    }

    pub(super) fn call_indirect(&mut self, op: usize, i: &Instruction) {
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.indirect_target(op, i);
        // Look up the target before the push, because the interpreter executes the whole CALL after
        // a miss. Only 64-bit code enters the target with a host call, which requires a call entry
        // point (invariant 10).
        let cache = if self.is_wide() {
            JUMP_CACHES + call_cache(self.mode.index()) * JUMP_CACHE_BYTES
        } else {
            self.jump_cache()
        };
        self.look_up_in(cache);
        let code = cache + offset_of!(Jump, code);
        self.code.load_indexed(S1, S1, code);
        self.code.store(S1, offset_of!(Header, temporary));
        let (word, return_address) = (stack_word(i), self.address_after(i));
        self.previous_slot_in_s0 = None;
        let is_in_s1 = self.push_return(op, word, return_address);
        if self.is_wide() {
            let slot = self.store_return_key(return_address, is_in_s1);
            self.code.mov_imm(S1, slot as u64);
            self.code.call_frame(offset_of!(Header, temporary));
            return self.link_as(return_address, LinkKind::Return);
        }
        if self.uses_return_cache() {
            self.push_return_prediction(return_address);
        }
        self.code.jump_frame(offset_of!(Header, temporary));
    }

    /// Loads the target of an indirect jump or call into S0.
    pub(super) fn indirect_target(&mut self, op: usize, i: &Instruction) {
        if i.op_kind(0) == OpKind::Memory {
            let size = i.memory_size().size() as u8;
            self.host_address(op, i, Access::read(size.into(), i));
            return self.code.load_at(size, S0, S0);
        }
        self.load_register_to_s0(i.op_register(0));
    }

    /// Loads a general register into S0, zero-extended.
    pub(super) fn load_register_to_s0(&mut self, register: Register) {
        let from = match gpr_number(register) {
            number if is_spilled(number) => {
                self.code.load(S0, spill_slot(number));
                S0
            }
            4 => STACK,
            number => number,
        };
        match register.size() {
            2 => self.code.movzx16(S0, from),
            4 => self.code.mov32(S0, from),
            _ if from != S0 => self.code.mov(S0, from),
            _ => {}
        }
    }

    /// Looks up the RIP in S0 in the jump cache, leaving the slot's offset in S1. Exits to the
    /// interpreter on a miss.
    pub(super) fn look_up(&mut self) {
        self.look_up_in(self.jump_cache());
    }

    /// Like `look_up`, in the jump cache at frame offset `cache`.
    pub(super) fn look_up_in(&mut self, cache: usize) {
        debug_assert!(self.flags.header);
        // Slots have 16 bytes and are indexed from address bit 4, so masking yields the offset.
        self.code.mov32(S1, S0);
        self.code.alu_imm(Alu::And, false, S1, LAST_JUMP);
        if matches!(
            self.mode.code_model(),
            CodeModel::Segmented32 | CodeModel::Segmented16
        ) {
            self.code
                .alu_frame(Alu::Add, S0, offset_of!(Header, code_base));
        }
        let linear = cache + offset_of!(Jump, linear);
        self.code.alu_indexed(Alu::Cmp, S0, S1, linear);
        let miss = self.jump_miss(cache);
        self.misses.push(miss);
    }

    pub(super) fn jump_cache(&self) -> usize {
        jump_cache(self.mode)
    }

    /// Emits an exit to guest address `target`, at a point where `executed` instructions have run.
    pub(super) fn exit(&mut self, executed: usize, target: u64) {
        self.push_pending_returns(executed);
        let is_back_edge = target == self.guest.rip;
        if let Some(flags) = self.back_edge_flags().filter(|_| is_back_edge) {
            return self.back_edge(executed, flags);
        }
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        if is_back_edge {
            return self.back_edge_to_top(executed);
        }
        self.refund_budget(executed);
        self.swap_registers();
        self.link(target);
    }

    /// Emits a chainable exit to `target`: a NOP, then a jump to the exit stub. Chaining overwrites
    /// the NOP, because hosts keep mispredicting a direct jump whose displacement was patched. If
    /// the target's unit follows directly, both become one NOP.
    pub(super) fn link(&mut self, target: u64) {
        self.link_as(target, LinkKind::Jump);
    }

    pub(super) fn link_as(&mut self, target: u64, kind: LinkKind) {
        let at = self.code.position();
        self.code.put(&NOP);
        let from = match kind {
            LinkKind::Call => self.code.call(),
            _ => self.code.jmp(),
        };
        let link = self.links.len();
        self.cold.push(ColdPath::Unchained { from, link });
        self.links.push(Link {
            at,
            number_at: 0,
            target,
            kind,
        });
    }
}

/// Returns the offset of the jump cache of `mode`.
pub(super) fn jump_cache(mode: Mode) -> usize {
    JUMP_CACHES + mode.index() * JUMP_CACHE_BYTES
}

/// Returns the offset of the return cache of `mode`.
pub(super) fn return_cache(mode: Mode) -> usize {
    RETURN_CACHES + mode.index() * RETURN_CACHE_BYTES
}

/// Returns the x86 encoding of `i`'s condition code.
fn condition(i: &Instruction) -> u8 {
    use iced_x86::ConditionCode as C;
    match i.condition_code() {
        C::o | C::None => 0,
        C::no => 1,
        C::b => 2,
        C::ae => 3,
        C::e => 4,
        C::ne => 5,
        C::be => 6,
        C::a => 7,
        C::s => 8,
        C::ns => 9,
        C::p => 10,
        C::np => 11,
        C::l => 12,
        C::ge => 13,
        C::le => 14,
        C::g => 15,
    }
}
