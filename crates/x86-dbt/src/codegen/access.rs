//! Translates the guest address of a memory operand to a host address, or exits to the interpreter.
//!
//! A memory access looks up its page in the soft TLB in one of two ways. The usual one computes the
//! entry's index from the address. The short one checks a [`Pin`], which belongs to the access site
//! and holds the page last used there. Loops that walk through memory have pins, and so have
//! programs for the stack accesses that [`stack_pin`](super::stack_pin) does not cover. Elsewhere
//! pins are not profitable: changes of address space empty them too often.

use core::mem::offset_of;

use iced_x86::{Instruction, Mnemonic, Register};

use super::emit::*;
use super::forms::gpr_number;
use super::lower::Lowering;
use super::share::Operand;
use super::stack_pin::RepinStack;
use super::written::Written;
use crate::memory::layout::{
    Bank, Entry, FILLED_PINS, Header, Jump, LAST_JUMP, LAST_SET, PIN_GROUP, PINS, PINS_EACH, Pin,
    SPAN_MAX, table,
};
use crate::memory::pages::PAGE;

/// A memory access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) span: u16,
    pub(super) write: bool,
    pub(super) aligned: bool,
    /// Later code accesses other bytes of this page without another TLB check.
    pub(super) keeps_page: bool,
    /// The address is RSP plus a displacement.
    pub(super) is_on_stack: bool,
    /// The registers that the address is made of.
    pub(super) base: Register,
    pub(super) index: Register,
    /// The displacement that is added to the registers; the absolute address if the base is RIP.
    pub(super) displacement: u64,
}

/// A miss in the first way of the TLB or jump cache. The second way is checked out of line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Miss {
    from: Fixup,
    back: usize,
    what: LookupTarget,
}

#[derive(Clone, Copy, Debug)]
enum LookupTarget {
    /// A page, in the TLB.
    Page(Access),
    /// The RIP in S0, in the jump cache at this offset.
    Jump(usize),
}

/// Out-of-line slow path for a miss in a pin (a one-page TLB entry).
#[derive(Clone, Copy, Debug)]
pub(super) enum Repin {
    Site(RepinSite),
    Stack(RepinStack),
}

/// Slow path that refills the pin (a one-page TLB entry) of an access site.
#[derive(Clone, Copy, Debug)]
pub(super) struct RepinSite {
    from: Fixup,
    back: usize,
    pin: usize,
    access: Access,
}

impl Access {
    /// A read of the memory operand.
    pub(super) fn read(span: u16, i: &Instruction) -> Self {
        let is_based = matches!(i.memory_segment(), Register::FS | Register::GS);
        let registers = (i.memory_base(), i.memory_index());
        Self {
            span,
            write: false,
            aligned: false,
            keeps_page: false,
            is_on_stack: registers == (Register::RSP, Register::None) && !is_based,
            base: i.memory_base(),
            index: i.memory_index(),
            displacement: i.memory_displacement64(),
        }
    }

    /// The stack access that pops 4 or 8 bytes.
    pub(super) fn pop(word: u8) -> Self {
        Self {
            span: word.into(),
            write: false,
            aligned: false,
            keeps_page: false,
            is_on_stack: true,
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

    /// The stack access with which LEAVE pops the frame pointer.
    pub(super) fn leave(word: u8) -> Self {
        Self {
            is_on_stack: false,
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

    /// Offset in a [`Pin`] of the limit for this access.
    fn pin_limit(self) -> usize {
        if self.span > 16 {
            offset_of!(Pin, wide_limit)
        } else {
            offset_of!(Pin, limit)
        }
    }

    /// The last offset in a page from which the access stays in the page.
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

    /// Like `offset`, for 16-bit addressing, whose registers all live in the host registers of the
    /// same name.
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
        self.offset(op, i);
        self.apply_segment(i.memory_segment(), access);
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
                let host = self.table() + offset_of!(Entry, host);
                self.code.alu_indexed(Alu::Add, S0, S1, host);
            }
        }
        // Host pages are aligned like the guest's, and #GP on the host is fatal (invariant 11).
        if access.aligned {
            self.code
                .test8_imm(S0, if access.span > 16 { 31 } else { 15 });
            let misaligned = self.code.jcc(NOT_EQUAL);
            self.slow.push(misaligned);
        }
    }

    /// Offset of this mode's TLB entries in the frame.
    pub(super) fn table(&self) -> usize {
        table(self.mode.bank().into())
    }

    /// Loads the TLB entry's offset into S1 and the page offset into S0; misses if the entry maps
    /// another page.
    pub(super) fn look_up_page(&mut self, access: Access) -> Miss {
        // Page number times 32, the size of an entry. The numbers are immediates: as words of the
        // frame they take fewer bytes, but a loop of stores takes 50% longer.
        self.code.mov_shifted(S1, S0, 7);
        self.code.alu_imm(Alu::And, false, S1, LAST_SET);
        self.code
            .alu_indexed(Alu::Xor, S0, S1, self.table() + access.tag());
        // If the TLB tag matches, the remaining value is the page offset. Otherwise a higher bit is
        // set, so one unsigned comparison covers the page, the permission and the span.
        self.code.alu_imm(Alu::Cmp, true, S0, access.last_offset());
        let from = self.code.jcc(ABOVE);
        let back = self.code.here();
        Miss {
            from,
            back,
            what: LookupTarget::Page(access),
        }
    }

    /// Emits the branch on a miss for the RIP in S0 in slot S1 of the jump cache at `cache`, as
    /// [`look_up_page`](Self::look_up_page) does for the TLB.
    pub(super) fn jump_miss(&mut self, cache: usize) -> Miss {
        let from = self.code.jcc(NOT_EQUAL);
        Miss {
            from,
            back: self.code.here(),
            what: LookupTarget::Jump(cache),
        }
    }

    /// Handles `miss` out of line: checks the second way, and fills the first way if that needs
    /// no interpreter. Jumps back if the entry was found.
    pub(super) fn handle_miss(&mut self, miss: Miss) {
        let here = self.code.here();
        self.code.bind(miss.from, here);
        let found = match miss.what {
            LookupTarget::Page(access) => {
                let kind = usize::from(self.mode.bank()) * 2 + usize::from(access.write);
                let keeps_page = access.keeps_page || u64::from(access.span) > SPAN_MAX;
                let kind = kind + 8 * usize::from(keeps_page);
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
        self.code.bind(found, miss.back);
    }

    fn check_pin(&mut self, pin: usize, access: Access) {
        self.code
            .alu_frame(Alu::Xor, S0, pin + offset_of!(Pin, page));
        self.code.alu_frame(Alu::Cmp, S0, pin + access.pin_limit());
        let from = self.code.jcc(ABOVE_EQUAL);
        self.repins.push(Repin::Site(RepinSite {
            from,
            back: self.code.here(),
            pin,
            access,
        }));
        self.code
            .alu_frame(Alu::Add, S0, pin + offset_of!(Pin, host));
    }

    /// Loads the page from the TLB into the pin, and jumps back to the access.
    pub(super) fn repin(&mut self, repin: RepinSite) -> Miss {
        let RepinSite {
            from,
            back,
            pin,
            access,
        } = repin;
        let here = self.code.here();
        self.code.bind(from, here);
        let page = pin + offset_of!(Pin, page);
        self.code.alu_frame(Alu::Xor, S0, page);
        let miss = self.look_up_page(Access {
            keeps_page: true,
            ..access
        });
        let offset = offset_of!(Header, temporary) + 8;
        self.code.store(S0, offset);
        self.code.load_indexed(S0, S1, self.table() + access.tag());
        self.code.store(S0, page);
        self.code
            .load_indexed(S0, S1, self.table() + offset_of!(Entry, host));
        self.code.store(S0, pin + offset_of!(Pin, host));
        self.code
            .store_imm(pin + offset_of!(Pin, limit), Pin::LIMIT);
        self.code
            .store_imm(pin + offset_of!(Pin, wide_limit), Pin::WIDE_LIMIT);
        // A flush skips groups without this mark, and would leave the pin stale (invariant 9).
        let group = (pin - PINS) / size_of::<Pin>() / PIN_GROUP;
        self.code.store8_imm(FILLED_PINS + group, 1);
        self.code.load(S0, offset);
        let jump = self.code.jmp();
        self.code.bind(jump, back);
        miss
    }

    /// Offset in the frame of the pin for `access`. Reads and writes, and each bank, have pins of
    /// their own: a pin's page has been checked for exactly this use.
    fn pin(&mut self, access: Access) -> Option<usize> {
        let on_user_stack = access.base == Register::RSP && self.mode.bank() == Bank::User as u8;
        let slot = if on_user_stack {
            STACK_PIN
        } else if self.is_loop && self.strides(access) {
            self.loop_pin(access.base)
        } else {
            return None;
        };
        let kind = usize::from(self.mode.bank()) * 2 + usize::from(access.write);
        Some(PINS + (kind * PINS_EACH + slot) * size_of::<Pin>())
    }

    /// Whether the unit changes the address's registers only by advancing them.
    fn strides(&mut self, access: Access) -> bool {
        use Mnemonic as M;
        self.guest.translated().iter().all(|i| {
            let moves = matches!(i.mnemonic(), M::Add | M::Sub | M::Inc | M::Dec);
            let written = Written::by(i, &mut self.factory);
            moves || !(written.has(access.base) || written.has(access.index))
        })
    }

    /// Selects the pin (a one-page TLB entry) for a loop's accesses through `base`. The choice does
    /// not depend on the address at which the unit's page is mapped.
    fn loop_pin(&self, base: Register) -> usize {
        let base = if base == Register::None {
            0
        } else {
            usize::from(gpr_number(base))
        };
        // Nearby units start at different pin indices, so that an outer loop's pins are not
        // evicted.
        (base + (self.guest.rip % PAGE) as usize * 5) % STACK_PIN
    }
}

/// Index of the pin for a program's stack page. Loops use the remaining pins.
const STACK_PIN: usize = PINS_EACH - 1;

/// `look_up_page` turns a page number into a TLB entry's offset by a shift.
const _: () = assert!(size_of::<Entry>() == 32);
