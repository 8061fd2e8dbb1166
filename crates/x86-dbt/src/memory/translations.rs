//! The results of page walks since the guest last flushed them: the part of a TLB that a guest can
//! observe.
//!
//! A walk sets accessed and dirty bits, and reads changed page tables; so a guest that changes them
//! without a flush can observe whether there was a walk. That must not depend on the contents of
//! the soft TLB: translated code fills it in another order than the interpreter, and a restored
//! processor begins with an empty one. Translations that were evicted from it are found here again.
//! The soft TLB's tables, its pins, the jump caches and the known pages of devices are caches of
//! this data, and hold nothing else.

use guest_paging::x86::PageSize;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};

use super::layout::Bank;
use super::pages::PAGE_MASK;
use super::target::Kind;

/// Maximum number of translations of one address space, or of global ones, before all are dropped:
/// a real TLB holds fewer.
pub(crate) const PAGES_MAX: usize = 1 << 13;
/// Number of address spaces whose translations are kept, including the current one; the least
/// recently used is replaced. Linux uses six PCIDs.
pub(crate) const SPACES_MAX: usize = 8;

/// Maximum number of recorded changes: with more, restoring them takes as long as replacing all
/// translations.
const CHANGES_MAX: usize = 1 << 11;

/// A table that is cleared with fewer translations than this gives up most of its capacity.
const FEW: usize = 64;

/// Translations by linear page and bank, with a record of changes since they were
/// [restored](Self::begin): restoring the same state again only needs to undo those.
#[derive(Default)]
pub(crate) struct Pages {
    known: FxHashMap<u64, Translation>,
    /// The [large pages](large_page) of which `known` may have parts.
    large: FxHashSet<u64>,
    /// `None` if the record is incomplete.
    changes: Option<Vec<u64>>,
}

impl Pages {
    pub(crate) fn with_capacity(count: usize) -> Self {
        Self {
            known: FxHashMap::with_capacity_and_hasher(count, FxBuildHasher),
            ..Self::default()
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, Translation)> {
        self.known.iter().map(|(&key, &found)| (key, found))
    }

    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    /// The banks and linear pages.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (Bank, u64)> {
        self.known.keys().filter_map(|&known| {
            let bank = Bank::FILLED
                .into_iter()
                .find(|&bank| key(bank, known) == known)?;
            Some((bank, known & PAGE_MASK))
        })
    }

    pub(crate) fn insert(&mut self, key: u64, translation: Translation) {
        self.known.insert(key, translation);
        if let Some(large) = translation.large_page(key) {
            self.large.insert(large);
        }
        self.note(key);
    }

    /// Adds to `parts` the known 4 KiB pages of large pages that contain `linear`. The caller must
    /// remove them.
    fn take_large(&mut self, linear: u64, parts: &mut Vec<u64>) {
        for large in LARGE_SIZES.map(|size| large_page(linear, size)) {
            if self.large.remove(&large) {
                let inside =
                    (self.iter()).filter(|(key, found)| found.large_page(*key) == Some(large));
                parts.extend(inside.map(|(key, _)| key & PAGE_MASK));
            }
        }
    }

    fn remove(&mut self, key: u64) {
        if self.known.remove(&key).is_some() {
            self.note(key);
        }
    }

    fn clear(&mut self) {
        let used = self.known.len();
        self.known.clear();
        self.large.clear();
        // Clearing takes time by capacity, and a guest without PCIDs clears at each task switch.
        if (1..FEW).contains(&used) {
            self.known.shrink_to(4 * FEW);
        }
        self.changes = None;
    }

    fn note(&mut self, key: u64) {
        if let Some(changes) = &mut self.changes {
            changes.push(key);
            if changes.len() > CHANGES_MAX {
                self.changes = None;
            }
        }
    }

    /// Clears the record of changes.
    pub(crate) fn begin(&mut self) {
        self.changes.get_or_insert_default().clear();
    }

    /// Whether the record of changes is complete.
    pub(crate) fn has_change_log(&self) -> bool {
        self.changes.is_some()
    }

    /// Restores changed translations to the values of `was`, and clears the record; returns the
    /// changed keys, each once. `None`, without any effect, if the record is incomplete.
    pub(crate) fn roll_back(
        &mut self,
        was: impl Fn(u64) -> Option<Translation>,
    ) -> Option<Vec<u64>> {
        let mut keys = self.changes.take()?;
        keys.sort_unstable();
        keys.dedup();
        for &key in &keys {
            match was(key) {
                Some(was) => self.insert(key, was),
                None => self.remove(key),
            }
        }
        self.begin();
        Some(keys)
    }
}

/// The result of a walk: a guest-physical page, and in the low bits the permitted accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Translation(u64);

#[derive(Default)]
pub(crate) struct Translations {
    pub(crate) global: Pages,
    /// The translations of the current address space.
    pub(crate) here: Pages,
    /// The translations of other address spaces by PCID, least recently used first.
    pub(crate) away: Vec<(u16, Pages)>,
}

impl Translation {
    pub(crate) const READ: u64 = 1 << 0;
    /// Writable without another walk: the dirty bit is set.
    pub(crate) const WRITE: u64 = 1 << 1;
    pub(crate) const FETCH: u64 = 1 << 2;
    pub(crate) const GLOBAL: u64 = 1 << 3;
    /// There is no RAM at this address.
    pub(crate) const DEVICE: u64 = 1 << 4;
    /// The size of the guest's page: 0 for 4 KiB, else 1 + its index in [`LARGE_SIZES`].
    pub(crate) const SIZE: u64 = 3 << Self::SIZE_SHIFT;
    const SIZE_SHIFT: u32 = 5;
    /// Mask of all defined bits.
    pub(crate) const KNOWN: u64 = 0x7f;

    /// A translation to the 4 KiB around `gpa`, which the guest maps with a page of `size`.
    pub(crate) fn new(gpa: u64, size: PageSize, properties: u64) -> Self {
        let index = LARGE_SIZES.iter().position(|&large| large == size);
        let size = index.map_or(0, |index| index as u64 + 1);
        Self(gpa & PAGE_MASK | size << Self::SIZE_SHIFT | properties)
    }

    /// The [large page](large_page), if any, from which this translation of `linear` came.
    fn large_page(self, linear: u64) -> Option<u64> {
        let index = ((self.0 & Self::SIZE) >> Self::SIZE_SHIFT).checked_sub(1)?;
        Some(large_page(linear, LARGE_SIZES[index as usize]))
    }

    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    pub(crate) fn bits(self) -> u64 {
        self.0
    }

    /// The guest-physical address of the page.
    pub(crate) fn gpa(self) -> u64 {
        self.0 & PAGE_MASK
    }

    pub(crate) fn has(self, property: u64) -> bool {
        self.0 & property != 0
    }

    /// Whether an access of this kind needs no further walk.
    pub(crate) fn allows(self, kind: Kind) -> bool {
        self.has(match kind {
            Kind::Read => Self::READ,
            Kind::Write => Self::WRITE,
            Kind::Fetch => Self::FETCH,
        })
    }

    /// Whether everything that `old` permitted is still permitted, so that data derived from it
    /// stays valid.
    fn extends(self, old: Self) -> bool {
        let is_same = |bits: u64| (self.0 ^ old.0) & bits == 0;
        is_same(PAGE_MASK | Self::GLOBAL) && old.0 & !self.0 & !Self::SIZE == 0
    }
}

/// The effect of a new translation on cached data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// All data stays valid.
    None,
    /// The page has moved, or lost a permission.
    Page,
    /// There is no room for another page.
    Everything,
}

impl Translations {
    pub(crate) fn get(&self, bank: Bank, linear: u64) -> Option<Translation> {
        let key = key(bank, linear);
        let known = self.here.known.get(&key);
        let known = known.or_else(|| self.global.known.get(&key));
        known.copied()
    }

    /// Whether another page can be added without dropping the others.
    pub(crate) fn has_room(&self) -> bool {
        self.here.known.len().max(self.global.known.len()) < PAGES_MAX
    }

    /// The data to drop before a page gets `translation`, if `old` is its known one.
    pub(crate) fn change(&self, old: Option<Translation>, translation: Translation) -> Change {
        match old {
            Some(old) if translation.extends(old) => Change::None,
            Some(_) => Change::Page,
            None if self.has_room() => Change::None,
            None => Change::Everything,
        }
    }

    pub(crate) fn insert(&mut self, bank: Bank, linear: u64, translation: Translation) {
        let pages = if translation.has(Translation::GLOBAL) {
            &mut self.global
        } else {
            &mut self.here
        };
        pages.insert(key(bank, linear), translation);
    }

    /// Clears the record of changes.
    pub(crate) fn begin_changes(&mut self) {
        let away = self.away.iter_mut().map(|(_, pages)| pages);
        let all = [&mut self.global, &mut self.here].into_iter().chain(away);
        all.for_each(Pages::begin);
    }

    pub(crate) fn clear(&mut self) {
        self.global.clear();
        self.here.clear();
        self.away.clear();
    }

    /// Removes the translations of the current address space that are not global.
    pub(crate) fn clear_current(&mut self) {
        self.here.clear();
    }

    /// The known 4 KiB parts of large pages that contain `linear`, which the caller must
    /// [remove](Self::remove): one INVLPG invalidates all of them (Intel SDM volume 3, 4.10.2.3).
    pub(crate) fn take_large(&mut self, linear: u64) -> Vec<u64> {
        let mut parts = Vec::new();
        self.here.take_large(linear, &mut parts);
        self.global.take_large(linear, &mut parts);
        parts
    }

    /// Removes one page from the current address space, and from all if it is global.
    pub(crate) fn remove(&mut self, linear: u64) {
        for bank in Bank::FILLED {
            let key = key(bank, linear);
            self.here.remove(key);
            self.global.remove(key);
        }
    }

    /// Switches from PCID `left` to `entered`; returns the PCID that was evicted, if any.
    pub(crate) fn switch_pcid(&mut self, left: u16, entered: u16, keep: bool) -> Option<u16> {
        let known = self.away.iter().position(|(pcid, _)| *pcid == entered);
        let is_full = self.away.len() + 1 == SPACES_MAX;
        let place = if is_full { known.or(Some(0)) } else { known };
        let (pcid, mut pages) = place.map_or_else(Default::default, |at| self.away.remove(at));
        if known.is_none() || !keep {
            pages.clear();
        }
        let before = std::mem::replace(&mut self.here, pages);
        self.away.push((left, before));
        (known.is_none() && is_full).then_some(pcid)
    }

    /// Removes an address space that is not the current one.
    pub(crate) fn flush_pcid(&mut self, pcid: u16) {
        self.away.retain(|(kept, _)| *kept != pcid);
    }

    /// Removes all address spaces but the current one.
    pub(crate) fn flush_all_pcids(&mut self) {
        self.away.clear();
    }
}

const LARGE_SIZES: [PageSize; 3] = [PageSize::Size2M, PageSize::Size4M, PageSize::Size1G];

/// The page of `size` around `linear`: its address, with the size in the low bits.
fn large_page(linear: u64, size: PageSize) -> u64 {
    linear & !size.offset_mask() | size as u64
}

/// A linear page, with the bank in the low bits.
fn key(bank: Bank, linear: u64) -> u64 {
    linear & PAGE_MASK | bank as u64
}
