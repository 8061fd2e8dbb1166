//! A pin is a single TLB entry that belongs to an access site and caches the page last used there,
//! like an inline cache. Checking a pin needs no index, so the code is shorter than a TLB lookup
//! and its loads do not depend on the address.
//!
//! A miss is expensive, so pins are only used for accesses that seldom change pages. These are
//! strided accesses in loops, accesses to a kernel's per-CPU variables, and accesses to the user
//! stack. Accesses in hot units also get pins, but lose them if they miss too often.

use core::mem::offset_of;

use iced_x86::{Mnemonic, Register};

use super::access::{Access, FirstWayMiss};
use super::emit::*;
use super::forms::gpr_number;
use super::lower::Lowering;
use super::written::WrittenRegisters;
use crate::memory::layout::{
    Bank, Entry, FILLED_PINS, HOT_PINS, Header, PIN_GROUP, PINS, PINS_PER_KIND, Pin, pin_index,
};
use crate::memory::pages::PAGE;

/// Number of pins for per-CPU pages. The pins are laid out in this order: [`HOT_PINS`], per-CPU
/// pins, loop pins, and one pin for the user stack.
const PER_CPU_PINS: usize = 64;
const FIRST_LOOP_PIN: usize = HOT_PINS + PER_CPU_PINS;
const STACK_PIN: usize = PINS_PER_KIND - 1;

/// The group of pins assigned to a hot (second-tier) unit. Each of the unit's first `PIN_GROUP` TLB
/// checks gets one pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HotPins {
    pub(crate) group: u8,
    /// Bitmap of the access sites that use a normal TLB lookup, because they changed pages too
    /// often to benefit from a pin.
    pub(crate) disabled: u8,
}

/// Slow path that refills the pin of an access site.
#[derive(Clone, Copy, Debug)]
pub(super) struct PinRefill {
    from: Fixup,
    resume: usize,
    pin: usize,
    access: Access,
}

impl Lowering<'_> {
    pub(super) fn check_pin(&mut self, pin: usize, access: Access) {
        // An address below the pinned range wraps around, so one unsigned comparison checks both
        // bounds.
        self.code
            .alu_frame(Alu::Sub, S0, pin + offset_of!(Pin, page));
        self.code.alu_frame(Alu::Cmp, S0, pin + access.pin_limit());
        let from = self.code.jcc(ABOVE_EQUAL);
        self.pin_refills.push(PinRefill {
            from,
            resume: self.code.position(),
            pin,
            access,
        });
        self.code
            .alu_frame(Alu::Add, S0, pin + offset_of!(Pin, host));
    }

    /// Loads the page from the TLB into the pin, and jumps back to the access.
    pub(super) fn refill_pin(&mut self, refill: PinRefill) -> FirstWayMiss {
        let PinRefill {
            from,
            resume,
            pin,
            access,
        } = refill;
        let position = self.code.position();
        self.code.bind(from, position);
        let page = pin + offset_of!(Pin, page);
        // Undo the failed check's subtraction to recover the guest address.
        self.code.alu_frame(Alu::Add, S0, page);
        let index = (pin - PINS) / size_of::<Pin>();
        if index % PINS_PER_KIND < HOT_PINS {
            let misses = offset_of!(Header, pin_misses) + index % PINS_PER_KIND * size_of::<u64>();
            self.code.alu_frame_imm(Alu::Add, misses, 1);
        }
        let miss = self.look_up_page(Access {
            reuses_entry: true,
            ..access
        });
        let offset = offset_of!(Header, temporary) + 8;
        self.code.store(S0, offset);
        self.code
            .load_indexed(S0, S1, self.tlb_offset() + access.tag());
        self.code.store(S0, page);
        self.code
            .load_indexed(S0, S1, self.tlb_offset() + offset_of!(Entry, host));
        self.code.store(S0, pin + offset_of!(Pin, host));
        self.code
            .store_imm(pin + offset_of!(Pin, limit), Pin::LIMIT);
        self.code
            .store_imm(pin + offset_of!(Pin, wide_limit), Pin::WIDE_LIMIT);
        // Mark the pin's group as filled. A flush skips unmarked groups, and would leave the pin
        // stale (invariant 9).
        self.code.store8_imm(FILLED_PINS + index / PIN_GROUP, 1);
        self.code.load(S0, offset);
        let jump = self.code.jmp();
        self.code.bind(jump, resume);
        miss
    }

    /// Returns the frame offset of the pin for `access`, or `None` if the access should use the
    /// TLB. Each bank has separate pins for reads and writes, so a hit also proves that the access
    /// is permitted.
    pub(super) fn pin(&mut self, access: Access) -> Option<usize> {
        if access.write && self.guest.stores_beside_code {
            return None;
        }
        let on_user_stack = access.base == Register::RSP && self.mode.bank() == Bank::User as u8;
        let slot = if let Some(pin) = self.per_cpu_pin().or_else(|| self.hot_pin()) {
            pin
        } else if on_user_stack {
            STACK_PIN
        } else if self.is_loop && self.is_strided(access) {
            self.loop_pin(access.base)
        } else {
            return None;
        };
        Some(PINS + pin_index(self.mode.bank().into(), access.write, slot) * size_of::<Pin>())
    }

    fn per_cpu_pin(&mut self) -> Option<usize> {
        let (base, offset) = self.constant_offset(&self.guest.instructions[self.op])?;
        let page = (u64::from(offset.cast_unsigned()) / PAGE) as usize;
        (base == offset_of!(Header, gs_base) && self.mode.bank() == Bank::Supervisor as u8)
            .then_some(HOT_PINS + page % PER_CPU_PINS)
    }

    fn hot_pin(&mut self) -> Option<usize> {
        let (pins, i) = (self.hot_pins?, &self.guest.instructions[self.op]);
        // A pin can span pages, which would let a locked access cross a page boundary without the
        // split lock.
        if i.has_lock_prefix() || i.mnemonic() == Mnemonic::Xchg {
            return None;
        }
        let site = self.hot_sites;
        self.hot_sites += 1;
        (site < PIN_GROUP && pins.disabled >> site & 1 == 0)
            .then_some(usize::from(pins.group) * PIN_GROUP + site)
    }

    /// Returns whether the unit changes the base and index registers of `access` only with ADD,
    /// SUB, INC or DEC.
    fn is_strided(&mut self, access: Access) -> bool {
        use Mnemonic as M;
        self.guest.translated().iter().all(|i| {
            let moves = matches!(i.mnemonic(), M::Add | M::Sub | M::Inc | M::Dec);
            let written = WrittenRegisters::from_instruction(i, &mut self.factory);
            moves || !(written.has(access.base) || written.has(access.index))
        })
    }

    /// Selects the pin for a loop's accesses through `base`. The choice does
    /// not depend on the address at which the unit's page is mapped.
    fn loop_pin(&self, base: Register) -> usize {
        let base = if base == Register::None {
            0
        } else {
            usize::from(gpr_number(base))
        };
        // Nearby units start at different pin indices, so that an outer loop's pins are not
        // evicted.
        let start = (self.guest.rip % PAGE) as usize * 5;
        FIRST_LOOP_PIN + (base + start) % (STACK_PIN - FIRST_LOOP_PIN)
    }
}
