//! Compares a nested guest's walk over composed EPT with a full walk through the guest's tables,
//! L1's EPT (EPT1-2) and the host's EPT (EPT0-1).
#![expect(clippy::cast_possible_truncation, reason = "small numbers")]

use std::cell::{Cell, RefCell};

use crate::composed::{CAPABILITIES, four_levels};
use guest_paging::model::arena::Random;
use guest_paging::nested::{
    self, BackingMemory, Cause, Composed, ComposedEpt, Failure, Mapping, Stage, StageAccess,
    StageFault, Structures,
};
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{self, Access, AccessKind, Privilege, Vendor};
use guest_paging::{Gpa, Gva, Observer, PinnedMemory, TableMemory, WalkError, ept};
use proptest::prelude::*;

/// Number of memory pages. The first [`EPT_PAGES`] pages hold both EPTs and are inaccessible to the
/// nested guest.
const PAGES: u64 = 64;
const EPT_PAGES: u64 = 16;
/// The page that holds the root of L1's EPT.
const L1_EPT_ROOT_PAGE: u64 = 4;

/// A stage that simulates running L2 on the composed EPT. It walks the tables as hardware would,
/// and fills in missing entries as the host would.
struct ComposedStage<'m> {
    tables: RefCell<ComposedEpt>,
    hardware: ept::Context,
    memory: &'m PinnedMemory<'m>,
    /// The host's EPT and L1's EPT, in that order.
    source_epts: [&'m ept::Context; 2],
    /// The last failure that the host had to handle itself instead of reflecting it to L1.
    host_failure: Cell<Option<Failure>>,
}

impl Structures for ComposedStage<'_> {
    fn walk<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        _: &M,
        input: Gpa,
        access: StageAccess,
        _: &mut O,
    ) -> Result<Mapping, WalkError<StageFault, M::Error>> {
        let mut tables = self.tables.borrow_mut();
        loop {
            let walked = ept::walk(&*tables, &self.hardware, input, access, &mut ());
            let fault = match walked {
                Ok(translation) => return Ok(translation.into()),
                Err(WalkError::Fault(fault)) => fault,
                Err(other) => panic!("merged tables are all there: {other}"),
            };
            let [lower, upper] = self.source_epts;
            let fault = match tables.violation(self.memory, lower, upper, input, access) {
                Composed::Filled => continue,
                Composed::Reflect(fault) => fault,
                Composed::Own(own) => {
                    self.host_failure.set(Some(own));
                    fault
                }
            };
            return Err(WalkError::Fault(fault.into()));
        }
    }
}

/// Creates memory with two random EPTs, followed by random guest page tables that the EPTs map.
/// Each guest page can serve as a table at any level.
fn random_memory(random: &mut Random) -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), (PAGES as usize) << 12)]);
    let memory = memory.unwrap();
    let store = |page: u64, slot: u64, entry: u64| {
        let at = GuestAddress((page << 12) + slot * 8);
        memory.write_obj(entry, at).unwrap();
    };
    // Pick a random guest page, which occasionally lies beyond the end of memory.
    let page = |random: &mut Random| EPT_PAGES + random.next() % (PAGES - EPT_PAGES + 1);
    for root in [0, L1_EPT_ROOT_PAGE] {
        for level in 0..3 {
            store(root + level, 0, (root + level + 1) << 12 | 7);
        }
        for from in 0..PAGES {
            // L1's EPT is read through the host's EPT, so the host identity-maps the EPT pages.
            let (to, rights) = match random.next() % 16 {
                _ if root == 0 && from < EPT_PAGES => (from, 7),
                0 => (page(random), 7),
                1 => (page(random), [0, 1, 3, 4, 5][random.next() as usize % 5]),
                _ => (from.max(EPT_PAGES), 7),
            };
            store(root + 3, from, to << 12 | 6 << 3 | rights);
        }
    }
    for table in EPT_PAGES..PAGES {
        for slot in 0..4 {
            let rights = [7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 5, 3, 1, 0];
            let rights = rights[random.next() as usize % 16] | random.next() & 0x60;
            store(table, slot, page(random) << 12 | rights);
        }
    }
    memory
}

/// Compares both walks on one random memory image. Returns the numbers of successful translations,
/// guest page faults, faults in L1's EPT, and failures that the host must handle.
fn compare(seed: u64) -> Result<[usize; 4], TestCaseError> {
    let mut random = Random(seed);
    let memory = random_memory(&mut random);
    let pinned = PinnedMemory::new(&memory).unwrap();
    // Accessed and dirty flags are enabled in both EPTs, or in neither.
    let flags = (random.next() % 2) << 6;
    let context = |eptp| ept::Context::new(&CAPABILITIES, eptp).unwrap();
    let [lower, upper] = [0, L1_EPT_ROOT_PAGE].map(|root| context(root << 12 | flags | 3 << 3 | 6));
    let merged = ComposedStage {
        tables: RefCell::new(ComposedEpt::new(12)),
        hardware: context(ComposedEpt::eptp(&upper)),
        memory: &pinned,
        source_epts: [&lower, &upper],
        host_failure: Cell::new(None),
    };
    let (processor, registers) = four_levels(Vendor::Intel, EPT_PAGES + random.next() % 8);
    let guest = x86::Context::new(&processor, &registers);
    let mut outcomes = [0; 4];
    for _ in 0..16 {
        let gva = (0..4).fold(0, |above, _| (above << 9) + random.next() % 4);
        let gva = Gva(gva << 12 | 0x18);
        let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
        let access = Access::new(kinds[random.next() as usize % 3], Privilege::User);

        let stack = Stage::new(1, &merged, BackingMemory::new(&pinned, 2), ());
        let shorter = nested::walk(&stack, &guest, gva, access, &mut ());
        let backing = Stage::new(2, &lower, BackingMemory::new(&pinned, 2), ());
        let stack = Stage::new(1, &upper, backing, ());
        let all = nested::walk(&stack, &guest, gva, access, &mut ());

        let own = merged.host_failure.take();
        outcomes[match (&shorter, &all, own) {
            (_, Err(failure), Some(own)) => {
                prop_assert_eq!(own.dimension, failure.dimension);
                3
            }
            (_, _, None) => {
                prop_assert_eq!(&shorter, &all);
                match all {
                    Ok(_) => 0,
                    Err(Failure {
                        cause: Cause::PageFault(_),
                        ..
                    }) => 1,
                    Err(_) => 2,
                }
            }
            _ => {
                return Err(TestCaseError::fail(format!(
                    "{shorter:?}, {all:?}, {own:?}"
                )));
            }
        }] += 1;
    }
    Ok(outcomes)
}

proptest! {
    #[test]
    fn merged_tables_match_three_dimensional_walk(seed: u64) {
        compare(seed)?;
    }
}

#[test]
fn random_tables_lead_to_every_outcome() {
    let mut all = [0; 4];
    for seed in 0..100 {
        let outcomes = compare(seed).unwrap();
        all = std::array::from_fn(|at| all[at] + outcomes[at]);
    }
    assert!(all.iter().all(|&count| count > 50), "{all:?}");
}
