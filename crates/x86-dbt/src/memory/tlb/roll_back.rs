//! Restores the TLB of a processor that is restored to the same state again: only translations that
//! have changed since are replaced, and all data derived from the others is kept.

use rustc_hash::FxHashSet;

use super::Tlb;
use super::saved::{SavedSpace, SavedTlb, roll_back};
use crate::memory::layout::FetchPageId;
use crate::memory::pages::PAGE_MASK;
use crate::memory::translations::Pages;

impl Tlb {
    /// Restores translations to `saved`, the state at which their
    /// [changes](super::Translations::begin_changes) began, and changes from one PCID to another.
    /// The changes of global ones must [be
    /// known](crate::memory::translations::Pages::has_change_log).
    pub(crate) fn roll_back(&mut self, saved: &SavedTlb, (left, pcid): (u16, u16)) {
        self.switch_pcid(left, pcid, true);
        let global = roll_back(&mut self.translations.global, &saved.global).unwrap_or_default();
        let here = roll_back(&mut self.translations.here, &saved.present);
        let is_changed = !global.is_empty() || here.as_ref().is_none_or(|keys| !keys.is_empty());
        if here.is_none() {
            self.empty_local();
        }
        for page in pages(&global).chain(pages(here.as_deref().unwrap_or_default())) {
            self.table.flush_page(&mut self.frame, page, false);
            self.fetch_pages.revoke_page(&mut self.frame, page);
        }
        self.roll_back_inactive(saved, &global);
        if is_changed {
            self.changed();
        }
    }

    /// Like `roll_back`, for inactive address spaces; their tables apply the changes later.
    /// `global` are the changed global pages.
    fn roll_back_inactive(&mut self, saved: &SavedTlb, global: &[u64]) {
        let mut away = std::mem::take(&mut self.translations.away);
        let mut changes = Vec::with_capacity(saved.others.len());
        for SavedSpace { pcid, translations } in &saved.others {
            let place = away.iter().position(|(known, _)| known == pcid);
            let mut pages = place.map_or_else(Pages::default, |at| away.swap_remove(at).1);
            changes.push((*pcid, roll_back(&mut pages, translations)));
            self.translations.away.push((*pcid, pages));
        }
        for table in &mut self.away {
            let of = |(pcid, _): &&(u16, _)| table.pcid == Some(*pcid);
            // A table may have no address space, and a restored address space may have had no
            // table.
            let Some((_, Some(local))) = changes.iter().find(of) else {
                table.flush_pcid();
                pages(global).for_each(|page| table.defer_page_flush(page));
                continue;
            };
            let both = || pages(global).chain(pages(local));
            both().for_each(|page| table.defer_watch(page));
            let numbers = both().flat_map(|page| self.fetch_pages.numbers(page));
            let gone: FxHashSet<FetchPageId> = numbers.collect();
            if !gone.is_empty() {
                table.fetch_pages.retain(|number| !gone.contains(number));
            }
        }
    }
}

/// The linear pages in keys of translations.
fn pages(keys: &[u64]) -> impl Iterator<Item = u64> {
    keys.iter().map(|key| key & PAGE_MASK)
}
