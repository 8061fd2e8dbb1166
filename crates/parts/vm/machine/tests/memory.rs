//! Saving and restoring must use little heap, regardless of the guest's size. This binary counts
//! all allocations, so it must contain only one test.

use machine::devices::Section;
use machine::snapshot::SavedMachine;
use machine::vm_snapshot::{Memory, Snapshot};
use machine::{Machine, greeting};
use test_support::HeapMeter;
use vm_memory::{Bytes, GuestAddress};

#[global_allocator]
static HEAP: HeapMeter = HeapMeter;

const GUEST: u64 = 4 << 30;
const ALLOWED: usize = 100 << 20;

#[test]
fn snapshot_streaming_bounds_heap_use() {
    let build = || {
        let builder = Machine::builder(greeting("one two")).memory(GUEST);
        builder.build().unwrap()
    };
    let mut machine = build();
    machine.run_until("one").unwrap();
    // Touch 284 separate chunks, and one above the hole below 4 GiB.
    let places = (16..300).map(|number| GuestAddress(number * 0xa0_1000));
    let places: Vec<_> = places.chain([GuestAddress(GUEST + 0x1008)]).collect();
    for place in &places {
        machine.ram().write_obj(place.0, *place).unwrap();
    }

    let mut file = tempfile::tempfile().unwrap();
    let program = Section::new(1, &"mine");
    let (saved, most) = HEAP.peak_growth(|| machine.save_to(&mut file, &program).map(drop));
    saved.unwrap();
    assert!(most < ALLOWED, "{most} bytes to save it");

    // Dirty a page, which the restore must clear.
    let mut other = build();
    other
        .ram()
        .write_obj(7_u64, GuestAddress(0x3000_0000))
        .unwrap();
    let (program, most) = HEAP.peak_growth(|| {
        let (stored, program) = SavedMachine::open(&file).unwrap();
        other.restore(&stored).unwrap();
        program
    });
    assert!(most < ALLOWED, "{most} bytes to restore it");
    assert_eq!(program.get::<String>(1).unwrap(), "mine");
    for place in places {
        assert_eq!(other.ram().read_obj::<u64>(place).unwrap(), place.0);
    }
    assert_eq!(
        other
            .ram()
            .read_obj::<u64>(GuestAddress(0x3000_0000))
            .unwrap(),
        0
    );
    other.run_until("two").unwrap();

    // Zero pages take no space in the file.
    let memory = Memory::open(Snapshot::open(&file).unwrap(), |_| {
        unreachable!("no parent")
    });
    assert!(memory.unwrap().next_data(GUEST >> 12).is_some());
    assert!(file.metadata().unwrap().len() < 8 << 20);
}
