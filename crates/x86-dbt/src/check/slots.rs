//! Defines which parts of the frame a unit may access, and with which permissions (invariant 4).

use core::mem::offset_of;

use super::form::access::{CALL, JUMP, POP, READ, WRITE};
use super::form::{Form, Memory};
use crate::codegen::unit::Mode;
use crate::memory::layout::{
    EDGE_COUNTS, Entry, FETCH_PAGES, FETCH_PAGES_MAX, FILLED_PINS, HOT_PINS, Header,
    JUMP_CACHE_BYTES, JUMP_CACHES, Jump, PIN_COUNT, PIN_GROUP, PINS, PINS_PER_KIND, Pin,
    RETURN_CACHE_BYTES, RETURN_CACHE_ENTRIES, RETURN_CACHES, ReturnCache, SHARED_CHECKS_MAX,
    SegmentCache, call_cache, table,
};

/// The part of the frame that an RSP-based operand refers to. `Header` holds a byte offset in the
/// header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Header(usize),
    Pin { pin: PinId, field: PinField },
    FilledPins { group: usize },
    FetchPage,
    ReturnKey { index: usize },
    ReturnCode { index: usize },
    // The remaining slots are accessed with an index register.
    TlbTag { write: bool },
    TlbHost,
    Key(Cache),
    Code(Cache),
    EdgeCount,
}

/// The index of a pin, which counts across all TLB banks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PinId(pub(super) u16);

impl PinId {
    pub(super) fn is_writable(self) -> bool {
        usize::from(self.0) / PINS_PER_KIND % 2 == 1
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PinField {
    Page,
    Host,
    Limit,
    WideLimit,
}

impl PinField {
    fn at(offset: usize) -> Self {
        const {
            assert!(offset_of!(Pin, host) == 8);
            assert!(offset_of!(Pin, limit) == 16);
            assert!(offset_of!(Pin, wide_limit) == 24);
        }
        [Self::Page, Self::Host, Self::Limit, Self::WideLimit][offset % size_of::<Pin>() / 8]
    }
}

/// A cache of indirect branch targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cache {
    Jumps,
    /// The jump cache of the mode that SYSCALL or SYSRET enters.
    OtherRing,
    Calls,
    Returns,
}

impl Slot {
    /// Returns the slot that an instruction accesses, or `None` if the access is not permitted in
    /// `mode`.
    #[inline(always)]
    pub(super) fn of(form: &Form, displacement: i32, mode: Mode) -> Option<Self> {
        let (offset, span) = (
            (displacement as isize).cast_unsigned(),
            usize::from(form.span),
        );
        if form.memory == Memory::Frame && offset < size_of::<Header>() {
            let is_permitted = HEADER[offset / 8] & form.access != 0 && offset % 8 + span <= 8;
            return is_permitted.then_some(Self::Header(offset));
        }
        let (slot, size, permitted) = match form.memory {
            Memory::Frame => Self::fixed(offset, mode)?,
            _ => Self::indexed(offset, form.shift, mode)?,
        };
        (permitted & form.access != 0 && span == size && offset & (size - 1) == 0).then_some(slot)
    }

    /// Returns the slot at `offset`, its size and the permitted accesses.
    #[inline(always)]
    fn fixed(offset: usize, mode: Mode) -> Option<(Self, usize, u8)> {
        const BANK_PINS: usize = 2 * PINS_PER_KIND * size_of::<Pin>();
        let within = |start, size| Some(offset.wrapping_sub(start)).filter(|&at| at < size);
        let (bank, returns) = (usize::from(mode.bank()), return_cache(mode));
        Some(if within(FETCH_PAGES, FETCH_PAGES_MAX).is_some() {
            (Self::FetchPage, 1, READ)
        } else if let Some(at) = within(
            returns + offset_of!(ReturnCache, linear),
            8 * RETURN_CACHE_ENTRIES,
        ) {
            (Self::ReturnKey { index: at / 8 }, 8, WRITE)
        } else if let Some(at) = within(
            returns + offset_of!(ReturnCache, code),
            8 * RETURN_CACHE_ENTRIES,
        ) {
            (Self::ReturnCode { index: at / 8 }, 8, POP)
        } else if let Some(at) = within(PINS + bank * BANK_PINS, BANK_PINS) {
            let pin = PinId(((offset - PINS) / size_of::<Pin>()) as u16);
            let field = PinField::at(at);
            (Self::Pin { pin, field }, 8, READ | WRITE)
        } else {
            let group = within(FILLED_PINS, PIN_COUNT / PIN_GROUP)?;
            (Self::FilledPins { group }, 1, WRITE)
        })
    }

    /// Like `fixed`, but for an operand with an index register. `offset` must point to a field of a
    /// table's first entry.
    #[inline(always)]
    fn indexed(offset: usize, shift: u8, mode: Mode) -> Option<(Self, usize, u8)> {
        let in_tlb = offset.wrapping_sub(table(mode.bank().into()));
        let in_returns = offset.wrapping_sub(return_cache(mode));
        Some(match shift {
            0 if in_tlb == offset_of!(Entry, read) => (Self::TlbTag { write: false }, 8, READ),
            0 if in_tlb == offset_of!(Entry, write) => (Self::TlbTag { write: true }, 8, READ),
            0 if in_tlb == offset_of!(Entry, host) => (Self::TlbHost, 8, READ),
            0 if offset == EDGE_COUNTS => (Self::EdgeCount, 1, WRITE),
            0 => Self::in_jump_cache(offset.checked_sub(JUMP_CACHES)?, mode)?,
            3 if in_returns == offset_of!(ReturnCache, linear) => {
                (Self::Key(Cache::Returns), 8, READ)
            }
            3 if in_returns == offset_of!(ReturnCache, code) => {
                (Self::Code(Cache::Returns), 8, JUMP | POP)
            }
            _ => return None,
        })
    }

    fn in_jump_cache(offset: usize, mode: Mode) -> Option<(Self, usize, u8)> {
        let (cache, transfer) = match offset / JUMP_CACHE_BYTES {
            index if index == mode.index() => (Cache::Jumps, JUMP),
            index if index == call_cache(mode.index()) => (Cache::Calls, CALL),
            index if index == mode.other_ring()?.index() => (Cache::OtherRing, JUMP),
            _ => return None,
        };
        match offset % JUMP_CACHE_BYTES {
            field if field == offset_of!(Jump, linear) => Some((Self::Key(cache), 8, READ)),
            field if field == offset_of!(Jump, code) => {
                Some((Self::Code(cache), 8, READ | transfer))
            }
            _ => None,
        }
    }
}

fn return_cache(mode: Mode) -> usize {
    RETURN_CACHES + mode.index() * RETURN_CACHE_BYTES
}

/// The permitted accesses for each word of the header. Fields that are not listed are inaccessible.
static HEADER: [u8; size_of::<Header>() / 8] = {
    let mut table = [0; size_of::<Header>() / 8];
    /// Sets the permissions of header fields. Write `field[n]` for an array of n words.
    macro_rules! permit {
        ($access:expr; $($field:ident $([$words:expr])?),+) => {$(
            let mut word = [$($words,)? 1][0];
            while word > 0 {
                word -= 1;
                table[offset_of!(Header, $field) / 8 + word] = $access;
            }
        )+};
    }
    permit!(READ | WRITE; flags, operand, spill_slots[3], budget, shares[SHARED_CHECKS_MAX],
        temporary[2]);
    permit!(READ | WRITE; fs_base, gs_base, kernel_gs_base, system, count, edge);
    permit!(WRITE; ring, system_calls, site, link, fop, fip, fdp, pin_misses[HOT_PINS]);
    permit!(READ; no_interrupt_pending, ignores_pause, has_fsgsbase, fast_syscalls, lstar, syscall_system_mask, syscall_status_mask);
    permit!(READ; ring_selectors[4], missed_address, xmm_live, x87_live, ymm_live, code_base);
    permit!(READ; tsc_end, tsc_rate, tsc_aux, segments[6 * size_of::<SegmentCache>() / 8]);
    permit!(CALL; interpret, load_xmm, load_x87, load_ymm, tlb_miss_handlers[16]);
    permit!(CALL; hook_entries[3]);
    permit!(JUMP; exit);
    // `temporary` holds the target of an indirect call while the return address is pushed. The
    // data-flow analysis tracks its value.
    permit!(READ | WRITE | CALL | JUMP; temporary);
    // SYSCALL and SYSRET load CS and SS.
    let selectors = offset_of!(Header, segments) + offset_of!(SegmentCache, selector);
    table[(selectors + size_of::<SegmentCache>()) / 8] |= WRITE;
    table[(selectors + 2 * size_of::<SegmentCache>()) / 8] |= WRITE;
    table
};
