//! Page walks before an instruction needs them, which spare translated code the interpreter.
//!
//! Without PCIDs, two programs that exchange data use the same few pages in each time slice, and
//! each load of CR3 drops them. So they are walked in a loop when their address space is entered.
//! Other pages are walked when translated code checks them, which may be for a later access.
//!
//! Processors may walk at any time (Intel SDM volume 3, 4.10.2.3). But the interpreter would walk
//! at other times, so this is only for runs that are nondeterministic anyway.

use guest_paging::x86::spec::ACCESSED;
use guest_paging::{Gva, Observer, Reference, x86};

use super::walk::{WalkedPage, access};
use crate::cpu::control::{CR0_PG, CR4_PCIDE};
use crate::exec::Cpu;
use crate::exec::views::Mmu;
use crate::memory::layout::Bank;
use crate::memory::target::Kind;
use crate::memory::translations::Translation;

/// Whether all entries of a walk are marked as accessed, as those of a cached translation must be.
struct AreAccessed(bool);

impl Observer for AreAccessed {
    fn reference(&mut self, reference: Reference) {
        self.0 &= reference.entry & ACCESSED != 0;
    }
}

impl Mmu {
    /// Lets the vCPU walk page tables before an instruction needs them, which makes TLB misses
    /// cheaper. Runs may then not repeat exactly. [`Ram::with_outside_writes`] implies the setting,
    /// which is not part of the saved state.
    ///
    /// [`Ram::with_outside_writes`]: crate::Ram::with_outside_writes
    pub fn set_speculative_walks(&mut self, is_enabled: bool) {
        self.0.has_speculative_walks = is_enabled;
    }
}

impl Cpu {
    fn may_walk_early(&self) -> bool {
        (self.has_speculative_walks || self.ram.is_written_outside())
            && self.system.cr0 & CR0_PG != 0
            && !self.nested().is_in_guest()
            && !self.is_observed()
            && self.shadow_paging.is_none()
    }

    fn walks_ahead(&self) -> bool {
        self.system.cr4 & CR4_PCIDE == 0 && self.may_walk_early()
    }

    /// Call before a load of CR3: records the pages that the outgoing address space has used.
    pub(crate) fn leave_space(&mut self) {
        if self.walks_ahead() {
            (self.recent_spaces).leave(self.system.cr3, &self.tlb.translations);
        }
    }

    /// Call after a load of CR3: walks the pages that the address space is expected to use.
    pub(crate) fn enter_space(&mut self) {
        if !self.walks_ahead() {
            return;
        }
        let mut spaces = std::mem::take(&mut self.recent_spaces);
        if let Some(pages) = spaces.enter(self.system.cr3) {
            pages.retain(|&(bank, page)| self.walk_ahead(bank, page));
        }
        self.recent_spaces = spaces;
    }

    /// Enters `page` into the TLB if that changes no page table; returns whether it did.
    fn walk_ahead(&mut self, bank: Bank, page: u64) -> bool {
        if self.tlb.translations.get(bank, page).is_some() {
            return false;
        }
        let Some(found) = self.walk_without_marking(bank, page) else {
            return false;
        };
        let translation = self.learn(page, bank, None, &found);
        self.fill(page, Kind::Read, bank, translation);
        if translation.has(Translation::FETCH) {
            self.settle_ahead(found.gpa);
            self.tlb.allow_fetches(bank, page, translation);
        }
        true
    }

    /// Walks the unknown page of `linear` for translated code that is running. That code relies on
    /// the known translations, and on its own bytes: so none is dropped, and no code is compared.
    pub(super) fn walk_for_data(&mut self, bank: Bank, linear: u64) -> Option<Translation> {
        let may_walk = self.may_walk_early()
            && self.derived.code_bits == 64
            && self.is_canonical(linear)
            && self.tlb.translations.has_room();
        let mut found = may_walk.then(|| self.walk_without_marking(bank, linear))??;
        found.fetches = false;
        Some(self.learn(linear, bank, None, &found))
    }

    /// The readable page of RAM at `linear`, if a walk there would change no page table.
    fn walk_without_marking(&self, bank: Bank, linear: u64) -> Option<WalkedPage> {
        let (access, mut accessed) = (access(Kind::Read, bank), AreAccessed(true));
        let paging = &self.derived.paging;
        let walked = x86::probe(&self.ram, paging, Gva(linear), access, &mut accessed).ok()?;
        let found = self.found(&walked, access, bank);
        (accessed.0 && self.ram.page(found.gpa).is_some()).then_some(found)
    }
}
