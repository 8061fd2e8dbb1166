//! Translations that are cached outside the TLB: pins (single-entry caches for one access site) and
//! subpage entries for pages with watchpoints.

use super::Frame;
use crate::memory::layout::{
    Bank, FILLED_PINS, PIN_COUNT, PIN_GROUP, PINS, Pin, SETS, SUBPAGES, SUBPAGES_PER_BANK,
    SubpageEntry, SubpageTable, pin_index,
};
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;

const GROUPS: usize = PIN_COUNT / PIN_GROUP;
/// A widened pin stays within one aligned region of this size. This bounds the search, and keeps
/// the range from wrapping around.
const REGION: u64 = 4 << 20;

impl Frame {
    /// Invalidates all pins and [subpage entries](Self::insert_subpage). Call whenever a
    /// translation or a permission is removed.
    pub(crate) fn unpin(&mut self) {
        let filled = std::mem::replace(self.filled_pins(), [0; GROUPS]);
        if filled != [0; GROUPS] {
            self.unpin_groups(filled, |_| true);
        }
        self.flush_subpages();
    }

    /// Like `unpin`, for one linear page.
    pub(crate) fn unpin_page(&mut self, page: u64) {
        let filled = *self.filled_pins();
        self.unpin_groups(filled, |pin| page.wrapping_sub(pin.page) < pin.limit);
        self.invalidate_subpage(page);
    }

    fn unpin_groups(&mut self, filled: [u8; GROUPS], predicate: impl Fn(&Pin) -> bool) {
        // Most groups are empty, so test eight of their flags at a time.
        let words = self
            .pins()
            .chunks_mut(8 * PIN_GROUP)
            .zip(filled.as_chunks::<8>().0);
        for (pins, marks) in words.filter(|word| u64::from_ne_bytes(*word.1) != 0) {
            let groups = pins.chunks_mut(PIN_GROUP).zip(marks);
            let pins = groups
                .filter(|group| *group.1 != 0)
                .flat_map(|group| group.0);
            for pin in pins.filter(|pin| predicate(pin)) {
                (pin.limit, pin.wide_limit) = (0, 0);
            }
        }
    }

    /// Widens a single-page pin to cover adjacent pages that are in the TLB, have the same
    /// permission, and are contiguous in host memory. The pin therefore never permits more than the
    /// TLB does (invariant 18).
    pub(crate) fn widen_pin(&mut self, bank: usize, number: usize) {
        for write in [false, true] {
            let index = pin_index(bank, write, number);
            let pin = self.pins()[index];
            // Skip pins that are empty or already widened.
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

    /// Invalidates the subpage entry for `page` in every bank, and all write windows.
    pub(crate) fn invalidate_subpage(&mut self, page: u64) {
        self.close_windows();
        for bank in &mut self.subpages().banks {
            bank[subpage_slot(page)].unwatched_lines = 0;
        }
    }

    fn pins(&mut self) -> &mut [Pin; PIN_COUNT] {
        let at = self.base().wrapping_add(PINS).cast::<[Pin; PIN_COUNT]>();
        // SAFETY: the pins lie in this frame's own memory, page-aligned, and every bit pattern is a
        // `Pin`; `&mut self` guarantees exclusive access.
        unsafe { &mut *at }
    }

    fn filled_pins(&mut self) -> &mut [u8; GROUPS] {
        // SAFETY: the bytes lie in this frame's own memory, and `&mut self` guarantees exclusive
        // access.
        unsafe { &mut *self.base().wrapping_add(FILLED_PINS).cast() }
    }

    fn subpages(&mut self) -> &mut SubpageTable {
        let at = self.base().wrapping_add(SUBPAGES).cast::<SubpageTable>();
        // SAFETY: the table lies in this frame's own memory, aligned like the TLB entries before
        // it, and every bit pattern is valid; `&mut self` guarantees exclusive access.
        unsafe { &mut *at }
    }

    /// Returns whether `bank` has a subpage entry that permits this access to part of `page`.
    pub(crate) fn has_subpage(&mut self, bank: Bank, page: u64, is_written: bool) -> bool {
        let subpage = &self.subpages().banks[bank as usize][subpage_slot(page)];
        let tag = if is_written {
            subpage.write
        } else {
            subpage.read
        };
        tag == page && subpage.unwatched_lines != 0
    }

    /// Lets translated code read the parts of `page` that have no watchpoint. If `is_written` is
    /// set, writes are permitted too.
    pub(crate) fn insert_subpage(
        &mut self,
        bank: Bank,
        page: u64,
        is_written: bool,
        (host, unwatched_lines): (HostPage, u64),
    ) {
        let (bank, slot, subpages) = (bank as usize, subpage_slot(page), self.subpages());
        let subpage = &mut subpages.banks[bank][slot];
        let was_written = subpage.write == page && subpage.unwatched_lines != 0;
        *subpage = SubpageEntry {
            read: page,
            // `!page` maps to a different slot, so this tag never matches.
            write: if is_written || was_written {
                page
            } else {
                !page
            },
            host,
            unwatched_lines,
        };
        subpages.used[bank] |= 1 << slot;
    }

    /// Revokes translated code's access to all partly watched pages and write windows.
    pub(crate) fn flush_subpages(&mut self) {
        self.close_windows();
        let subpages = self.subpages();
        for (bank, used) in subpages.banks.iter_mut().zip(&mut subpages.used) {
            while *used != 0 {
                bank[used.trailing_zeros() as usize].unwatched_lines = 0;
                *used &= *used - 1;
            }
        }
    }
}

/// Returns the slot of a partly watched page in each bank.
fn subpage_slot(page: u64) -> usize {
    (page >> 12) as usize & (SUBPAGES_PER_BANK - 1)
}
