//! Tests that direct paging never lets a guest write to a page table or map another guest's frame.

use std::cell::Cell;

use guest_paging::direct::{BatchError, Direct, FrameType, Update, ValidationError};
use guest_paging::model::arena::Random;
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::{Gva, Hpa, PinnedMemory, direct};
use proptest::prelude::*;

const FRAME_COUNT: u32 = 32;
const FIRST_FRAME: u64 = 16;

fn memory() -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 64 << 12)]).unwrap()
}

fn store(memory: &GuestMemoryMmap, frame: u64, slot: u64, entry: u64) {
    memory
        .write_obj(entry, GuestAddress((frame << 12) + slot * 8))
        .unwrap();
}

fn update(frame: u64, slot: u64, entry: u64) -> Update {
    Update {
        at: Hpa((frame << 12) + slot * 8),
        entry,
    }
}

/// Builds a 4-level table in frames 16 to 19 that maps frame 19 read-only and frame 20 writable.
fn build_tables(memory: &GuestMemoryMmap) {
    for (frame, entry) in [(16, 0x1_1007), (17, 0x1_2007), (18, 0x1_3007)] {
        store(memory, frame, 0, entry);
    }
    store(memory, 19, 0, 0x1_3005);
    store(memory, 19, 1, 0x1_4007);
}

#[test]
fn loading_root_types_reachable_frames() {
    let memory = memory();
    build_tables(&memory);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
    direct.load_root(&pinned, 16).unwrap();
    for (frame, level) in [(16, 4), (17, 3), (18, 2), (19, 1)] {
        assert_eq!(direct.frame_type(frame), FrameType::Table(level));
        assert_eq!(direct.references(frame), 1);
    }
    assert_eq!(direct.frame_type(20), FrameType::Writable);
    assert_eq!(direct.counters().validated_entries, 4 * 512);
    direct.check(&pinned).unwrap();
    let leaf = direct::leaf_entry(&pinned, 16, Gva(0x1234));
    assert_eq!(leaf, Some(Hpa(0x1_3008)));
}

#[test]
fn forbidden_mappings_are_rejected() {
    let memory = memory();
    build_tables(&memory);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
    direct.load_root(&pinned, 16).unwrap();
    let (table, writable) = (FrameType::Table(1), FrameType::Writable);
    let in_use = |frame, found, wanted| ValidationError::InUse {
        frame,
        found,
        wanted,
    };
    for (wrong, refusal) in [
        (update(19, 2, 0x1_3007), in_use(19, table, writable)),
        (update(18, 1, 0x1_4007), in_use(20, writable, table)),
        (
            update(18, 1, 0x1_0007),
            in_use(16, FrameType::Table(4), table),
        ),
        (update(19, 2, 0xf007), ValidationError::Foreign(15)),
        (update(19, 2, 0x3_0007), ValidationError::Foreign(48)),
        (update(18, 1, 0x1_6087), ValidationError::BadEntry(0x1_6087)),
        (update(20, 0, 0), ValidationError::NotATable(Hpa(0x1_4000))),
        (update(16, 300, 0x1_1007), ValidationError::Reserved(300)),
    ] {
        let outcome = direct.mmu_update(&pinned, &[update(19, 3, 0x1_5007), wrong]);
        assert_eq!(outcome, Err(BatchError { done: 1, refusal }));
        direct.check(&pinned).unwrap();
    }
    let misaligned = Update {
        at: Hpa(0x1_3001),
        entry: 0,
    };
    let outcome = direct.mmu_update(&pinned, &[misaligned]);
    let refusal = ValidationError::Misaligned(Hpa(0x1_3001));
    assert_eq!(outcome, Err(BatchError { done: 0, refusal }));
}

#[test]
fn failed_validation_rolls_back() {
    let memory = memory();
    build_tables(&memory);
    // The very last entry is invalid.
    store(&memory, 19, 511, 0x1_3007);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
    assert!(direct.load_root(&pinned, 16).is_err());
    for frame in 16..24 {
        assert_eq!(direct.frame_type(frame), FrameType::None, "{frame}");
    }
    direct.check(&pinned).unwrap();
}

#[test]
fn a_frame_changes_its_type_only_after_a_flush() {
    let memory = memory();
    build_tables(&memory);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let flushes = Cell::new(0);
    let flush = || flushes.set(flushes.get() + 1);
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, flush);
    direct.load_root(&pinned, 16).unwrap();
    assert_eq!(flushes.get(), 0, "new frames are in no TLB");
    direct.mmu_update(&pinned, &[update(19, 1, 0)]).unwrap();
    direct.pin(&pinned, 20, 1).unwrap();
    assert_eq!(flushes.get(), 1);
    direct.unpin(&pinned, 20).unwrap();
    assert_eq!(
        direct.unpin(&pinned, 20),
        Err(ValidationError::NotPinned(20))
    );
    direct
        .mmu_update(&pinned, &[update(19, 1, 0x1_4007)])
        .unwrap();
    assert_eq!(flushes.get(), 2, "a cached PDE may still lead there");
}

#[test]
fn check_detects_unvalidated_entry_write() {
    let memory = memory();
    build_tables(&memory);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
    direct.load_root(&pinned, 16).unwrap();
    store(&memory, 19, 2, 0x1_3007);
    assert_eq!(direct.check(&pinned), Err(19));
}

#[test]
fn two_thousand_frames_take_less_than_20_kb() {
    let direct = Direct::new(0, 2048, 256..512, || {});
    assert!(direct.state_bytes() < 20_000, "{}", direct.state_bytes());
}

fn random_entry(random: &mut Random) -> u64 {
    let frame = 14 + random.next() % 36;
    let flags = random.next() & random.next() & 0xfff | random.next() & 7;
    frame << 12 | flags | u64::from(!random.next().is_multiple_of(4))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(256)))]

    #[test]
    fn frame_types_and_counts_match_tables(seed: u64) {
        let mut random = Random(seed);
        let memory = memory();
        build_tables(&memory);
        let pinned = PinnedMemory::new(&memory).unwrap();
        let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
        for _ in 0..60 {
            let frame = FIRST_FRAME - 1 + random.next() % 12;
            match random.next() % 8 {
                0 => _ = direct.load_root(&pinned, frame),
                1 => {
 let level = u8::try_from(1 + random.next() % 4).unwrap();
 _ = direct.pin(&pinned, frame, level);
}
                2 => _ = direct.unpin(&pinned, frame),
                3 => {
                    // The guest writes to a page, which is allowed unless it is a table.
                    if !matches!(direct.frame_type(frame), FrameType::Table(_)) {
                        store(&memory, frame, random.next() % 3, random_entry(&mut random));
                    }
                }
                _ => {
                    let updates = [0; 3].map(|_| {
                        let frame = FIRST_FRAME + random.next() % 6;
                        update(frame, random.next() % 3, random_entry(&mut random))
                    });
                    _ = direct.mmu_update(&pinned, &updates);
                }
            }
            prop_assert_eq!(direct.check(&pinned), Ok(()));
        }
    }
}

#[test]
fn requests_are_counted() {
    let memory = memory();
    build_tables(&memory);
    let pinned = PinnedMemory::new(&memory).unwrap();
    let mut direct = Direct::new(FIRST_FRAME, FRAME_COUNT, 256..512, || {});
    direct.load_root(&pinned, 16).unwrap();
    // A non-present entry may contain arbitrary bits, and a leaf may have every flag set.
    let updates = [
        update(19, 1, 0),
        update(18, 1, !1),
        update(19, 300, 0xfff0_0000_0001_5fff),
        update(20, 0, 0),
    ];
    assert_eq!(direct.mmu_update(&pinned, &updates).unwrap_err().done, 3);
    direct.pin(&pinned, 20, 1).unwrap();
    direct.unpin(&pinned, 20).unwrap();
    direct.unpin(&pinned, 20).unwrap_err();
    assert_eq!(direct.references(20), 0);
    let expected = direct::Counters {
        hypercalls: 5,
        updates: 3,
        validated_entries: 6 * 512,
        validations: 5,
        flushes: 1,
        refusals: 2,
    };
    assert_eq!(*direct.counters(), expected);
    assert_eq!(direct.state_bytes(), size_of_val(&direct) + 32 * 8);
}

#[test]
fn leaf_entry_needs_a_table_at_each_level() {
    let memory = memory();
    let pinned = PinnedMemory::new(&memory).unwrap();
    store(&memory, 16, 3, 0x1_1007);
    store(&memory, 17, 5, 0x1_2007);
    let gva = Gva(3 << 39 | 5 << 30 | 7 << 21 | 9 << 12);
    for (entry, expected) in [
        (0x1_3007, Some(Hpa(0x1_3048))),
        (0x1_3006, None),
        (0x87, None),
    ] {
        store(&memory, 18, 7, entry);
        assert_eq!(direct::leaf_entry(&pinned, 16, gva), expected);
    }
}
