//! The software TLB: a [`Table`] for each recently used address space.
//!
//! The guest cannot observe it: it is a cache of [`Translations`].
//!
//! A tag is a linear page number shifted up, so that one comparison is the whole permission check:
//! an entry whose page may not be written simply has no write tag. Translated code finds the
//! entries at fixed distances from RSP, so that changing RSP selects another address space, by PCID
//! (Intel SDM volume 3, 4.10.1), and nothing is copied.

mod asid_context;
mod put_back;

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
pub(crate) use asid_context::{AsidContext, Left, Rights, WORLDS_MAX};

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
    /// Those of other address spaces, least recently used first.
    away: Vec<Table>,
    /// Other ASIDs, likewise.
    #[expect(clippy::vec_box, reason = "they change places at each world switch")]
    worlds: Vec<Box<AsidContext>>,
    /// Empty ones, whose memory is reused.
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
            Change::Page => self.flush_page(linear),
            Change::Everything => self.flush(),
        }
        self.translations.insert(bank, linear, translation);
        self.stats.fills += 1;
        change != Change::None
    }

    /// The number of a page that code is translated for; `None` if there are too many.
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
            self.revoke_elsewhere(id);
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

    /// Likewise for all code that was translated for the page which `translation` maps at `linear`.
    pub(crate) fn allow_fetches(&mut self, bank: Bank, linear: u64, translation: Translation) {
        for can_move in [false, true] {
            let page = FetchPage::new((linear, can_move), translation.gpa(), bank);
            if let Some(number) = self.fetch_pages.find(page) {
                let is_global = || translation.has(Translation::GLOBAL);
                (self.fetch_pages).allow_fetch(&mut self.frame, number, is_global);
            }
        }
    }

    /// Forgets the numbers of pages; no translated code may remain.
    pub(crate) fn forget_fetch_pages(&mut self) {
        self.fetch_pages.clear(&mut self.frame);
        for table in self.others() {
            table.fetch_pages.clear();
        }
        self.forget_presence();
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
        self.away.iter_mut().for_each(Table::miss_flush);
        self.stats.flushes += 1;
        self.changed();
    }

    /// Empties the tables, which fill again without page walks, to change their tags.
    pub(crate) fn forget_entries(&mut self) {
        self.table.flush(&mut self.frame);
        self.others().for_each(Table::miss_flush);
        self.changed();
    }

    /// The same for one page in every bank.
    pub(crate) fn forget_page(&mut self, linear: u64) {
        let page = linear & PAGE_MASK;
        self.table.flush_page(&mut self.frame, page, false);
        self.others().for_each(|table| table.miss_watch(page));
        // The translation itself, and lookups that depend on it, stay valid.
        self.frame.unpin_page(page);
    }

    /// Removes the translations of the current address space that are not global.
    pub(crate) fn flush_local(&mut self) {
        self.translations.clear_here();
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
    pub(crate) fn change_space(&mut self, left: u16, entered: u16, keep: bool) {
        if left == entered {
            if !keep {
                self.flush_local();
            }
            return;
        }
        if let Some(forgotten) = self.translations.change_space(left, entered, keep) {
            self.forget_table(forgotten);
        }
        let known = self.away.iter().position(|t| t.pcid == Some(entered));
        let Some(at) = known.or_else(|| self.room(keep)) else {
            return self.empty_local();
        };
        let mut table = self.away.remove(at);
        if known.is_none() || !keep {
            table.forget_space();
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
    /// too early, and another is allocated if possible. `None` if the host refuses the memory for a
    /// second table.
    fn room(&mut self, returns: bool) -> Option<usize> {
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
    pub(crate) fn forget_space(&mut self, pcid: u16) {
        self.translations.forget_space(pcid);
        self.forget_table(pcid);
    }

    fn forget_table(&mut self, pcid: u16) {
        let kept = self.away.iter_mut().find(|t| t.pcid == Some(pcid));
        if let Some(table) = kept {
            table.forget_space();
        }
    }

    /// Removes the translations of all PCIDs but the current one.
    pub(crate) fn forget_spaces(&mut self) {
        self.translations.forget_spaces();
        self.away.iter_mut().for_each(Table::forget_space);
    }

    /// Must follow every removal of translations.
    fn changed(&mut self) {
        self.frame.unpin();
        self.epoch += 1;
    }

    /// INVLPG: removes one page from every bank.
    pub(crate) fn flush_page(&mut self, linear: u64) {
        let page = linear & PAGE_MASK;
        self.translations.remove(page);
        self.table.flush_page(&mut self.frame, page, false);
        for table in &mut self.away {
            table.miss_page(page);
        }
        self.fetch_pages.revoke_page(&mut self.frame, page);
        self.changed();
    }

    /// Removes the write permission from every entry of the guest-physical page `gpa`, after code
    /// was found there.
    pub(crate) fn protect(&mut self, gpa: u64) {
        let page = gpa & PAGE_MASK;
        self.protections += 1;
        self.frame.unpin();
        self.table.protect(&mut self.frame, &[page]);
        for table in self.others() {
            table.miss_protection(page);
        }
    }

    /// Removes the write permission from every entry.
    pub(crate) fn protect_all(&mut self) {
        self.protections += 1;
        self.frame.unpin();
        self.table.protect_all(&mut self.frame);
        self.others().for_each(Table::miss_protections);
    }
}

#[inline(always)]
pub(crate) fn slot(bank: Bank, linear: u64) -> usize {
    (bank as usize) * SETS + ((linear >> 12) as usize & (SETS - 1))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use rustc_hash::FxHashMap;

    use super::*;

    fn fill(linear: u64, global: bool) -> Fill {
        Fill {
            linear,
            gpa: 0x5000,
            read: true,
            write: true,
            fetch: false,
            global,
        }
    }

    fn context() -> guest_paging::x86::Context {
        use guest_paging::x86::{Context, Registers};
        let cpuid = crate::Cpuid::new(crate::Vendor::Amd, crate::Features::ALL, 0);
        Context::new(&cpuid.processor(), &Registers::default())
    }

    fn readable(tlb: &Tlb, linear: u64) -> bool {
        tlb.entry(Bank::Supervisor, linear).read == linear & PAGE_MASK
    }

    #[test]
    fn two_aliasing_pages_stay_both() {
        let mut tlb = Tlb::new().unwrap();
        let (a, b) = (0x1000, 0x1000 + 4096 * SETS as u64);
        tlb.fill(Bank::Supervisor, fill(a, false), HostPage::NONE);
        tlb.fill(Bank::Supervisor, fill(b, false), HostPage::NONE);
        assert!(readable(&tlb, b) && !readable(&tlb, a));
        assert!(tlb.promote(Bank::Supervisor, a) && readable(&tlb, a));
        assert!(tlb.promote(Bank::Supervisor, b) && readable(&tlb, b));
    }

    #[test]
    fn a_flush_keeps_global_entries_when_asked() {
        let mut tlb = Tlb::new().unwrap();
        tlb.fill(Bank::Supervisor, fill(0x1000, true), HostPage::NONE);
        tlb.fill(Bank::Supervisor, fill(0x2000, false), HostPage::NONE);
        tlb.flush_local();
        assert!(readable(&tlb, 0x1000) && !readable(&tlb, 0x2000));
        tlb.flush();
        assert!(!readable(&tlb, 0x1000));
    }

    #[test]
    fn a_page_that_is_watched_is_looked_at_in_each_address_space() {
        let mut tlb = Tlb::new().unwrap();
        for (left, entered) in [(0, 1), (1, 2), (2, 1)] {
            tlb.fill(Bank::User, fill(0x1000, false), HostPage::NONE);
            tlb.change_space(left, entered, true);
        }
        let is_known = |tlb: &Tlb| tlb.entry(Bank::User, 0x1000).write == 0x1000;
        assert!(is_known(&tlb));
        tlb.forget_page(0x1000);
        for (left, entered) in [(1, 2), (2, 0), (0, 1)] {
            tlb.change_space(left, entered, true);
            assert!(!is_known(&tlb), "in space {entered}");
        }
    }

    #[test]
    fn invalidating_a_page_again_and_again_takes_no_more_memory() {
        let mut tlb = Tlb::new().unwrap();
        for _ in 0..10 * ENTRIES {
            tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
            tlb.flush_page(0x1000);
        }
        assert_eq!(tlb.table.filled(), 1);
    }

    #[test]
    fn protecting_a_page_takes_only_its_write_tag() {
        let mut tlb = Tlb::new().unwrap();
        tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
        tlb.protect(0x5123);
        assert!(readable(&tlb, 0x1000));
        assert_ne!(tlb.entry(Bank::Supervisor, 0x1000).write, 0x1000);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Fill(Fill),
        Enter {
            pcid: u16,
            keep: bool,
        },
        /// VMRUN or #VMEXIT.
        EnterWorld(u32),
        FlushPageOf {
            asid: u32,
            page: u64,
        },
        ForgetWorlds,
        FlushPage(u64),
        FlushLocal,
        ForgetSpace(u16),
        ForgetSpaces,
        Protect(u64),
        Flush,
    }

    fn step() -> impl Strategy<Value = Step> {
        // Three pages of two slots.
        let page = || prop::sample::select(vec![0x1000u64, 0x2000, 0x1000 + 4096 * SETS as u64]);
        let gpa = || (0..3u64).prop_map(|page| page << 12);
        let pcid = || 0..12u16;
        let filled = (page(), gpa(), any::<[bool; 2]>());
        prop_oneof![
            8 => filled.prop_map(|(linear, gpa, [write, global])| {
                Step::Fill(Fill { linear, gpa, write, ..fill(linear, global) })
            }),
            6 => (pcid(), prop::bool::weighted(0.8)).prop_map(|(pcid, keep)| Step::Enter { pcid, keep }),
            4 => (0..6u32).prop_map(Step::EnterWorld),
            1 => (0..6u32, page()).prop_map(|(asid, page)| Step::FlushPageOf { asid, page }),
            1 => Just(Step::ForgetWorlds),
            2 => page().prop_map(Step::FlushPage),
            1 => Just(Step::FlushLocal),
            1 => pcid().prop_map(Step::ForgetSpace),
            1 => Just(Step::ForgetSpaces),
            2 => gpa().prop_map(Step::Protect),
            1 => Just(Step::Flush),
        ]
    }

    proptest! {
        /// Each entry of the TLB was inserted for this address space, or for all, and was not
        /// removed since.
        #[test]
        fn nothing_outlives_its_invalidation(steps in vec(step(), 1..80)) {
            let mut tlb = Tlb::new().unwrap();
            let mut valid: Vec<(u16, Fill)> = Vec::new();
            let mut here = 0;
            let (mut asid, mut context) = (0, context());
            // The entries of other worlds, with the PCID in which each was left.
            let mut others: FxHashMap<u32, Vec<(u16, Fill)>> = FxHashMap::default();
            for step in steps {
                match step {
                    Step::Fill(fill) => {
                        tlb.fill(Bank::Supervisor, fill, HostPage::NONE);
                        valid.push((here, fill));
                    }
                    Step::EnterWorld(entered) if entered == asid => {}
                    Step::EnterWorld(entered) => {
                        let left = Left { asid, pcid: here, ..Left::nowhere() };
                        others.insert(asid, std::mem::take(&mut valid));
                        let was = tlb.change_world(left, entered, &mut context);
                        if let Some((was, _)) = was {
                            prop_assert_eq!(was.asid, entered);
                            here = was.pcid;
                            valid = others.remove(&entered).unwrap_or_default();
                        } else {
                            here = 0;
                            others.remove(&entered);
                        }
                        asid = entered;
                    }
                    Step::FlushPageOf { asid: of, page } if of != asid => {
                        let space = tlb.worlds().find(|world| world.left.asid == of);
                        let space = space.map(|world| world.left.pcid);
                        tlb.forget_page_of(of, page);
                        if let Some(known) = others.get_mut(&of) {
                            known.retain(|(in_space, fill)| {
                                fill.linear != page || Some(*in_space) != space && !fill.global
                            });
                        }
                    }
                    Step::FlushPageOf { .. } => {}
                    Step::ForgetWorlds => {
                        tlb.forget_worlds();
                        others.values_mut().for_each(Vec::clear);
                    }
                    Step::Enter { pcid, keep } => {
                        tlb.change_space(here, pcid, keep);
                        here = pcid;
                        valid.retain(|(of, fill)| keep || *of != pcid || fill.global);
                    }
                    Step::FlushPage(page) => {
                        tlb.flush_page(page);
                        valid.retain(|(of, fill)| fill.linear != page || *of != here && !fill.global);
                    }
                    Step::FlushLocal => {
                        tlb.flush_local();
                        valid.retain(|(of, fill)| *of != here || fill.global);
                    }
                    Step::ForgetSpace(pcid) if pcid != here => {
                        tlb.forget_space(pcid);
                        valid.retain(|(of, fill)| *of != pcid || fill.global);
                    }
                    Step::ForgetSpace(_) => {}
                    Step::ForgetSpaces => {
                        tlb.forget_spaces();
                        valid.retain(|(of, fill)| *of == here || fill.global);
                    }
                    Step::Protect(gpa) => {
                        tlb.protect(gpa);
                        for (_, fill) in others.values_mut().flatten().chain(&mut valid) {
                            fill.write &= fill.gpa != gpa;
                        }
                    }
                    Step::Flush => {
                        tlb.flush();
                        valid.clear();
                    }
                }
                for page in [0x1000, 0x2000, 0x1000 + 4096 * SETS as u64] {
                    // Checks both ways.
                    for _ in 0..2 {
                        let entry = *tlb.entry(Bank::Supervisor, page);
                        let gpa = tlb.physical(Bank::Supervisor, page);
                        let is_valid = |write: bool| valid.iter().any(|(of, fill)| {
                            (*of == here || fill.global) && (fill.linear, fill.gpa) == (page, gpa) && fill.write >= write
                        });
                        prop_assert!(entry.read != page || is_valid(false), "{page:#x} is read");
                        prop_assert!(entry.write != page || is_valid(true), "{page:#x} is written");
                        tlb.promote(Bank::Supervisor, page);
                    }
                }
            }
        }
    }

    #[test]
    fn address_spaces_that_take_turns_are_all_kept() {
        let mut tlb = Tlb::new().unwrap();
        let turn = |from: u16| (from, (from + 1) % 6);
        let mut refills = 0;
        for round in 0..10 {
            for (left, entered) in (0..6).map(turn) {
                tlb.change_space(left, entered, round > 0);
                if !readable(&tlb, 0x1000) {
                    tlb.fill(Bank::Supervisor, fill(0x1000, false), HostPage::NONE);
                    refills += usize::from(round > 3);
                }
            }
        }
        assert_eq!(refills, 0);
    }
}
