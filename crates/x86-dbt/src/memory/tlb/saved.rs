//! The guest-visible contents of the TLB as plain data, for snapshots.

use std::fmt;

use crate::invalid_state::InvalidState;
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE_MASK;
use crate::memory::ram::Ram;
use crate::memory::translations::{
    PAGES_MAX, SPACES_MAX, Translation, TranslationMap, Translations,
};

/// The address translations that a vCPU has cached and not yet flushed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedTlb {
    /// Global translations, shared by all address spaces.
    pub global: Vec<SavedTranslation>,
    /// Translations of the current address space.
    pub present: Vec<SavedTranslation>,
    /// Translations of other address spaces, least recently used first.
    pub others: Vec<SavedSpace>,
}

/// The translations of an address space that is not the current one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedSpace {
    /// The PCID of the address space.
    pub pcid: u16,
    /// The TLB entries, in ascending order.
    pub translations: Vec<SavedTranslation>,
}

/// The translation of one linear page at one privilege level. It is bit-packed, because a snapshot
/// holds thousands of them.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedTranslation(u64, u64);

impl SavedTranslation {
    /// Returns the linear page.
    #[must_use]
    pub(crate) fn linear(self) -> u64 {
        self.0 & PAGE_MASK
    }

    /// Returns the guest-physical page.
    #[must_use]
    pub(crate) fn gpa(self) -> u64 {
        self.1 & PAGE_MASK
    }
}

impl fmt::Debug for SavedTranslation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x} -> {:#x}", self.0, self.1)
    }
}

impl SavedTlb {
    pub(crate) fn clear_page_sizes(&mut self) {
        let others = self.others.iter_mut().map(|space| &mut space.translations);
        for saved in others
            .chain([&mut self.global, &mut self.present])
            .flatten()
        {
            saved.1 &= !Translation::SIZE_MASK;
        }
    }

    pub(crate) fn of(translations: &Translations) -> Self {
        let Translations {
            global,
            current,
            inactive,
        } = translations;
        let others = inactive.iter().map(|(pcid, pages)| SavedSpace {
            pcid: *pcid,
            translations: sorted(pages),
        });
        Self {
            global: sorted(global),
            present: sorted(current),
            others: others.collect(),
        }
    }

    /// Validates the saved translations against the RAM, the physical address width and the current
    /// PCID.
    pub(crate) fn check(
        &self,
        ram: &Ram,
        address_bits: u8,
        pcid: u16,
    ) -> Result<Translations, InvalidState> {
        let pages = |saved, global| pages((ram, address_bits), saved, global);
        let is_invalid_or_duplicate = |(at, space): (usize, &SavedSpace)| {
            space.pcid > 0xfff
                || space.pcid == pcid
                || self.others[..at]
                    .iter()
                    .any(|other| other.pcid == space.pcid)
        };
        if self.others.len() >= SPACES_MAX
            || self.others.iter().enumerate().any(is_invalid_or_duplicate)
        {
            return Err(InvalidState::Order);
        }
        let others = self.others.iter().map(|space| {
            let pages = pages(&space.translations, false)?;
            Ok((space.pcid, pages))
        });
        Ok(Translations {
            global: pages(&self.global, true)?,
            current: pages(&self.present, false)?,
            inactive: others.collect::<Result<_, _>>()?,
        })
    }
}

/// Sorts the translations, so that equal vCPU states produce equal snapshots.
fn sorted(pages: &TranslationMap) -> Vec<SavedTranslation> {
    let all = pages
        .iter()
        .map(|(key, found)| SavedTranslation(key, found.bits()));
    let mut all: Vec<_> = all.collect();
    all.sort_unstable_by_key(|translation| translation.0);
    all
}

fn pages(
    (ram, address_bits): (&Ram, u8),
    saved: &[SavedTranslation],
    global: bool,
) -> Result<TranslationMap, InvalidState> {
    if saved.len() > PAGES_MAX || !saved.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(InvalidState::Order);
    }
    let end = 1 << address_bits;
    // Restoring must be fast: fuzzers do it thousands of times a second, with thousands of
    // translations each.
    let mut pages = TranslationMap::with_capacity(saved.len());
    for &saved in saved {
        let found = Translation::from_bits(saved.1);
        let is_valid = saved.0 & !PAGE_MASK < Bank::Slow as u64
            && saved.1 & !PAGE_MASK & !Translation::VALID_BITS == 0
            && found.has(Translation::GLOBAL) == global
            && found.has(Translation::DEVICE) != ram.page(found.gpa()).is_some()
            && found.gpa() < end;
        if !is_valid {
            return Err(InvalidState::Translation {
                linear: saved.linear(),
                gpa: saved.gpa(),
            });
        }
        pages.insert(saved.0, found);
    }
    Ok(pages)
}

/// Restores `pages` to `saved`, which must be the state at which its change log started. Returns
/// the changed keys, or `None` if the log was incomplete and everything was replaced.
pub(crate) fn roll_back(
    pages: &mut TranslationMap,
    saved: &[SavedTranslation],
) -> Option<Vec<u64>> {
    let changes = pages.roll_back(|key| {
        let at = saved.binary_search_by_key(&key, |saved| saved.0).ok()?;
        Some(Translation::from_bits(saved[at].1))
    });
    if changes.is_none() {
        *pages = TranslationMap::with_capacity(saved.len());
        for saved in saved {
            pages.insert(saved.0, Translation::from_bits(saved.1));
        }
        pages.start_change_log();
    }
    changes
}
