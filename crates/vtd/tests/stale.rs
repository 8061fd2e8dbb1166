//! Tests that no stale translation is used once the guest's invalidation has completed.

use crate::common::registers::*;
use crate::common::{CONTEXTS, Guest, NIC};
use proptest::prelude::*;
use vtd::{AccessKind, Capabilities, Iova, Request, SourceId, Unit};

fn small_iotlb_capabilities(entries: u32) -> Capabilities {
    Capabilities {
        domain_bits: 4,
        iotlb_entries: entries,
        ..Capabilities::legacy()
    }
}

/// How page 1 (IOVA 0x1000) is mapped: not at all, by a 4 KiB page, or as part of a 2 MiB page.
#[derive(Clone, Copy, Debug, PartialEq)]
enum PageMapping {
    Nothing,
    Small { page: u64, rights: u64 },
    Large { page: u64, rights: u64 },
}

const PAGE_MAPPINGS: [PageMapping; 7] = [
    PageMapping::Nothing,
    PageMapping::Small {
        page: 0x5000,
        rights: 1,
    },
    PageMapping::Small {
        page: 0x5000,
        rights: 3,
    },
    PageMapping::Small {
        page: 0x6000,
        rights: 2,
    },
    PageMapping::Large {
        page: 0x60_0000,
        rights: 1,
    },
    PageMapping::Large {
        page: 0x60_0000,
        rights: 3,
    },
    PageMapping::Large {
        page: 0x80_0000,
        rights: 3,
    },
];

impl PageMapping {
    /// Returns the translation of page 1 that the specification requires.
    fn expected_translation(self, write: bool) -> Result<u64, u8> {
        let (address, rights) = match self {
            Self::Nothing => (0, 0),
            Self::Small { page, rights } => (page, rights),
            Self::Large { page, rights } => (page + 0x1000, rights),
        };
        match (write, rights & if write { 2 } else { 1 }) {
            (_, 1 | 2) => Ok(address),
            (true, _) => Err(5),
            (false, _) => Err(6),
        }
    }

    fn install(self, guest: &Guest, directory: u64, table: u64) {
        let (entry, leaf) = match self {
            Self::Nothing => (0, 0),
            Self::Small { page, rights } => (table | 3, page | rights),
            Self::Large { page, rights } => (page | 1 << 7 | rights, 0),
        };
        guest.write_memory(table + 8, leaf);
        guest.write_memory(directory, entry);
    }
}

/// The different ways to invalidate page 1 of domain 1.
const INVALIDATIONS: [fn(&mut Guest); 8] = [
    |guest| guest.submit(&[[2 | 1 << 4, 0]]),
    |guest| guest.submit(&[[2 | 2 << 4 | 1 << 16, 0]]),
    // Page-selective invalidations of one page, of 8 pages, and of the largest supported range.
    |guest| guest.submit(&[[2 | 3 << 4 | 1 << 16, 0x1000]]),
    |guest| guest.submit(&[[2 | 3 << 4 | 1 << 16, 0x7000 | 3 | 1 << 6]]),
    |guest| guest.submit(&[[2 | 3 << 4 | 1 << 16, 18]]),
    |guest| guest.set_u64(IOTLB, IVT | 1 << 60),
    |guest| {
        guest.set_u64(IVA, 0x1000);
        guest.set_u64(IOTLB, IVT | 3 << 60 | 1 << 32);
    },
    |guest| guest.command(SRTP),
];

/// Tries every combination of old mapping, new mapping, earlier accesses and invalidation method.
#[test]
fn invalidation_leaves_no_stale_translation() {
    let mut guest = Guest::new(small_iotlb_capabilities(64));
    let (root, level3, directory, table) =
        (guest.table(), guest.table(), guest.table(), guest.table());
    guest.context(NIC, 1, 0, root, 4);
    guest.write_memory(root, level3 | 3);
    guest.write_memory(level3, directory | 3);
    guest.enable();
    let mut checks = 0;
    for invalidate in INVALIDATIONS {
        for (from, to) in PAGE_MAPPINGS
            .iter()
            .flat_map(|from| PAGE_MAPPINGS.map(|to| (from, to)))
        {
            for accesses in 0..8 {
                from.install(&guest, directory, table);
                guest.submit(&[[2 | 1 << 4, 0]]);
                for (access, write) in [(1, false), (2, true), (4, false)] {
                    if accesses & access != 0 {
                        let found = if write {
                            guest.write(0x1000)
                        } else {
                            guest.read(0x1000)
                        };
                        assert_eq!(found, from.expected_translation(write));
                    }
                }
                to.install(&guest, directory, table);
                invalidate(&mut guest);
                assert!(guest.wait());
                assert_eq!(
                    guest.read(0x1000),
                    to.expected_translation(false),
                    "{from:?} {to:?}"
                );
                assert_eq!(
                    guest.write(0x1000),
                    to.expected_translation(true),
                    "{from:?} {to:?}"
                );
                checks += 1;
            }
        }
    }
    assert_eq!(checks, 8 * 49 * 8);
}

/// An action by a guest that always invalidates correctly.
#[derive(Clone, Debug)]
enum Step {
    /// Changes a mapping. The fields are the device index, the page number and the new entry.
    Map(usize, u64, u64),
    /// Moves a device to another domain.
    Attach(usize, u16),
    Access(usize, u64, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let entry = (0..4_u64, 0..16_u64).prop_map(|(rights, page)| page << 12 | rights);
    prop_oneof![
        2 => (0..3_usize, 0..6_u64, entry).prop_map(|(d, page, entry)| Step::Map(d, page, entry)),
        1 => (0..3_usize, 1..4_u16).prop_map(|(device, domain)| Step::Attach(device, domain)),
        4 => (0..3_usize, 0..6_u64, any::<bool>()).prop_map(|(d, page, w)| Step::Access(d, page, w)),
    ]
}

const DEVICES: [SourceId; 3] = [
    SourceId::new(0, 2, 0),
    SourceId::new(0, 2, 1),
    SourceId::new(0, 31, 7),
];

proptest! {
    /// Runs three devices in three domains, and checks each translation against a copy of the unit
    /// with empty caches.
    #[test]
    fn caching_does_not_change_results(
        steps in prop::collection::vec(step(), 1..60),
        entries in prop::sample::select(vec![4, 16, 256]),
    ) {
        let capabilities = small_iotlb_capabilities(entries);
        let mut guest = Guest::new(capabilities);
        let roots: Vec<u64> = (0..4).map(|_| guest.table()).collect();
        let mut domains = [1_u16, 2, 3];
        for (device, domain) in DEVICES.iter().zip(domains) {
            guest.context(*device, domain, 0, roots[usize::from(domain)], 3);
        }
        guest.enable();
        for step in steps {
            match step {
                Step::Map(device, page, entry) => {
                    let domain = domains[device];
                    guest.map(roots[usize::from(domain)], 3, page << 12, entry, 1);
                    let domain = u64::from(domain) << 16;
                    guest.submit(&[[2 | 3 << 4 | domain, page << 12]]);
                }
                Step::Attach(device, domain) => {
                    let source = DEVICES[device];
                    let old = u64::from(domains[device]) << 16;
                    domains[device] = domain;
                    let at = CONTEXTS + u64::from(source.devfn()) * 16;
                    guest.write_memory(at, 0);
                    let of_device = 1 | 3 << 4 | old | u64::from(source.0) << 32;
                    guest.submit(&[[of_device, 0], [2 | 2 << 4 | old, 0]]);
                    guest.context(source, domain, 0, roots[usize::from(domain)], 3);
                }
                Step::Access(device, page, write) => {
                    let kind = if write { AccessKind::Write } else { AccessKind::Read };
                    let request = Request::new(DEVICES[device], Iova(page << 12), kind);
                    let mut cold = Unit::restore(capabilities, &guest.unit.state()).unwrap();
                    let expected = cold.translate(&guest.memory, &request);
                    let found = guest.unit.translate(&guest.memory, &request);
                    prop_assert_eq!(found, expected);
                }
            }
            prop_assert!(guest.wait());
        }
    }
}
