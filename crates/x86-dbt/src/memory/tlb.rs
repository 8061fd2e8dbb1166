//! The software TLB: a [`Table`] for each recently used address space.
//!
//! The guest cannot observe this TLB: it is a cache of [`Translations`].
//!
//! A tag is a linear page number shifted up, so that one comparison is the whole permission check:
//! an entry whose page may not be written simply has no write tag. Translated code finds the
//! entries at fixed distances from RSP, so that changing RSP selects another address space, by PCID
//! (Intel SDM volume 3, 4.10.1), and nothing is copied.

mod asid_context;
mod roll_back;
pub(crate) mod saved;

use std::io;
use std::ops::AddAssign;

use rustc_hash::FxHashSet;

use super::fetch_pages::{FetchPage, FetchPages};
use super::frame::Frame;
use super::layout::{Bank, ENTRIES, Entry, FetchPageId, SETS};
use super::pages::PAGE_MASK;
use super::ram::HostPage;
use super::table::{Physical, Table, no_tag};
use super::translations::{Change, SPACES_MAX, Translation, Translations};
pub(crate) use asid_context::{AsidContext, InactiveAsid, Rights, WORLDS_MAX};

/// Number of hits in the second way after which translated code exchanges the two ways: two pages
/// that are used in turn cost little, and one that is used alone moves to the first way.
const PROMOTE_AFTER: i64 = 16;

/// The result of a walk, as far as the fast path may use it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fill {
    pub(crate) linear: u64,
    pub(crate) gpa: u64,
    pub(crate) read: bool,
    pub(crate) write: bool,
    pub(crate) fetch: bool,
    pub(crate) global: bool,
}

pub(crate) struct Tlb {
    /// The translations that the guest can observe; everything else caches them.
    pub(crate) translations: Translations,
    pub(crate) frame: Frame,
    /// The table of the current address space.
    table: Table,
    /// The tables of other address spaces, least recently used first.
    away: Vec<Table>,
    /// The state of inactive ASIDs, least recently used first.
    #[expect(clippy::vec_box, reason = "they change places at each world switch")]
    worlds: Vec<Box<AsidContext>>,
    /// Empty ASID contexts, kept to reuse their memory.
    #[expect(clippy::vec_box, reason = "as `worlds`")]
    spare_worlds: Vec<Box<AsidContext>>,
    /// Changes whenever a translation may have been removed: caches by linear address compare it.
    pub(crate) epoch: u64,
    /// Counts removals of write permissions.
    pub(crate) protections: u64,
    /// Pages with translated code, and the permission to fetch from them.
    fetch_pages: FetchPages,
    pub(crate) stats: TlbCounters,
}

/// Work counters of the TLB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TlbCounters {
    /// Translations walked and stored.
    pub fills: u64,
    /// Hits in the second way.
    pub second_way_hits: u64,
    /// Whole flushes, of all or of non-global entries.
    pub flushes: u64,
}

impl AddAssign for TlbCounters {
    /// Adds the counters of another TLB.
    fn add_assign(&mut self, other: Self) {
        self.fills += other.fills;
        self.second_way_hits += other.second_way_hits;
        self.flushes += other.flushes;
    }
}

impl Tlb {
    pub(crate) fn new() -> io::Result<Self> {
        let mut frame = Frame::new()?;
        Ok(Self {
            translations: Translations::default(),
            table: Table::new(&mut frame),
            frame,
            away: Vec::new(),
            worlds: Vec::new(),
            spare_worlds: Vec::new(),
            epoch: 1,
            protections: 0,
            fetch_pages: FetchPages::default(),
            stats: TlbCounters::default(),
        })
    }

    #[inline(always)]
    pub(crate) fn entry(&self, bank: Bank, linear: u64) -> &Entry {
        &self.frame.entries()[slot(bank, linear) & (ENTRIES - 1)]
    }

    /// The guest-physical address of `linear`, which must hit in the first way.
    pub(crate) fn physical(&self, bank: Bank, linear: u64) -> u64 {
        self.table.physical(slot(bank, linear)).page() | (linear & !PAGE_MASK)
    }

    /// The guest-physical address from which code at `linear` is fetched, if it is in the first
    /// way.
    pub(crate) fn fetched(&self, bank: Bank, linear: u64) -> Option<u64> {
        let hit = self.entry(bank, linear).fetch == linear & PAGE_MASK;
        hit.then(|| self.physical(bank, linear))
    }

    /// Stores the result of a walk for `linear`, for which `old` is the [known](Translations::get)
    /// translation; returns whether translations were dropped for it.
    pub(crate) fn learn(
        &mut self,
        (bank, linear): (Bank, u64),
        old: Option<Translation>,
        translation: Translation,
    ) -> bool {
        let change = self.translations.change(old, translation);
        match change {
            Change::None => {}
            Change::Page => {
                self.remove_page(linear & PAGE_MASK);
                self.changed();
            }
            Change::Everything => self.flush(),
        }
        self.translations.insert(bank, linear, translation);
        self.stats.fills += 1;
        change != Change::None
    }

    /// The ID of a page that code is translated for; `None` if there are too many.
    pub(crate) fn fetch_page(&mut self, fetch_page: FetchPage) -> Option<FetchPageId> {
        self.fetch_pages.number(fetch_page)
    }

    /// Moves the code pages in `pages`, given by physical and old linear address, to the addresses
    /// at which programs map them now.
    pub(crate) fn move_fetch_pages(&mut self, pages: impl Iterator<Item = (u64, u64)>, by: u64) {
        let mut moved = FxHashSet::default();
        for (gpa, from) in pages {
            let places = (from, from.wrapping_add(by));
            self.fetch_pages
                .move_page(&mut self.frame, gpa, places, |id| {
                    moved.insert(id);
                });
        }
        for table in self.others() {
            table.fetch_pages.retain(|id| !moved.contains(id));
        }
        for id in moved {
            self.revoke_in_inactive_asids(id);
        }
        self.epoch += 1;
    }

    /// Permits translated code to enter `fetch_page`, whose code at `linear` was just fetched
    /// through `bank`.
    pub(crate) fn allow_fetch(&mut self, fetch_page: FetchPageId, bank: Bank, linear: u64) {
        let translations = &self.translations;
        let is_global = || {
            let known = translations.get(bank, linear);
            known.is_some_and(|known| known.has(Translation::GLOBAL))
        };
        self.fetch_pages
            .allow_fetch(&mut self.frame, fetch_page, is_global);
    }

    /// Like `allow_fetch`, for all code that was translated for the page which `translation` maps
    /// at `linear`.
    pub(crate) fn allow_fetches(&mut self, bank: Bank, linear: u64, translation: Translation) {
        for can_move in [false, true] {
            let page = FetchPage::new((linear, can_move), translation.gpa(), bank);
            if let Some(number) = self.fetch_pages.find(page) {
                let is_global = || translation.has(Translation::GLOBAL);
                (self.fetch_pages).allow_fetch(&mut self.frame, number, is_global);
            }
        }
    }

    /// Discards the IDs of code pages; no translated code may remain.
    pub(crate) fn forget_fetch_pages(&mut self) {
        self.revoke_fetch_pages();
        self.fetch_pages.clear();
    }

    /// Makes translated code exit at its next jump to another page, in every address space.
    pub(crate) fn revoke_fetch_pages(&mut self) {
        self.fetch_pages.revoke_all(&mut self.frame);
        for table in self.others() {
            table.fetch_pages.clear();
        }
        self.clear_presence();
    }

    /// Searches the second way; exchanges a hit with the entry in the first.
    pub(crate) fn promote(&mut self, bank: Bank, linear: u64) -> bool {
        let (slot, page) = (slot(bank, linear), linear & PAGE_MASK);
        let found = self.table.promote(&mut self.frame, slot, page);
        if found {
            self.frame.header().promote_after = PROMOTE_AFTER;
            self.stats.second_way_hits += 1;
        }
        found
    }

    pub(crate) fn fill(&mut self, bank: Bank, fill: Fill, host: HostPage) {
        let page = fill.linear & PAGE_MASK;
        let slot = slot(bank, page);
        let tag = |allowed| if allowed { page } else { no_tag(slot) };
        let entry = Entry {
            read: tag(fill.read),
            write: tag(fill.write),
            fetch: tag(fill.fetch),
            host,
        };
        let physical = Physical::new(fill.gpa, fill.global);
        self.table
            .insert(&mut self.frame, slot, page, (entry, physical));
    }

    /// Removes all translations.
    pub(crate) fn flush(&mut self) {
        self.translations.clear();
        self.table.flush(&mut self.frame);
        self.fetch_pages.revoke_all(&mut self.frame);
        self.away.iter_mut().for_each(Table::defer_flush);
        self.stats.flushes += 1;
        self.changed();
    }

    /// Empties the tables, which fill again without page walks, to change their tags.
    pub(crate) fn clear_entries(&mut self) {
        self.table.flush(&mut self.frame);
        self.others().for_each(Table::defer_flush);
        self.changed();
    }

    /// Like `clear_entries`, for one page in every bank.
    pub(crate) fn invalidate_page(&mut self, linear: u64) {
        let page = linear & PAGE_MASK;
        self.table.flush_page(&mut self.frame, page, false);
        self.others().for_each(|table| table.defer_watch(page));
        // The translation itself, and lookups that depend on it, stay valid.
        self.frame.unpin_page(page);
    }

    /// Removes the translations of the current address space that are not global.
    pub(crate) fn flush_local(&mut self) {
        self.translations.clear_current();
        self.empty_local();
    }

    /// Empties the tables of the current address space, except for global entries.
    fn empty_local(&mut self) {
        self.table.flush_local(&mut self.frame);
        self.fetch_pages.revoke_local(&mut self.frame, |_| {});
        self.stats.flushes += 1;
        self.changed();
    }

    /// Changes from one PCID to another; with `keep`, the translations of the new one are still
    /// valid.
    pub(crate) fn switch_pcid(&mut self, left: u16, entered: u16, keep: bool) {
        if left == entered {
            if !keep {
                self.flush_local();
            }
            return;
        }
        if let Some(forgotten) = self.translations.switch_pcid(left, entered, keep) {
            self.release_table(forgotten);
        }
        let known = self.away.iter().position(|t| t.pcid == Some(entered));
        let Some(at) = known.or_else(|| self.room(keep)) else {
            return self.empty_local();
        };
        let mut table = self.away.remove(at);
        if known.is_none() || !keep {
            table.flush_pcid();
        }
        self.table.pcid = Some(left);
        let fetch_pages = &mut self.table.fetch_pages;
        self.fetch_pages
            .revoke_local(&mut self.frame, |fetch_page| fetch_pages.push(fetch_page));
        self.away.push(std::mem::replace(&mut self.table, table));
        self.frame.show(self.table.view);
        self.table.catch_up(&mut self.frame);
        for fetch_page in self.table.fetch_pages.drain(..) {
            self.fetch_pages
                .allow_fetch(&mut self.frame, fetch_page, || false);
        }
        self.epoch += 1;
    }

    /// Finds a table for an address space that has none. A new space gets the table of the space
    /// left last: its global entries were used a moment ago, and a process that ends is often
    /// followed by another. If the guest indicates that the space `returns`, its table was reused
    /// too early, and it gets an unused or a new one if possible. `None` if the host refuses the
    /// memory for a second table.
    fn room(&mut self, returns: bool) -> Option<usize> {
        if returns && let Some(unused) = self.away.iter().rposition(|t| t.pcid.is_none()) {
            return Some(unused);
        }
        let count = self.away.len();
        let grows = count == 0 || returns && count + 1 < SPACES_MAX;
        if grows && self.add_table() {
            return Some(count);
        }
        let place = if returns { 0 } else { count.saturating_sub(1) };
        (place < count).then_some(place)
    }

    /// Adds a table for another address space; returns whether the host has allocated the memory.
    fn add_table(&mut self) -> bool {
        let is_there = self.frame.add_view().is_ok();
        if is_there {
            self.away.push(Table::new(&mut self.frame));
            self.frame.show(self.table.view);
        }
        is_there
    }

    /// Whether the guest has ever changed its address space.
    pub(crate) fn has_spaces(&self) -> bool {
        !self.away.is_empty()
    }

    /// Allocates all tables in advance, since each takes the host a while.
    pub(crate) fn expect_spaces(&mut self) {
        while self.away.len() + 1 < SPACES_MAX && self.add_table() {}
    }

    /// Removes the translations of a PCID that is not the current one.
    pub(crate) fn flush_pcid(&mut self, pcid: u16) {
        self.translations.flush_pcid(pcid);
        self.release_table(pcid);
    }

    fn release_table(&mut self, pcid: u16) {
        let kept = self.away.iter_mut().find(|t| t.pcid == Some(pcid));
        if let Some(table) = kept {
            table.flush_pcid();
        }
    }

    /// Removes the translations of all PCIDs but the current one.
    pub(crate) fn flush_all_pcids(&mut self) {
        self.translations.flush_all_pcids();
        self.away.iter_mut().for_each(Table::flush_pcid);
    }

    /// Call after every removal of translations.
    fn changed(&mut self) {
        self.frame.unpin();
        self.epoch += 1;
    }

    /// INVLPG: removes the guest's page around `linear`, of any size, from every bank.
    pub(crate) fn flush_page(&mut self, linear: u64) {
        for part in self.translations.take_large(linear) {
            self.remove_page(part);
        }
        self.remove_page(linear & PAGE_MASK);
        self.changed();
    }

    fn remove_page(&mut self, page: u64) {
        self.translations.remove(page);
        self.table.flush_page(&mut self.frame, page, false);
        for table in &mut self.away {
            table.defer_page_flush(page);
        }
        self.fetch_pages.revoke_page(&mut self.frame, page);
    }

    /// Removes the write permission from every entry of the guest-physical page `gpa`, after code
    /// was found there.
    pub(crate) fn protect(&mut self, gpa: u64) {
        let page = gpa & PAGE_MASK;
        self.protections += 1;
        self.frame.unpin();
        self.table.protect(&mut self.frame, &[page]);
        for table in self.others() {
            table.defer_protect(page);
        }
    }

    /// Removes the write permission from every entry.
    pub(crate) fn protect_all(&mut self) {
        self.protections += 1;
        self.frame.unpin();
        self.table.protect_all(&mut self.frame);
        self.others().for_each(Table::defer_protect_all);
    }
}

#[inline(always)]
pub(crate) fn slot(bank: Bank, linear: u64) -> usize {
    (bank as usize) * SETS + ((linear >> 12) as usize & (SETS - 1))
}

#[cfg(test)]
mod tests;
