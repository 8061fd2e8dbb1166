//! The software TLB: a [`Table`] for each recently used address space.
//!
//! The guest cannot observe this TLB: it is a cache of [`Translations`].
//!
//! An entry has one tag per kind of access, which holds the page's linear address if that access is
//! permitted. A single comparison therefore checks both the page and the permission.
//!
//! Translated code finds the entries at fixed offsets from RSP. Switching to a different PCID
//! (Intel SDM volume 3, 4.10.1) only changes RSP, and copies no entries.

mod asid_context;
mod roll_back;
pub(crate) mod saved;

use std::ops::AddAssign;

use rustc_hash::FxHashSet;

use super::fetch_pages::{FetchPage, FetchPages};
use super::frame::Frame;
use super::layout::{Bank, ENTRIES, Entry, FetchPageId, SETS};
use super::pages::PAGE_MASK;
use super::ram::HostPage;
use super::table::{PhysicalPage, Table, invalid_tag};
use super::translations::{RequiredFlush, SPACES_MAX, Translation, Translations};
pub(crate) use asid_context::{AsidContext, CACHED_ASIDS_MAX, InactiveAsid, Rights};

/// Number of second-way hits after which the two ways are swapped. The delay keeps two alternating
/// pages from being swapped on every access.
const PROMOTE_AFTER_HITS: i64 = 16;

/// A translation with the permissions that the fast path may use.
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
    inactive: Vec<Table>,
    /// The state of inactive ASIDs, least recently used first.
    #[expect(
        clippy::vec_box,
        reason = "the contexts are reordered at each VM entry and exit"
    )]
    inactive_asids: Vec<Box<AsidContext>>,
    /// Empty ASID contexts, kept to reuse their memory.
    #[expect(clippy::vec_box, reason = "shares its boxes with `inactive_asids`")]
    spare_contexts: Vec<Box<AsidContext>>,
    /// Incremented whenever a translation may have been removed. Caches that are keyed by linear
    /// address use it to detect stale entries.
    pub(crate) epoch: u64,
    /// Counts removals of write permissions.
    pub(crate) write_protect_count: u64,
    /// Pages with translated code, and the permission to fetch from them.
    fetch_pages: FetchPages,
    pub(crate) stats: TlbCounters,
}

/// Event counters of the TLB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TlbCounters {
    /// Number of page walk results that were cached.
    pub fills: u64,
    /// Hits in the second way.
    pub second_way_hits: u64,
    /// Number of flushes of all entries or of all non-global entries.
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
    pub(crate) fn new(mut frame: Frame) -> Self {
        Self {
            translations: Translations::default(),
            table: Table::new(&mut frame),
            frame,
            inactive: Vec::new(),
            inactive_asids: Vec::new(),
            spare_contexts: Vec::new(),
            epoch: 1,
            write_protect_count: 0,
            fetch_pages: FetchPages::default(),
            stats: TlbCounters::default(),
        }
    }

    #[inline(always)]
    pub(crate) fn entry(&self, bank: Bank, linear: u64) -> &Entry {
        &self.frame.entries()[slot(bank, linear) & (ENTRIES - 1)]
    }

    /// Returns the guest-physical address of `linear`, which must hit in the first way.
    pub(crate) fn physical(&self, bank: Bank, linear: u64) -> u64 {
        self.table.physical(slot(bank, linear)).page() | (linear & !PAGE_MASK)
    }

    /// Returns the guest-physical address from which code at `linear` is fetched, if it is in the
    /// first way.
    pub(crate) fn fetch_address(&self, bank: Bank, linear: u64) -> Option<u64> {
        let hit = self.entry(bank, linear).fetch == linear & PAGE_MASK;
        hit.then(|| self.physical(bank, linear))
    }

    /// Caches a page walk's result for `linear`, replacing `old`. Returns whether that required a
    /// flush.
    pub(crate) fn cache_translation(
        &mut self,
        (bank, linear): (Bank, u64),
        old: Option<Translation>,
        translation: Translation,
    ) -> bool {
        let required_flush = self.translations.required_flush(old, translation);
        match required_flush {
            RequiredFlush::None => {}
            RequiredFlush::Page => {
                self.remove_page(linear & PAGE_MASK);
                self.advance_epoch();
            }
            RequiredFlush::Everything => self.flush(),
        }
        self.translations.insert(bank, linear, translation);
        self.stats.fills += 1;
        required_flush != RequiredFlush::None
    }

    /// Returns the ID of a code page, assigning a new ID if necessary. Returns `None` if all IDs
    /// are in use.
    pub(crate) fn fetch_page(&mut self, fetch_page: FetchPage) -> Option<FetchPageId> {
        self.fetch_pages.get_or_assign_id(fetch_page)
    }

    /// Moves code pages by `by` bytes in the linear address space. Each item of `pages` holds a
    /// page's guest-physical address and its old linear address.
    pub(crate) fn move_fetch_pages(&mut self, pages: impl Iterator<Item = (u64, u64)>, by: u64) {
        let mut moved = FxHashSet::default();
        for (gpa, from) in pages {
            let addresses = (from, from.wrapping_add(by));
            self.fetch_pages
                .move_page(&mut self.frame, gpa, addresses, |id| {
                    moved.insert(id);
                });
        }
        for table in self.inactive_tables() {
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
            let cached = translations.get(bank, linear);
            cached.is_some_and(|cached| cached.has(Translation::GLOBAL))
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
    pub(crate) fn clear_fetch_pages(&mut self) {
        self.revoke_fetch_pages();
        self.fetch_pages.clear();
    }

    /// Makes translated code exit at its next jump to another page, in every address space.
    pub(crate) fn revoke_fetch_pages(&mut self) {
        self.fetch_pages.revoke_all(&mut self.frame);
        for table in self.inactive_tables() {
            table.fetch_pages.clear();
        }
        self.clear_presence();
    }

    /// Moves the entry for `linear` from the second way to the first. Returns whether it was found.
    pub(crate) fn promote(&mut self, bank: Bank, linear: u64) -> bool {
        let (slot, page) = (slot(bank, linear), linear & PAGE_MASK);
        let found = self.table.promote(&mut self.frame, slot, page);
        if found {
            self.frame.header().promote_after = PROMOTE_AFTER_HITS;
            self.stats.second_way_hits += 1;
        }
        found
    }

    pub(crate) fn fill(&mut self, bank: Bank, fill: Fill, host: HostPage) {
        let page = fill.linear & PAGE_MASK;
        let slot = slot(bank, page);
        let tag = |allowed| if allowed { page } else { invalid_tag(slot) };
        let entry = Entry {
            read: tag(fill.read),
            write: tag(fill.write),
            fetch: tag(fill.fetch),
            host,
        };
        let physical = PhysicalPage::new(fill.gpa, fill.global);
        self.table
            .insert(&mut self.frame, slot, page, (entry, physical));
    }

    /// Removes all translations.
    pub(crate) fn flush(&mut self) {
        self.translations.clear();
        self.table.flush(&mut self.frame);
        self.fetch_pages.revoke_all(&mut self.frame);
        self.inactive.iter_mut().for_each(Table::defer_flush);
        self.stats.flushes += 1;
        self.advance_epoch();
    }

    /// Empties the soft TLB tables so that their permissions are recomputed. The cached page walk
    /// results are kept, so refilling the tables needs no walks.
    pub(crate) fn clear_entries(&mut self) {
        self.table.flush(&mut self.frame);
        self.inactive_tables().for_each(Table::defer_flush);
        self.advance_epoch();
    }

    /// Like `clear_entries`, for one page in every bank.
    pub(crate) fn invalidate_page(&mut self, linear: u64) {
        let page = linear & PAGE_MASK;
        self.table.flush_page(&mut self.frame, page, false);
        self.inactive_tables()
            .for_each(|table| table.defer_page_eviction(page));
        // The translation itself, and lookups that depend on it, stay valid.
        self.frame.unpin_page(page);
    }

    /// Removes the translations of the current address space that are not global.
    pub(crate) fn flush_non_global(&mut self) {
        self.translations.clear_current();
        self.clear_non_global_entries();
    }

    /// Empties the tables of the current address space, except for global entries.
    fn clear_non_global_entries(&mut self) {
        self.table.flush_non_global(&mut self.frame);
        self.fetch_pages.revoke_non_global(&mut self.frame, |_| {});
        self.stats.flushes += 1;
        self.advance_epoch();
    }

    /// Switches to another PCID. With `no_flush`, its cached translations stay valid.
    pub(crate) fn switch_pcid(&mut self, previous: u16, next: u16, no_flush: bool) {
        if previous == next {
            if !no_flush {
                self.flush_non_global();
            }
            return;
        }
        if let Some(evicted) = self.translations.switch_pcid(previous, next, no_flush) {
            self.release_table(evicted);
        }
        let cached = self.inactive.iter().position(|t| t.pcid == Some(next));
        let Some(at) = cached.or_else(|| self.select_table(no_flush)) else {
            return self.clear_non_global_entries();
        };
        let mut table = self.inactive.remove(at);
        if cached.is_none() || !no_flush {
            table.flush_pcid();
        }
        self.table.pcid = Some(previous);
        let fetch_pages = &mut self.table.fetch_pages;
        self.fetch_pages
            .revoke_non_global(&mut self.frame, |fetch_page| fetch_pages.push(fetch_page));
        self.inactive
            .push(std::mem::replace(&mut self.table, table));
        // Selecting another view switches all TLB entries at once, without copying them.
        self.frame.select_view(self.table.view);
        self.table.apply_deferred(&mut self.frame);
        for fetch_page in self.table.fetch_pages.drain(..) {
            self.fetch_pages
                .allow_fetch(&mut self.frame, fetch_page, || false);
        }
        self.epoch += 1;
    }

    /// Selects a table for a PCID that has none. Returns `None` if a second table cannot be
    /// allocated.
    ///
    /// A new address space reuses the most recently used inactive table, whose global entries are
    /// still warm. If the address space `is_revisited`, its table was evicted too early, so it gets
    /// an unused or new table if possible.
    fn select_table(&mut self, is_revisited: bool) -> Option<usize> {
        if is_revisited && let Some(unused) = self.inactive.iter().rposition(|t| t.pcid.is_none()) {
            return Some(unused);
        }
        let count = self.inactive.len();
        let grows = count == 0 || is_revisited && count + 1 < SPACES_MAX;
        if grows && self.add_table() {
            return Some(count);
        }
        let index = if is_revisited {
            0
        } else {
            count.saturating_sub(1)
        };
        (index < count).then_some(index)
    }

    /// Adds a table for one more address space. Returns `false` if the host cannot allocate the
    /// memory.
    fn add_table(&mut self) -> bool {
        let is_present = self.frame.add_view().is_ok();
        if is_present {
            self.inactive.push(Table::new(&mut self.frame));
            self.frame.select_view(self.table.view);
        }
        is_present
    }

    /// Returns whether the guest has ever changed its address space.
    pub(crate) fn has_switched_address_space(&self) -> bool {
        !self.inactive.is_empty()
    }

    /// Allocates all tables in advance, to keep the cost out of context switches.
    pub(crate) fn preallocate_tables(&mut self) {
        while self.inactive.len() + 1 < SPACES_MAX && self.add_table() {}
    }

    /// Removes the translations of a PCID that is not the current one.
    pub(crate) fn flush_pcid(&mut self, pcid: u16) {
        self.translations.flush_pcid(pcid);
        self.release_table(pcid);
    }

    fn release_table(&mut self, pcid: u16) {
        let cached = self.inactive.iter_mut().find(|t| t.pcid == Some(pcid));
        if let Some(table) = cached {
            table.flush_pcid();
        }
    }

    /// Removes the translations of all PCIDs but the current one.
    pub(crate) fn flush_all_pcids(&mut self) {
        self.translations.flush_all_pcids();
        self.inactive.iter_mut().for_each(Table::flush_pcid);
    }

    /// Invalidates all caches derived from the TLB. Call after removing a translation.
    fn advance_epoch(&mut self) {
        self.frame.unpin();
        self.epoch += 1;
    }

    /// Implements INVLPG. Removes the guest page that contains `linear` from every bank, regardless
    /// of the page's size.
    pub(crate) fn flush_page(&mut self, linear: u64) {
        for part in self.translations.take_large_page_parts(linear) {
            self.remove_page(part);
        }
        self.remove_page(linear & PAGE_MASK);
        self.advance_epoch();
    }

    fn remove_page(&mut self, page: u64) {
        self.translations.remove(page);
        self.table.flush_page(&mut self.frame, page, false);
        for table in &mut self.inactive {
            table.defer_page_flush(page);
        }
        self.fetch_pages.revoke_page(&mut self.frame, page);
    }

    /// Write-protects every entry that maps the guest-physical page `gpa`. This is needed once code
    /// has been decoded from the page.
    pub(crate) fn protect(&mut self, gpa: u64) {
        let page = gpa & PAGE_MASK;
        self.write_protect_count += 1;
        self.frame.unpin();
        self.table.protect(&mut self.frame, &[page]);
        for table in self.inactive_tables() {
            table.defer_protect(page);
        }
    }

    /// Removes the permission to write to the data on pages with code.
    #[inline]
    pub(crate) fn close_windows(&mut self) {
        self.write_protect_count += u64::from(self.frame.close_windows());
    }

    /// Removes the write permission from every entry.
    pub(crate) fn protect_all(&mut self) {
        self.write_protect_count += 1;
        self.frame.unpin();
        self.table.protect_all(&mut self.frame);
        self.inactive_tables().for_each(Table::defer_protect_all);
    }
}

#[inline(always)]
pub(crate) fn slot(bank: Bank, linear: u64) -> usize {
    (bank as usize) * SETS + ((linear >> 12) as usize & (SETS - 1))
}

#[cfg(test)]
mod tests;
