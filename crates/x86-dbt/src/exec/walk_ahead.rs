//! Page walks in advance, for a guest without PCIDs that returns to an address space.
//!
//! Two programs that exchange data use the same few pages in each turn, and each load of CR3 drops
//! them. Walking them in a loop costs less than leaving translated code once for each. Processors
//! may walk at any time (Intel SDM volume 3, 4.10.2.3). The pages are not saved with the processor,
//! so this is for RAM that others write, with which runs do not repeat anyway.

use guest_paging::{Gva, Observer, Reference, x86};

use super::walk::access;
use crate::cpu::Cpu;
use crate::cpu::control::{CR0_PG, CR4_PCIDE};
use crate::memory::layout::Bank;
use crate::memory::target::Kind;
use crate::memory::translations::Translation;

/// Number of address spaces that are remembered.
const SPACES_MAX: usize = 4;
/// A turn with more pages is long enough to find them one by one.
const PAGES_MAX: usize = 64;
/// Turns without walks in advance, which show the pages that a program uses each time.
const WATCHED: u8 = 2;
/// Turns after which the pages are found anew, as the use of a page that was walked is not seen.
const TURNS: u8 = 64;

/// The address spaces that were entered last, the latest first.
#[derive(Default)]
pub(crate) struct RecentSpaces(Vec<Space>);

struct Space {
    cr3: u64,
    /// Completed turns, modulo [`TURNS`].
    turns: u8,
    /// The linear pages that each watched turn has used.
    pages: Vec<(Bank, u64)>,
}

/// Whether all entries of a walk are marked as accessed, as those of a cached translation must be.
struct AreAccessed(bool);

impl Observer for AreAccessed {
    fn reference(&mut self, reference: Reference) {
        const ACCESSED: u64 = 1 << 5;
        self.0 &= reference.entry & ACCESSED != 0;
    }
}

impl Cpu {
    fn walks_ahead(&self) -> bool {
        self.ram.is_written_outside()
            && self.system.cr4 & CR4_PCIDE == 0
            && self.system.cr0 & CR0_PG != 0
            && !self.is_in_guest()
            && !self.is_observed()
    }

    /// Must come before a load of CR3: records the pages of the turn that ends.
    pub(crate) fn leave_space(&mut self) {
        let latest = self.recent_spaces.0.first_mut();
        let Some(space) = latest.filter(|space| space.cr3 == self.system.cr3) else {
            return;
        };
        let translations = &self.tlb.translations;
        if space.turns == 0 {
            space.pages.clear();
            if translations.here.len() <= PAGES_MAX {
                space.pages.extend(translations.here.pages());
            }
        } else if space.turns < WATCHED {
            let is_used = |&(bank, page): &(Bank, u64)| translations.get(bank, page).is_some();
            space.pages.retain(is_used);
        }
        space.turns = (space.turns + 1) % TURNS;
    }

    /// Must follow a load of CR3: walks the pages that the address space is expected to use.
    pub(crate) fn enter_space(&mut self) {
        if !self.walks_ahead() {
            return;
        }
        let (cr3, spaces) = (self.system.cr3, &mut self.recent_spaces.0);
        let mut space = match spaces.iter().position(|space| space.cr3 == cr3) {
            Some(at) => spaces.remove(at),
            None => Space {
                cr3,
                turns: 0,
                pages: Vec::new(),
            },
        };
        spaces.truncate(SPACES_MAX - 1);
        if space.turns >= WATCHED {
            (space.pages).retain(|&(bank, page)| self.walk_ahead(bank, page));
        }
        self.recent_spaces.0.insert(0, space);
    }

    /// Enters `page` into the TLB if that changes no page table; returns whether it did.
    fn walk_ahead(&mut self, bank: Bank, page: u64) -> bool {
        let (access, mut accessed) = (access(Kind::Read, bank), AreAccessed(true));
        let paging = &self.derived.paging;
        let walked = x86::probe(&self.ram, paging, Gva(page), access, &mut accessed);
        let Some(walked) = walked.ok().filter(|_| accessed.0) else {
            return false;
        };
        let found = self.found(&walked, access, bank);
        let known = self.tlb.translations.get(bank, page);
        if known.is_some() || self.ram.page(found.gpa).is_none() {
            return false;
        }
        let translation = self.learn(page, bank, None, &found);
        self.fill(page, Kind::Read, bank, translation);
        if translation.has(Translation::FETCH) {
            self.settle_ahead(found.gpa);
            self.tlb.allow_fetches(bank, page, translation);
        }
        true
    }
}
