//! The TLB by ASID: each ASID has its own translations (including global ones), tables, and pages
//! with code, so that VMRUN and #VMEXIT flush nothing. AMD APM volume 2, 15.16.

use guest_paging::x86::Context;

use super::Tlb;
use crate::memory::fetch_pages::Presence;
use crate::memory::layout::FetchPageId;
use crate::memory::pages::PAGE_MASK;
use crate::memory::table::Table;
use crate::memory::translations::Translations;

/// Number of ASIDs whose translations are kept, including the current one; the least recently used
/// is replaced. Hypervisors without flushes by ASID switch to a new one instead, and do not return
/// to the old.
pub(crate) const WORLDS_MAX: usize = 4;

/// The state that translations depend on in addition to the page tables: if it is the same as when
/// an ASID was left, its translations are still valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Rights {
    pub(crate) cr0: u64,
    pub(crate) cr4: u64,
    pub(crate) efer: u64,
    pub(crate) pkru: u32,
    pub(crate) pkrs: u32,
    pub(crate) has_nested_paging: bool,
}

/// The state of an ASID when it was left.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InactiveAsid {
    pub(crate) asid: u32,
    pub(crate) pcid: u16,
    pub(crate) rights: Rights,
}

impl InactiveAsid {
    /// The initial state of an ASID that was never entered.
    pub(crate) fn nowhere() -> Self {
        Self {
            asid: u32::MAX,
            pcid: 0,
            rights: Rights::default(),
        }
    }
}

/// The TLB's data for an ASID that is not the current one.
pub(crate) struct AsidContext {
    pub(crate) left: InactiveAsid,
    /// The page walk context when the ASID was left; `None` after a restore.
    context: Option<Context>,
    pub(crate) translations: Translations,
    /// The TLB table of the PCID that was current when the ASID was left.
    table: Table,
    away: Vec<Table>,
    presence: Presence,
}

impl AsidContext {
    fn tables(&mut self) -> impl Iterator<Item = &mut Table> {
        std::iter::once(&mut self.table).chain(&mut self.away)
    }

    /// Drops all cached data of this ASID.
    fn forget(&mut self) {
        self.translations.clear();
        self.tables().for_each(Table::defer_flush);
        self.presence.clear();
    }
}

impl Tlb {
    /// The tables that are not in use, of this ASID and all others.
    pub(super) fn others(&mut self) -> impl Iterator<Item = &mut Table> {
        let worlds = self.worlds.iter_mut().flat_map(|world| world.tables());
        self.away.iter_mut().chain(worlds)
    }

    /// Changes from one ASID to another; returns the state in which that was left, and whether
    /// `context` is still the same. `None` if nothing is cached for it.
    pub(crate) fn switch_asid(
        &mut self,
        left: InactiveAsid,
        entered: u32,
        context: &mut Context,
    ) -> Option<(InactiveAsid, bool)> {
        let known = self.position(entered);
        let place = known.or_else(|| self.evict_asid());
        let Some(place) = place else {
            // The host refuses the memory for another table, so the current one is flushed and
            // reused.
            self.flush();
            return None;
        };
        let mut world = self.worlds.remove(place);
        if known.is_none() {
            world.forget();
        }
        let was = std::mem::replace(&mut world.left, left);
        let has_context = match &mut world.context {
            Some(known) => {
                std::mem::swap(context, known);
                true
            }
            none => {
                *none = Some(context.clone());
                false
            }
        };
        std::mem::swap(&mut self.translations, &mut world.translations);
        std::mem::swap(&mut self.table, &mut world.table);
        std::mem::swap(&mut self.away, &mut world.away);
        self.fetch_pages
            .exchange(&mut self.frame, &mut world.presence);
        self.worlds.push(world);
        self.frame.show(self.table.view);
        self.table.catch_up(&mut self.frame);
        self.epoch += 1;
        known.map(|_| (was, has_context))
    }

    fn position(&self, asid: u32) -> Option<usize> {
        self.worlds.iter().position(|world| world.left.asid == asid)
    }

    /// The index of an ASID context that can be evicted.
    fn evict_asid(&mut self) -> Option<usize> {
        let count = self.worlds.len();
        if let Some(spare) = self.spare_worlds.pop() {
            self.worlds.push(spare);
            return Some(count);
        }
        if count + 1 < WORLDS_MAX && self.frame.add_view().is_ok() {
            let table = Table::new(&mut self.frame);
            self.frame.show(self.table.view);
            self.worlds.push(Box::new(AsidContext {
                left: InactiveAsid::nowhere(),
                context: None,
                translations: Translations::default(),
                table,
                away: Vec::new(),
                presence: Presence::default(),
            }));
            return Some(count);
        }
        (count > 0).then_some(0)
    }

    /// Makes other ASIDs look up all pages with code again.
    pub(super) fn clear_presence(&mut self) {
        for world in &mut self.worlds {
            world.presence.clear();
        }
    }

    /// Makes other ASIDs look up `fetch_page` again.
    pub(super) fn revoke_in_inactive_asids(&mut self, fetch_page: FetchPageId) {
        for world in &mut self.worlds {
            world.presence.revoke(fetch_page);
        }
    }

    /// Drops all data of all other ASIDs.
    pub(crate) fn flush_all_asids(&mut self) {
        self.worlds.iter_mut().for_each(|world| world.forget());
    }

    /// Drops all data of another ASID.
    pub(crate) fn flush_asid(&mut self, asid: u32) {
        if let Some(at) = self.position(asid) {
            self.worlds[at].forget();
        }
    }

    /// Restores saved ASID contexts, least recently used first.
    pub(crate) fn replace_asids(&mut self, worlds: Vec<(InactiveAsid, Translations)>) {
        self.flush_all_asids();
        self.spare_worlds.append(&mut self.worlds);
        for (left, translations) in worlds {
            if let Some(place) = self.evict_asid() {
                let world = &mut self.worlds[place];
                (world.left, world.translations) = (left, translations);
                world.context = None;
            }
        }
    }

    /// Removes a page of another ASID: from the address space in which that was left, and from all
    /// if it is global.
    pub(crate) fn flush_asid_page(&mut self, asid: u32, linear: u64) {
        let Some(at) = self.position(asid) else {
            return;
        };
        let world = &mut self.worlds[at];
        let parts = world.translations.take_large(linear);
        self.frame.show(world.table.view);
        for page in parts.into_iter().chain([linear & PAGE_MASK]) {
            world.translations.remove(page);
            world.table.flush_page(&mut self.frame, page, false);
            for table in &mut world.away {
                table.defer_page_flush(page);
            }
            self.fetch_pages.revoke_page_in(&mut world.presence, page);
        }
        self.frame.unpin();
        self.frame.show(self.table.view);
    }

    /// The other ASIDs, least recently used first.
    pub(crate) fn worlds(&self) -> impl Iterator<Item = &AsidContext> {
        self.worlds.iter().map(|world| &**world)
    }
}
