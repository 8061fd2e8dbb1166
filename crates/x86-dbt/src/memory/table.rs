//! The soft TLB's entries of one address space, and their metadata: two ways a set, one bank per
//! privilege.
//!
//! The entries themselves are in a view of the [`Frame`], where translated code reads them:
//! `[way][bank][set]`; the second way holds the entries that were displaced from the first. While
//! the guest is in another address space, a table is not updated; it applies the missed changes
//! when the guest returns.

use super::frame::Frame;
use super::layout::{Bank, ENTRIES, Entry, FetchPageId, SETS, WAYS};
use super::pages::{PAGE, PAGE_MASK};
use super::ram::HostPage;
use super::tlb::slot;

/// The guest-physical page; bit 0 is set if the translation is global.
#[derive(Clone, Copy)]
pub(crate) struct Physical(u64);

pub(crate) struct Table {
    /// The view that holds the entries.
    pub(crate) view: usize,
    /// The address space of the entries; `None` if only global ones are valid.
    pub(crate) pcid: Option<u16>,
    /// Pages of the table's address space whose translated code was enterable when it was left.
    pub(crate) fetch_pages: Vec<FetchPageId>,
    /// The physical pages of the entries.
    physical: Box<[u64]>,
    /// Slots that may be in use, so that the cost of a flush depends on the number of filled slots.
    filled: Vec<u16>,
    /// Slots that may hold an entry that is not global.
    local: Vec<u16>,
    /// The state of each slot: [`FIRST`] and the like.
    slots: Box<[u8; ENTRIES]>,
    /// The slot in which a guest-physical page may have a write tag, by [`bucket`], or [`SEVERAL`].
    /// A boot protects 5,000 pages, and would otherwise search all slots for each.
    writers: Box<[u16]>,
    missed: Deferred,
}

/// Changes that were missed while the guest was in another address space.
#[derive(Default)]
struct Deferred {
    /// All entries became invalid.
    all: bool,
    /// All non-global entries became invalid.
    local: bool,
    /// Linear pages whose global translations became invalid.
    pages: Vec<u64>,
    /// Linear pages whose entries must all be removed.
    hidden: Vec<u64>,
    /// Guest-physical pages that lost their write permission.
    protected: Vec<u64>,
    /// All pages lost their write permission.
    all_protected: bool,
}

/// The slot's first way may be in use; if clear, it is empty.
const FIRST: u8 = 1 << 0;
/// The slot's second way may be in use; if clear, it is empty.
const SECOND: u8 = 1 << 1;
/// The slot is in [`Table::filled`].
const IS_FILLED: u8 = 1 << 2;
/// The slot is in [`Table::local`].
const IS_LOCAL: u8 = 1 << 3;

/// Maximum number of missed pages; with more the table is flushed.
const MISSED_MAX: usize = 256;
/// The length of [`Table::writers`]. Pages of a linear mapping that share a bucket share a slot.
const BUCKETS: usize = 4 * SETS;
/// In [`Table::writers`]: any slot.
const SEVERAL: u16 = u16::MAX;

fn bucket(page: u64) -> usize {
    (page / PAGE) as usize % BUCKETS
}

impl Table {
    /// Creates a table for the current view of `frame`, which is new: its entries are zeroes.
    pub(crate) fn new(frame: &mut Frame) -> Self {
        // In all other slots, zeroes are an empty entry.
        for (slot, entry) in frame.entries_mut().iter_mut().enumerate().step_by(SETS) {
            *entry = Entry::empty(slot);
        }
        Self {
            view: frame.view(),
            pcid: None,
            fetch_pages: Vec::new(),
            physical: vec![0; WAYS * ENTRIES].into_boxed_slice(),
            filled: Vec::new(),
            local: Vec::new(),
            slots: Box::new([0; ENTRIES]),
            writers: vec![0; BUCKETS].into(),
            missed: Deferred::default(),
        }
    }

    pub(crate) fn physical(&self, slot: usize) -> Physical {
        Physical(self.physical[slot])
    }

    /// Exchanges the two ways if the second holds `page`; returns whether it did.
    pub(crate) fn promote(&mut self, frame: &mut Frame, slot: usize, page: u64) -> bool {
        let (second, entries) = (slot + ENTRIES, frame.entries_mut());
        if !entries[second].holds(page) {
            return false;
        }
        entries.swap(slot, second);
        self.physical.swap(slot, second);
        self.slots[slot] |= FIRST;
        true
    }

    /// Puts an entry for `page` into the first way.
    pub(crate) fn insert(
        &mut self,
        frame: &mut Frame,
        slot: usize,
        page: u64,
        (entry, physical): (Entry, Physical),
    ) {
        let known = &mut self.slots[slot];
        let entries = frame.entries_mut();
        if *known & (FIRST | SECOND) != 0 && !entries[slot].holds(page) {
            let second = slot + ENTRIES;
            if entries[second].holds(page) {
                entries[second] = Entry::empty(slot);
            }
            if !entries[slot].is_empty(slot) {
                entries[second] = entries[slot];
                self.physical[second] = self.physical[slot];
                *known |= SECOND;
            }
        }
        entries[slot] = entry;
        self.physical[slot] = physical.0;
        if *known & IS_FILLED == 0 {
            self.filled.push(slot as u16);
        }
        if *known & IS_LOCAL == 0 && !physical.is_global() {
            self.local.push(slot as u16);
            *known |= IS_LOCAL;
        }
        *known |= FIRST | IS_FILLED;
        if entry.write == page {
            self.note_writer(entries, slot, bucket(physical.page()));
        }
    }

    /// Records that `slot` has a write tag for a page of `here`, which is a bucket.
    fn note_writer(&mut self, entries: &[Entry], slot: usize, here: usize) {
        let other = usize::from(self.writers[here]);
        if other == slot || other == usize::from(SEVERAL) {
            return;
        }
        let writes = |at: usize| {
            bucket(self.physical(at).page()) == here && entries[at].write != no_tag(other)
        };
        let is_shared = writes(other) || writes(other + ENTRIES);
        self.writers[here] = if is_shared { SEVERAL } else { slot as u16 };
    }

    /// Removes all entries.
    pub(crate) fn flush(&mut self, frame: &mut Frame) {
        // A search is short for a guest that flushes often.
        if self.filled.len() > BUCKETS / 64 {
            self.writers.fill(0);
        }
        let entries = frame.entries_mut();
        for slot in self.filled.drain(..).map(usize::from) {
            entries[slot] = Entry::empty(slot);
            entries[slot + ENTRIES] = Entry::empty(slot);
            self.slots[slot] = 0;
        }
        self.local.clear();
    }

    /// Removes the entries that are not global.
    pub(crate) fn flush_local(&mut self, frame: &mut Frame) {
        let entries = frame.entries_mut();
        for slot in self.local.drain(..).map(usize::from) {
            let known = &mut self.slots[slot];
            *known &= !IS_LOCAL;
            for (way, at) in [(SECOND, slot + ENTRIES), (FIRST, slot)] {
                if *known & way != 0 && !Physical(self.physical[at]).is_global() {
                    entries[at] = Entry::empty(slot);
                    *known &= !way;
                }
            }
        }
    }

    /// Removes the entries of one page, or with `global` only its global ones.
    pub(crate) fn flush_page(&mut self, frame: &mut Frame, page: u64, global: bool) {
        let entries = frame.entries_mut();
        for bank in Bank::FILLED {
            let slot = slot(bank, page);
            for at in [slot, slot + ENTRIES] {
                if entries[at].holds(page) && (!global || self.physical(at).is_global()) {
                    entries[at] = Entry::empty(slot);
                }
            }
        }
    }

    /// Removes the write permission from every entry of these guest-physical pages.
    pub(crate) fn protect(&mut self, frame: &mut Frame, pages: &[u64]) {
        let entries = frame.entries_mut();
        if let [page] = *pages
            && self.writers[bucket(page)] == SEVERAL
        {
            return self.protect_and_recount(entries, page);
        }
        let writers: Vec<_> = pages
            .iter()
            .map(|&page| self.writers[bucket(page)])
            .collect();
        let slots = if writers.contains(&SEVERAL) {
            &self.filled
        } else {
            &writers
        };
        for slot in slots.iter().copied().map(usize::from) {
            for at in [slot, slot + ENTRIES] {
                if pages.contains(&self.physical(at).page()) {
                    entries[at].write = no_tag(slot);
                }
            }
        }
    }

    /// Searches all slots for `page`, and records the remaining writers of its bucket. That saves
    /// the next search, since JIT compilers have the same pages protected again and again.
    fn protect_and_recount(&mut self, entries: &mut [Entry], page: u64) {
        let mut writer = None;
        for &number in &self.filled {
            let slot = usize::from(number);
            for at in [slot, slot + ENTRIES] {
                let physical = self.physical(at).page();
                if physical == page {
                    entries[at].write = no_tag(slot);
                } else if bucket(physical) == bucket(page) && entries[at].write != no_tag(slot) {
                    writer = Some(if writer.is_none_or(|other| other == number) {
                        number
                    } else {
                        SEVERAL
                    });
                }
            }
        }
        self.writers[bucket(page)] = writer.unwrap_or(0);
    }

    /// Removes the write permission from every entry.
    pub(crate) fn protect_all(&mut self, frame: &mut Frame) {
        let entries = frame.entries_mut();
        for slot in self.filled.iter().copied().map(usize::from) {
            entries[slot].write = no_tag(slot);
            entries[slot + ENTRIES].write = no_tag(slot);
        }
    }

    /// Records a missed [`flush`](Self::flush), while the guest is in another address space.
    pub(crate) fn defer_flush(&mut self) {
        self.missed = Deferred {
            all: true,
            ..Deferred::default()
        };
        self.flush_pcid();
    }

    /// Records a missed flush of the entries that are not global.
    pub(crate) fn flush_pcid(&mut self) {
        self.missed.local = true;
        self.pcid = None;
        self.fetch_pages.clear();
    }

    /// Records a missed [`flush_page`](Self::flush_page): in other spaces, only global entries
    /// become invalid.
    pub(crate) fn defer_page_flush(&mut self, page: u64) {
        if self.missed.pages.len() == MISSED_MAX {
            self.defer_flush();
        }
        if !self.missed.all {
            self.missed.pages.push(page);
        }
    }

    /// Records a missed [`flush_page`](Self::flush_page) for a watched page, which applies to all
    /// spaces.
    pub(crate) fn defer_watch(&mut self, page: u64) {
        if self.missed.hidden.len() == MISSED_MAX {
            self.defer_flush();
        }
        if !self.missed.all {
            self.missed.hidden.push(page);
        }
    }

    /// Records a missed [`protect`](Self::protect).
    pub(crate) fn defer_protect(&mut self, page: u64) {
        if self.missed.protected.len() == MISSED_MAX {
            self.defer_protect_all();
        }
        if !self.missed.all && !self.missed.all_protected {
            self.missed.protected.push(page);
        }
    }

    /// Records a missed [`protect_all`](Self::protect_all).
    pub(crate) fn defer_protect_all(&mut self) {
        self.missed.all_protected = true;
    }

    /// Applies the missed changes. The guest has returned, and `frame` has selected these entries.
    pub(crate) fn catch_up(&mut self, frame: &mut Frame) {
        let Deferred {
            all,
            local,
            mut pages,
            mut hidden,
            mut protected,
            all_protected,
        } = std::mem::take(&mut self.missed);
        let is_same = pages.is_empty() && hidden.is_empty() && protected.is_empty();
        if is_same && !all && !local && !all_protected {
            return;
        }
        if all {
            self.flush(frame);
        } else if local {
            self.flush_local(frame);
        }
        for page in pages.drain(..) {
            self.flush_page(frame, page, true);
        }
        for page in hidden.drain(..) {
            self.flush_page(frame, page, false);
        }
        if all_protected {
            self.protect_all(frame);
        } else if !protected.is_empty() {
            self.protect(frame, &protected);
        }
        protected.clear();
        // Reuse the vectors' allocations.
        (self.missed.pages, self.missed.protected) = (pages, protected);
        self.missed.hidden = hidden;
        frame.unpin();
    }

    #[cfg(test)]
    pub(crate) fn filled(&self) -> usize {
        self.filled.len()
    }
}

impl Entry {
    pub(crate) fn empty(slot: usize) -> Self {
        Self {
            read: no_tag(slot),
            write: no_tag(slot),
            fetch: no_tag(slot),
            host: HostPage::NONE,
        }
    }

    fn holds(&self, page: u64) -> bool {
        self.read == page || self.write == page || self.fetch == page
    }

    fn is_empty(&self, slot: usize) -> bool {
        let none = no_tag(slot);
        [self.read, self.write, self.fetch] == [none; 3]
    }
}

impl Physical {
    pub(crate) fn new(page: u64, global: bool) -> Self {
        Self(page & PAGE_MASK | u64::from(global))
    }

    pub(crate) fn page(self) -> u64 {
        self.0 & PAGE_MASK
    }

    pub(crate) fn is_global(self) -> bool {
        self.0 & 1 != 0
    }
}

/// The tag for accesses that are not permitted: a page of another set, so that no address looked up
/// in `slot`, canonical or not, is within a page of it. For nearly all slots that is page 0, so
/// that zeroed memory is empty.
pub(crate) fn no_tag(slot: usize) -> u64 {
    u64::from(slot.is_multiple_of(SETS)) << 12
}
