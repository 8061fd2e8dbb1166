//! Pages that translated code has cached beside the TLB: pins, and the open parts of watched pages.

use super::Frame;
use crate::memory::layout::{
    Bank, FILLED_PINS, PARTS, PARTS_EACH, PIN_COUNT, PIN_GROUP, PINS, Part, Parts, Pin, SETS,
    STACK_PIN_COUNT, STACK_PINS, StackPin, pin_index,
};
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;

const GROUPS: usize = PIN_COUNT / PIN_GROUP;
/// A pin's range does not cross a multiple of this. That bounds the search, and keeps the range
/// from wrapping around.
const REGION: u64 = 4 << 20;

impl Frame {
    /// Clears the pins, and the pages that are [watched in part](Self::open_part); must follow
    /// every removal of a translation or a permission.
    pub(crate) fn unpin(&mut self) {
        let filled = std::mem::replace(self.filled_pins(), [0; GROUPS]);
        if filled != [0; GROUPS] {
            self.unpin_groups(filled, |_| true);
        }
        self.unpin_stacks(|_| true);
        self.close_parts();
    }

    /// Like `unpin`, for one linear page.
    pub(crate) fn unpin_page(&mut self, page: u64) {
        let filled = *self.filled_pins();
        self.unpin_groups(filled, |pin| page.wrapping_sub(pin.page) < pin.limit);
        self.unpin_stacks(|pin| pin.page == page);
        self.close_part(page);
    }

    fn unpin_groups(&mut self, filled: [u8; GROUPS], is_meant: impl Fn(&Pin) -> bool) {
        // Few groups are filled, so eight marks are tested at once.
        let words = self
            .pins()
            .chunks_mut(8 * PIN_GROUP)
            .zip(filled.as_chunks::<8>().0);
        for (pins, marks) in words.filter(|word| u64::from_ne_bytes(*word.1) != 0) {
            let groups = pins.chunks_mut(PIN_GROUP).zip(marks);
            let pins = groups
                .filter(|group| *group.1 != 0)
                .flat_map(|group| group.0);
            for pin in pins.filter(|pin| is_meant(pin)) {
                (pin.limit, pin.wide_limit) = (0, 0);
            }
        }
    }

    /// Extends a pin of one page to its neighbours in the TLB that have the pin's permission and
    /// are contiguous on the host. It then permits nothing that the TLB does not (invariant 18).
    pub(crate) fn widen_pin(&mut self, bank: usize, number: usize) {
        for write in [false, true] {
            let index = pin_index(bank, write, number);
            let pin = self.pins()[index];
            if pin.limit != u64::from(Pin::LIMIT) {
                continue;
            }
            let is_contiguous = |page: &u64| {
                let entry = &self.entries()[bank * SETS + (page / PAGE) as usize % SETS];
                let tag = if write { entry.write } else { entry.read };
                let distance = entry.host.address().wrapping_sub(pin.host);
                tag == *page && distance == page.wrapping_sub(pin.page)
            };
            let [below, above] = [PAGE.wrapping_neg(), PAGE].map(|step| {
                let pages = (1..).map(|n| pin.page.wrapping_add(step.wrapping_mul(n)));
                let near = pages.take_while(|page| page / REGION == pin.page / REGION);
                near.take_while(is_contiguous).count() as u64 * PAGE
            });
            self.pins()[index] = Pin {
                page: pin.page - below,
                host: pin.host - below,
                limit: pin.limit + below + above,
                wide_limit: pin.wide_limit + below + above,
            };
        }
    }

    pub(super) fn unpin_stacks(&mut self, is_meant: impl Fn(&StackPin) -> bool) {
        let at = self.base().wrapping_offset(STACK_PINS.into());
        // SAFETY: the pins lie in this frame's own memory, below the header, and every bit pattern
        // is a `StackPin`; `&mut self` is the only way to them.
        let pins = unsafe { &mut *at.cast::<[StackPin; STACK_PIN_COUNT]>() };
        for pin in pins.iter_mut().filter(|pin| is_meant(pin)) {
            (pin.limit, pin.wide_limit) = (0, 0);
        }
    }

    /// Makes translated code request a partly watched page again.
    pub(crate) fn close_part(&mut self, page: u64) {
        for bank in &mut self.parts().banks {
            bank[part_slot(page)].open = 0;
        }
    }

    fn pins(&mut self) -> &mut [Pin; PIN_COUNT] {
        let at = self.base().wrapping_add(PINS).cast::<[Pin; PIN_COUNT]>();
        // SAFETY: the pins lie in this frame's own memory, page-aligned, and every bit pattern is a
        // `Pin`; `&mut self` is the only way to them.
        unsafe { &mut *at }
    }

    fn filled_pins(&mut self) -> &mut [u8; GROUPS] {
        // SAFETY: the bytes lie in this frame's own memory, and `&mut self` is the only way to
        // them.
        unsafe { &mut *self.base().wrapping_add(FILLED_PINS).cast() }
    }

    fn parts(&mut self) -> &mut Parts {
        let at = self.base().wrapping_add(PARTS).cast::<Parts>();
        // SAFETY: the parts lie in this frame's own memory, aligned as the TLB's entries before
        // them, and every bit pattern is a `Parts`; `&mut self` is the only way to them.
        unsafe { &mut *at }
    }

    /// Whether translated code has requested this page of `bank` here, and may access part of it.
    pub(crate) fn has_part(&mut self, bank: Bank, page: u64, is_written: bool) -> bool {
        let part = &self.parts().banks[bank as usize][part_slot(page)];
        let tag = if is_written { part.write } else { part.read };
        tag == page && part.open != 0
    }

    /// Permits translated code to access the parts of a page that are not watched: reads, and
    /// writes if `is_written`.
    pub(crate) fn open_part(
        &mut self,
        bank: Bank,
        page: u64,
        is_written: bool,
        (host, open): (HostPage, u64),
    ) {
        let (bank, slot, parts) = (bank as usize, part_slot(page), self.parts());
        let part = &mut parts.banks[bank][slot];
        let was_written = part.write == page && part.open != 0;
        *part = Part {
            read: page,
            // The complement is a page of another slot, so that it never matches.
            write: if is_written || was_written {
                page
            } else {
                !page
            },
            host,
            open,
        };
        parts.used[bank] |= 1 << slot;
    }

    /// Revokes translated code's access to all partly watched pages.
    pub(crate) fn close_parts(&mut self) {
        let parts = self.parts();
        for (bank, used) in parts.banks.iter_mut().zip(&mut parts.used) {
            while *used != 0 {
                bank[used.trailing_zeros() as usize].open = 0;
                *used &= *used - 1;
            }
        }
    }
}

/// The slot of a partly watched page in each bank.
fn part_slot(page: u64) -> usize {
    (page >> 12) as usize & (PARTS_EACH - 1)
}
