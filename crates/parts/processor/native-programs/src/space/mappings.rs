//! The record of a stub's mappings, by linear and by guest-physical address.

use std::collections::{BTreeMap, BTreeSet};

use x86_dbt::guest_paging::x86::spec::{ADDRESS, WRITE};

use super::{PAGE, REGION};

/// A software PTE bit: the page was scanned for sensitive instructions. Together with `NO_EXECUTE`,
/// it marks a page that must be translated.
pub(super) const SEARCHED: u64 = 1 << 9;
const GIB: u64 = 1 << 30;

/// The stub's mappings. Each is the guest's page-table entry with the access rights that the stub
/// has, or 0 if the page is not mapped.
#[derive(Default)]
pub(super) struct Mappings {
    /// Keyed by linear address / 2 MiB.
    regions: BTreeMap<u64, Box<[u64; 512]>>,
    /// The guest-physical and linear addresses of the pages that are writable or have been scanned.
    by_gpa: BTreeSet<(u64, u64)>,
    /// The 2 MiB regions that may be part of a 1 GiB guest page, judging by the alignment of one of
    /// their mappings.
    gigantic: BTreeSet<u64>,
}

impl Mappings {
    pub(super) fn get(&self, linear: u64) -> u64 {
        self.region(linear / REGION)
            .map_or(0, |region| region[index(linear)])
    }

    pub(super) fn set(&mut self, linear: u64, mapping: u64) {
        let region = (self.regions.entry(linear / REGION)).or_insert_with(|| Box::new([0; 512]));
        let old = std::mem::replace(&mut region[index(linear)], mapping);
        if old & (WRITE | SEARCHED) != 0 {
            self.by_gpa.remove(&(old & ADDRESS, linear));
        }
        if mapping & (WRITE | SEARCHED) != 0 {
            self.by_gpa.insert((mapping & ADDRESS, linear));
        }
        if mapping != 0 && (mapping & ADDRESS) % GIB == linear % GIB {
            self.gigantic.insert(linear / REGION);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    pub(super) fn region(&self, number: u64) -> Option<&[u64; 512]> {
        self.regions.get(&number).map(|region| &**region)
    }

    pub(super) fn region_numbers(&self) -> impl Iterator<Item = u64> {
        self.regions.keys().copied()
    }

    pub(super) fn remove_if_empty(&mut self, number: u64) {
        if self.region(number) == Some(&[0; 512]) {
            self.regions.remove(&number);
            self.gigantic.remove(&number);
        }
    }

    /// The regions that may overlap the guest page that contains `linear`.
    pub(super) fn regions_of_page(&self, linear: u64) -> impl Iterator<Item = u64> {
        let own = Some(linear / REGION).filter(|number| self.regions.contains_key(number));
        let first = (linear - linear % GIB) / REGION;
        self.gigantic
            .range(first..first + GIB / REGION)
            .copied()
            .chain(own)
    }

    /// The linear pages that map GPAs `first..=last` and have `bit` (`WRITE` or [`SEARCHED`]) set.
    pub(super) fn find_aliases(&self, first: u64, last: u64, bit: u64) -> Vec<u64> {
        let all = self.by_gpa.range((first, 0)..=(last, u64::MAX));
        all.map(|&(_, linear)| linear)
            .filter(|&linear| self.get(linear) & bit != 0)
            .collect()
    }
}

/// The index of a page in its region.
pub(super) fn index(linear: u64) -> usize {
    (linear % REGION / PAGE) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_address_of_1_gib_page_finds_all_its_regions() {
        let mut mappings = Mappings::default();
        for offset in [PAGE, 300 * REGION] {
            mappings.set(GIB + offset, (4 * GIB + offset) | WRITE);
        }
        mappings.set(2 * GIB, PAGE | WRITE);
        let regions = |linear| mappings.regions_of_page(linear).collect::<Vec<_>>();
        assert_eq!(regions(GIB + 7 * REGION), [512, 812]);
        assert_eq!(regions(2 * GIB), [1024]);
        assert!(regions(2 * GIB + REGION).is_empty());
    }

    #[test]
    fn alias_lookup_reflects_mapping_changes() {
        let mut mappings = Mappings::default();
        mappings.set(0x10_000, PAGE | WRITE);
        mappings.set(0x20_000, PAGE | SEARCHED);
        assert_eq!(mappings.find_aliases(PAGE, PAGE, WRITE), [0x10_000]);
        assert_eq!(mappings.find_aliases(PAGE, PAGE, SEARCHED), [0x20_000]);
        mappings.set(0x10_000, (2 * PAGE) | WRITE);
        assert!(mappings.find_aliases(PAGE, PAGE, WRITE).is_empty());
    }
}
