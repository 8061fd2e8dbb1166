//! Tests the attributes that each stage reports, and the fast paths. The fast paths are called
//! directly, because the fallback to a full walk would hide a fast path that never succeeds.

use guest_paging::ept::{self, MemoryType, Rights};
use guest_paging::nested::{
    BackingMemory, Composed, ComposedEpt, Layer, Purpose, Stage, StageAccess, Trace,
};
use guest_paging::tlb::StageCache;
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::AccessKind::{self, Fetch, Read, Write};
use guest_paging::x86::{self, Access, PageSize, PagingMode, Privilege, Vendor};
use guest_paging::{Gpa, Gva, Paging, PinnedMemory, RegionHint, TableMemory, WalkError, npt, vtd};

use crate::composed::{CAPABILITIES, four_levels};
use crate::support::tables::{Bits, EPT, X86};

/// The address of the leaf entry that maps page 0x8000.
const LEAF: u64 = 0x4040;
const FOUR_LEVELS: u64 = 0x1000 | 3 << 3;

fn store(memory: &GuestMemoryMmap, at: u64, entry: u64) {
    memory.write_obj(entry, GuestAddress(at)).unwrap();
}

/// Builds a 5-level page table in pages 0 to 4 that maps 0x8000 to 0x9000.
fn tables(bits: Bits) -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x1_0000)]).unwrap();
    for page in 0..4 {
        store(&memory, page << 12, (page + 1) << 12 | bits.table);
    }
    store(&memory, LEAF, 0x9000 | bits.leaf);
    memory
}

fn access(kind: AccessKind) -> StageAccess {
    StageAccess {
        kind,
        purpose: Purpose::Translated,
        user_address: false,
    }
}

#[test]
fn stage_forwards_entries_of_both_sizes() {
    let memory = tables(EPT);
    let pinned = PinnedMemory::new(&memory).unwrap();
    for eptp in [FOUR_LEVELS, FOUR_LEVELS | 1 << 6, 4 << 3] {
        let ept = ept::Context::new(&CAPABILITIES, eptp).unwrap();
        let backing = BackingMemory::new(&pinned, 1);
        let stage = Stage::new(1, &ept, backing, ());
        for stage in [stage, Stage::new(1, &ept, backing, ()).probing()] {
            store(&memory, 0x9010, 5 << 32 | 6);
            assert_eq!(stage.load_u32(Gpa(0x8014)), Ok(5));
            assert_eq!(stage.compare_exchange_u32(Gpa(0x8014), 5, 7), Ok(Ok(5)));
            assert_eq!(
                stage.peek_u32_beneath(RegionHint::First, Gpa(0x8000), 0x14),
                Some(7)
            );
            assert_eq!(
                stage.peek_u64_beneath(RegionHint::First, Gpa(0x8000), 0x10),
                Some(7 << 32 | 6)
            );
        }
        assert_eq!(
            Layer::peek_u32_beneath(&&backing, RegionHint::First, Gpa(0x9000), 0x14),
            Some(7)
        );
    }
}

/// The expected values are from SDM 28.3.3.1 and 28.3.7.
#[test]
fn ept_leaf_gives_memory_type_and_rights() {
    let memory = tables(Bits {
        table: 0x507,
        leaf: 0,
    });
    let pinned = PinnedMemory::new(&memory).unwrap();
    let capabilities = ept::Capabilities {
        mode_based_execute: true,
        execute_only: false,
        ..CAPABILITIES
    };
    let context = ept::Context::new(&capabilities, FOUR_LEVELS | 1 << 6).unwrap();
    let gpa = Gpa(0x8123);
    let walk = |leaf: u64| {
        store(&memory, LEAF, 0x9000 | leaf);
        ept::walk(&pinned, &context, gpa, access(Read), &mut ())
    };
    for (leaf, rights, memory_type, ignore_pat) in [
        (0x001, Rights::empty(), MemoryType::Uncacheable, false),
        (0x04b, Rights::WRITE, MemoryType::WriteCombining, true),
        (0x025, Rights::EXECUTE, MemoryType::WriteThrough, false),
        (
            0x429,
            Rights::EXECUTE_USER,
            MemoryType::WriteProtected,
            false,
        ),
        (0x231, Rights::DIRTY, MemoryType::WriteBack, false),
    ] {
        let (address, size, rights) = (Gpa(0x9123), PageSize::Size4K, rights | Rights::READ);
        assert_eq!(
            walk(leaf),
            Ok(ept::Translation {
                address,
                size,
                rights,
                memory_type,
                ignore_pat
            })
        );
    }
    for leaf in [0x530, 0x111, 0x119, 0x139, 1 << 40 | 0x131] {
        assert_eq!(
            walk(leaf),
            Err(WalkError::Fault(ept::Fault::Misconfiguration { gpa }))
        );
    }
}

#[test]
fn vtd_leaf_gives_permissions_and_snooping() {
    let memory = tables(Bits { table: 3, leaf: 0 });
    let pinned = PinnedMemory::new(&memory).unwrap();
    let capabilities = vtd::Capabilities {
        haw: 40,
        mib_pages: true,
        gib_pages: true,
        snoop_control: true,
        flags: false,
    };
    let context = vtd::Context::new(&capabilities, Gpa(0), 5);
    let walk = |access| vtd::walk(&pinned, &context, Gpa(0x8000), access, &mut ());
    for (leaf, kind, expected) in [
        (0x9801, Read, [true, false, true]),
        (0x9002, Write, [false, true, false]),
    ] {
        store(&memory, LEAF, leaf);
        let found = walk(access(kind)).unwrap();
        assert_eq!([found.read, found.write, found.snoop], expected);
        let update = StageAccess {
            purpose: Purpose::Table,
            ..access(Write)
        };
        assert_eq!(walk(update), Err(WalkError::Fault(vtd::Fault::WriteDenied)));
    }
}

#[test]
fn x86_fast_path_and_npt_agree() {
    let memory = tables(Bits { leaf: 0x25, ..X86 });
    let pinned = PinnedMemory::new(&memory).unwrap();
    let (processor, registers) = four_levels(Vendor::Amd, 1);
    let (context, write) = (
        x86::Context::new(&processor, &registers),
        Access::new(Write, Privilege::User),
    );
    let fault = x86::walk(&pinned, &context, Gva(0x8123), write, &mut ()).unwrap_err();
    assert_eq!(fault.to_string(), "page fault at 0x8123, error code 0x7");

    let npt = npt::Context::new(&processor, &registers).unwrap();
    let found = npt
        .glance::<_, true>(&pinned, RegionHint::First, Gpa(0x8123), access(Read))
        .unwrap();
    assert_eq!(
        (npt.mode(), found.gpa),
        (PagingMode::FourLevel, Gpa(0x9123))
    );
    assert_eq!(
        [Read, Write].map(|kind| npt.permits(&found, kind)),
        [true, false]
    );
    // The expected values are from APM 15.25.6.
    for (kind, code) in [(Read, 4), (Write, 6), (Fetch, 0x14)] {
        let exit_info_1 = npt::ExitInfo1::from_bits_retain(1 << 32 | code);
        let exit_info_2 = Gpa(1 << 48 | 0x8000);
        let walked = npt::walk(&pinned, &npt, exit_info_2, access(kind), &mut ());
        assert_eq!(
            walked,
            Err(WalkError::Fault(npt::NestedPageFault {
                exit_info_1,
                exit_info_2
            }))
        );
    }
}

#[test]
fn stage_cache_keeps_each_kind_of_access_to_a_page() {
    let memory = tables(EPT);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let ept = ept::Context::new(&CAPABILITIES, FOUR_LEVELS).unwrap();
    for (slots, hits) in [(1024, 9), (1, 0)] {
        let (cache, trace) = (StageCache::new(&ept, slots), Trace::default());
        let stage = Stage::new(1, &cache, BackingMemory::new(&pinned, 1), &trace);
        for purpose in [Purpose::Translated, Purpose::Table, Purpose::Physical].repeat(2) {
            for kind in [Read, Write, Fetch] {
                let access = StageAccess {
                    purpose,
                    ..access(kind)
                };
                assert_eq!(stage.descend(Gpa(0x8123), access), Ok(Gpa(0x9123)));
            }
        }
        assert_eq!(cache.hits(), hits);
    }
}

#[test]
fn composed_entries_use_smaller_page_size_until_evicted() {
    let memory = tables(EPT);
    // Add large pages to the upper stage. The lower stage maps one write-through 1 GiB page.
    for (at, entry) in [
        (0x2008, 0xb7),
        (0x3008, 0xb7),
        (0xa000, 0xb007),
        (0xb000, 0xa7),
    ] {
        store(&memory, at, entry);
    }
    let pinned = PinnedMemory::new(&memory).unwrap();
    let [upper, lower, hardware] = [FOUR_LEVELS, 0xa018, ComposedEpt::EPTP]
        .map(|eptp| ept::Context::new(&CAPABILITIES, eptp).unwrap());
    let mut composed = ComposedEpt::new(7);
    for (gpa, size, tables, emptied) in [
        (0x4000_0000, PageSize::Size1G, 2, 0),
        (0x20_0000, PageSize::Size2M, 3, 0),
        (0x8000, PageSize::Size4K, 4, 0),
        (0x4000_0000, PageSize::Size1G, 2, 1),
    ] {
        assert_eq!(
            composed.violation(&pinned, &lower, &upper, Gpa(gpa), access(Read)),
            Composed::Filled
        );
        let found = ept::walk(&composed, &hardware, Gpa(gpa), access(Read), &mut ()).unwrap();
        assert_eq!(
            (found.size, found.memory_type),
            (size, MemoryType::WriteThrough)
        );
        assert_eq!(
            (composed.table_bytes(), composed.counters().emptied),
            (tables * 4096, emptied)
        );
    }
}
