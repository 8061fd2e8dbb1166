//! Tests with a malicious driver, device or saved state. They cover the threat model in
//! `doc/reference.md`.

use crate::common::{
    AVAIL, BUFFERS, DESCRIPTORS, DEVICE_AREA, DRIVER_AREA, INDIRECT, MEMORY_BYTES, NEXT, TABLES,
    WRITE, basic_config, config, device, driver, fields, make_available, memory, packed_descriptor,
    segment, split_descriptor,
};
use virtqueue::driver::{AddError, DeviceFault};
use virtqueue::ring::Area;
use virtqueue::state::RestoreError;
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{
    ActiveConfig, Chain, ChainError, Config, ConfigError, DeviceQueue, Fault, GuestRing, HostRing,
    Layout, Notify, QueueError, QueueState, RingFeatures, UsedError,
};

const INDIRECT_FEATURE: RingFeatures = RingFeatures {
    event_idx: false,
    indirect: true,
    in_order: false,
};

fn split(features: RingFeatures) -> ActiveConfig {
    config(Layout::Split, 4, features).activate().unwrap()
}

fn packed(features: RingFeatures) -> ActiveConfig {
    config(Layout::Packed, 4, features).activate().unwrap()
}

/// Pops the malformed chain in `memory` and returns the error. Also checks that a second pop
/// returns the same error.
fn pop_error(config: &ActiveConfig, memory: &GuestMemoryMmap) -> QueueError {
    let (mut queue, mut chain) = device(config, memory);
    let (popped, logged) = test_support::capture_logs(|| queue.pop(&mut chain));
    let error = popped.expect_err("the chain is malformed");
    assert_eq!(
        logged,
        [format!("the queue is stopped until a reset: {error:?}")]
    );
    assert_eq!(queue.pop(&mut chain), Err(error));
    assert_eq!(queue.error(), Some(error));
    assert_eq!(queue.counters().errors, 1);
    error
}

fn pop_chain_error(config: &ActiveConfig, memory: &GuestMemoryMmap) -> ChainError {
    match pop_error(config, memory) {
        QueueError::Chain { source, .. } => source,
        other => panic!("{other}"),
    }
}

#[test]
fn descriptor_loop_terminates() {
    let memory = memory();
    for index in 0..4 {
        let next = (index + 1) % 4;
        split_descriptor(&memory, DESCRIPTORS, index, fields(1, NEXT, next));
    }
    make_available(&memory, &[0], 1);
    assert_eq!(
        pop_chain_error(&basic_config(Layout::Split, 4), &memory),
        ChainError::TooLong
    );
}

#[test]
fn self_referencing_descriptor_terminates() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 2, fields(1, NEXT, 2));
    make_available(&memory, &[2], 1);
    assert_eq!(
        pop_chain_error(&basic_config(Layout::Split, 4), &memory),
        ChainError::TooLong
    );
}

#[test]
fn indirect_table_loop_terminates() {
    let memory = memory();
    let table = fields(2 * 16, INDIRECT, 0);
    split_descriptor(
        &memory,
        DESCRIPTORS,
        0,
        crate::common::DescriptorFields {
            address: TABLES,
            ..table
        },
    );
    split_descriptor(&memory, TABLES, 0, fields(1, NEXT, 1));
    split_descriptor(&memory, TABLES, 1, fields(1, NEXT, 0));
    make_available(&memory, &[0], 1);
    assert_eq!(
        pop_chain_error(&split(INDIRECT_FEATURE), &memory),
        ChainError::TooLong
    );
}

#[test]
fn packed_chain_longer_than_ring_is_rejected() {
    let memory = memory();
    for slot in 0..4 {
        packed_descriptor(&memory, DESCRIPTORS, slot, fields(1, NEXT | AVAIL, 0));
    }
    let error = pop_chain_error(&basic_config(Layout::Packed, 4), &memory);
    assert_eq!(error, ChainError::NotAvailable);
}

#[test]
fn maximum_length_chain_is_accepted() {
    let memory = memory();
    for index in 0..4 {
        let flags = if index < 3 { NEXT } else { 0 };
        split_descriptor(&memory, DESCRIPTORS, index, fields(1, flags, index + 1));
    }
    make_available(&memory, &[0], 1);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let _head = queue.pop(&mut chain).unwrap().expect("a chain");
    assert_eq!(chain.readable().len(), 4);
}

#[test]
fn out_of_range_next_is_reported() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(1, NEXT, 4));
    make_available(&memory, &[0], 1);
    let error = pop_chain_error(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(error, ChainError::NextOutOfRange { next: 4 });
}

/// Returns the error from popping an indirect descriptor with the given `flags` and `length`. Its
/// table holds one entry with `entry_flags`.
fn indirect_error(layout: Layout, flags: u16, length: u32, entry_flags: u16) -> ChainError {
    let memory = memory();
    let write = match layout {
        Layout::Split => split_descriptor,
        Layout::Packed => packed_descriptor,
    };
    let available = if layout == Layout::Packed { AVAIL } else { 0 };
    let descriptor = fields(length, INDIRECT | flags | available, 0);
    let descriptor = crate::common::DescriptorFields {
        address: TABLES,
        ..descriptor
    };
    write(&memory, DESCRIPTORS, 0, descriptor);
    write(&memory, TABLES, 0, fields(1, entry_flags, 0));
    make_available(&memory, &[0], 1);
    let config = config(layout, 4, INDIRECT_FEATURE).activate().unwrap();
    pop_chain_error(&config, &memory)
}

fn indirect_errors(flags: u16, length: u32) -> [ChainError; 2] {
    [Layout::Split, Layout::Packed].map(|layout| indirect_error(layout, flags, length, 0))
}

#[test]
fn indirect_inside_a_split_table_is_refused() {
    let error = indirect_error(Layout::Split, 0, 16, INDIRECT);
    assert_eq!(error, ChainError::NestedIndirect);
}

#[test]
fn indirect_with_next_is_refused() {
    assert_eq!(indirect_errors(NEXT, 16), [ChainError::IndirectInChain; 2]);
}

#[test]
fn tables_of_wrong_length_are_refused() {
    for bytes in [
        0,
        1,
        15,
        17,
        24,
        (u32::from(Chain::MAX_TABLE_ENTRIES) + 1) * 16,
        65536 * 16,
        u32::MAX,
        u32::MAX - 15,
    ] {
        let refused = [ChainError::TableLength { bytes }; 2];
        assert_eq!(indirect_errors(0, bytes), refused);
    }
}

#[test]
fn indirect_in_a_packed_list_is_refused() {
    let memory = memory();
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, NEXT | AVAIL, 0));
    packed_descriptor(&memory, DESCRIPTORS, 1, fields(16, INDIRECT | AVAIL, 0));
    let error = pop_chain_error(&packed(INDIRECT_FEATURE), &memory);
    assert_eq!(error, ChainError::IndirectInChain);
}

#[test]
fn indirect_that_was_not_negotiated_is_refused() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(16, INDIRECT, 0));
    make_available(&memory, &[0], 1);
    let error = pop_chain_error(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(error, ChainError::IndirectNotNegotiated);
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(16, INDIRECT | AVAIL, 0));
    let error = pop_chain_error(&basic_config(Layout::Packed, 4), &memory);
    assert_eq!(error, ChainError::IndirectNotNegotiated);
}

#[test]
fn loops_of_empty_buffers_terminate() {
    for table in [DESCRIPTORS, TABLES] {
        let memory = memory();
        let indirect = crate::common::DescriptorFields {
            address: TABLES,
            ..fields(16, INDIRECT, 0)
        };
        split_descriptor(&memory, DESCRIPTORS, 0, indirect);
        split_descriptor(&memory, table, 0, fields(0, NEXT, 0));
        make_available(&memory, &[0], 1);
        let error = pop_chain_error(&split(INDIRECT_FEATURE), &memory);
        assert_eq!(error, ChainError::TooLong);
    }
}

#[test]
fn readable_after_writable_is_refused() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(1, NEXT | WRITE, 1));
    split_descriptor(&memory, DESCRIPTORS, 1, fields(1, 0, 0));
    make_available(&memory, &[0], 1);
    let error = pop_chain_error(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(error, ChainError::ReadableAfterWritable);
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, NEXT | WRITE | AVAIL, 0));
    packed_descriptor(&memory, DESCRIPTORS, 1, fields(1, AVAIL, 0));
    let error = pop_chain_error(&basic_config(Layout::Packed, 4), &memory);
    assert_eq!(error, ChainError::ReadableAfterWritable);
}

#[test]
fn avail_index_beyond_the_queue_is_refused() {
    for index in [5, 6, 0x8000, 0xffff] {
        let memory = memory();
        make_available(&memory, &[0, 1, 2, 3], index);
        let error = pop_error(&basic_config(Layout::Split, 4), &memory);
        assert_eq!(error, QueueError::AvailIndexJump { index, next: 0 });
    }
}

#[test]
fn avail_index_that_goes_back_is_refused() {
    let memory = memory();
    for index in 0..4 {
        split_descriptor(&memory, DESCRIPTORS, index, fields(1, 0, 0));
    }
    make_available(&memory, &[0, 1, 2], 3);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let heads = [(); 3].map(|()| queue.pop(&mut chain).unwrap().unwrap());
    make_available(&memory, &[0, 1, 2], 2);
    let jump = QueueError::AvailIndexJump { index: 2, next: 3 };
    assert_eq!(queue.pop(&mut chain), Err(jump));
    drop(heads);
}

#[test]
fn chains_in_flight_count_towards_the_queue_size() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(1, 0, 0));
    make_available(&memory, &[0], 1);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let _head = queue.pop(&mut chain).unwrap().unwrap();
    make_available(&memory, &[0], 5);
    let jump = QueueError::AvailIndexJump { index: 5, next: 1 };
    assert_eq!(queue.pop(&mut chain), Err(jump));
}

#[test]
fn head_outside_the_table_is_refused() {
    let memory = memory();
    make_available(&memory, &[4], 1);
    let error = pop_error(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(error, QueueError::HeadOutOfRange { head: 4 });
}

#[test]
fn same_head_twice_in_flight_is_refused() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 1, fields(1, 0, 0));
    make_available(&memory, &[1, 1], 2);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("the first time");
    let twice = QueueError::HeadInFlight { head: 1 };
    assert_eq!(queue.pop(&mut chain), Err(twice));
    // Chains in flight can still be returned.
    queue.complete(head, 0).unwrap();
}

#[test]
fn head_is_reusable_after_completion() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 1, fields(1, 0, 0));
    make_available(&memory, &[1, 1], 2);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    for _ in 0..2 {
        let head = queue.pop(&mut chain).unwrap().expect("a chain");
        queue.complete(head, 0).unwrap();
    }
}

#[test]
fn invalid_queue_sizes_are_rejected() {
    let active = |layout, size| config(layout, size, RingFeatures::default()).activate();
    for size in [0, 3, 12, 32769, 65535] {
        assert_eq!(active(Layout::Split, size), Err(ConfigError::Size { size }));
    }
    for size in [0, 32769, 65535] {
        assert_eq!(
            active(Layout::Packed, size),
            Err(ConfigError::Size { size })
        );
    }
    for size in [1, 3, 12, 32768] {
        assert!(active(Layout::Packed, size).is_ok());
    }
}

#[test]
fn misaligned_or_overflowing_areas_are_rejected() {
    let good = config(Layout::Split, 4, RingFeatures::default());
    let misaligned = Config {
        descriptors: DESCRIPTORS + 8,
        ..good
    };
    let refused = ConfigError::Misaligned {
        area: Area::Descriptors,
        address: DESCRIPTORS + 8,
        alignment: 16,
    };
    assert_eq!(misaligned.activate(), Err(refused));
    let address = u64::MAX - 15;
    let wrapping = Config {
        descriptors: address,
        ..good
    };
    let area = Area::Descriptors;
    assert_eq!(
        wrapping.activate(),
        Err(ConfigError::Wraps { area, address })
    );
    let two = Config {
        driver: DRIVER_AREA + 2,
        ..good
    };
    assert!(two.activate().is_ok(), "an available ring needs two bytes");
    let packed = Config {
        layout: Layout::Packed,
        ..two
    };
    assert!(packed.activate().is_err(), "an event structure four");
}

#[test]
fn packed_chain_may_wrap() {
    let memory = memory();
    let config = basic_config(Layout::Packed, 3);
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for round in 0..9 {
        let buffers = [segment(BUFFERS + round, 1), segment(BUFFERS + 8 + round, 1)];
        let id = driver.add(&buffers, &[]).unwrap();
        assert_eq!(driver.publish(), Ok(Notify::Send));
        let head = device.pop(&mut chain).unwrap().expect("a chain");
        assert_eq!((head.id(), chain.readable()), (id, &buffers[..]));
        device.complete(head, 0).unwrap();
        assert_eq!(device.flush(), Ok(Notify::Send));
        assert_eq!(driver.take_used().unwrap().map(|used| used.id), Some(id));
    }
}

#[test]
fn packed_chain_into_stale_slot_is_rejected() {
    let memory = memory();
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, NEXT | AVAIL, 0));
    packed_descriptor(&memory, DESCRIPTORS, 1, fields(1, 0, 0));
    let error = pop_chain_error(&basic_config(Layout::Packed, 4), &memory);
    assert_eq!(error, ChainError::NotAvailable);
}

#[test]
fn packed_indirect_table_ignores_reserved_flags_and_ids() {
    let memory = memory();
    let descriptor = fields(2 * 16, INDIRECT | AVAIL | WRITE, 3);
    let descriptor = crate::common::DescriptorFields {
        address: TABLES,
        ..descriptor
    };
    packed_descriptor(&memory, DESCRIPTORS, 0, descriptor);
    packed_descriptor(&memory, TABLES, 0, fields(1, !WRITE, 9));
    packed_descriptor(&memory, TABLES, 1, fields(2, NEXT | WRITE, 9));
    let (mut queue, mut chain) = device(&packed(INDIRECT_FEATURE), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    assert_eq!(
        (head.id(), chain.readable_bytes(), chain.writable_bytes()),
        (3, 1, 2)
    );
}

#[test]
fn buffer_id_twice_in_flight_is_refused() {
    let memory = memory();
    for slot in 0..2 {
        packed_descriptor(&memory, DESCRIPTORS, slot, fields(1, AVAIL, 1));
    }
    let (mut queue, mut chain) = device(&basic_config(Layout::Packed, 4), &memory);
    let _head = queue.pop(&mut chain).unwrap().expect("the first time");
    let twice = QueueError::HeadInFlight { head: 1 };
    assert_eq!(queue.pop(&mut chain), Err(twice));
}

#[test]
fn packed_ring_overcommit_is_rejected() {
    let memory = memory();
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, AVAIL, 0));
    packed_descriptor(&memory, DESCRIPTORS, 1, fields(1, AVAIL, 1));
    let (mut queue, mut chain) = device(&basic_config(Layout::Packed, 2), &memory);
    let _heads = [(); 2].map(|()| queue.pop(&mut chain).unwrap().expect("a chain"));
    // Offer a descriptor with the next wrap counter although the ring is still full.
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, 1 << 15, 0));
    assert_eq!(queue.pop(&mut chain), Err(QueueError::TooManyInFlight));
}

/// A batch that passes the event position without ending at it must still cause an interrupt.
#[test]
fn batch_crossing_event_index_interrupts() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let features = RingFeatures {
            event_idx: true,
            ..RingFeatures::default()
        };
        let config = config(layout, 8, features).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        for _ in 0..4 {
            driver
                .add(&[segment(BUFFERS, 1), segment(BUFFERS, 1)], &[])
                .unwrap();
        }
        let _ = driver.publish().unwrap();
        let _ = driver.enable_interrupts_delayed().unwrap();
        let mut sent = 0;
        while let Some(head) = device.pop(&mut chain).unwrap() {
            device.complete(head, 0).unwrap();
            sent += u32::from(device.flush().unwrap().is_due());
        }
        assert_eq!(
            (sent, device.counters().interrupts.by_event),
            (1, 3),
            "{layout:?}"
        );
    }
}

#[test]
fn event_position_outside_the_ring_still_interrupts() {
    let memory = memory();
    let features = RingFeatures {
        event_idx: true,
        ..RingFeatures::default()
    };
    packed_descriptor(&memory, DESCRIPTORS, 0, fields(1, AVAIL, 0));
    // RING_EVENT_FLAGS_DESC at slot 0x7fff.
    memory
        .write_obj(0x0002_7fff_u32, GuestAddress(DRIVER_AREA))
        .unwrap();
    let (mut queue, mut chain) = device(&packed(features), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    queue.complete(head, 0).unwrap();
    assert_eq!(queue.flush(), Ok(Notify::Send));
}

#[test]
fn buffer_that_wraps_is_refused() {
    let memory = memory();
    let address = u64::MAX - 3;
    let wrapping = crate::common::DescriptorFields {
        address,
        ..fields(5, 0, 0)
    };
    split_descriptor(&memory, DESCRIPTORS, 0, wrapping);
    make_available(&memory, &[0], 1);
    let error = pop_chain_error(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(error, ChainError::Wraps { address });
}

#[test]
fn chain_of_four_gibibytes_is_refused() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(u32::MAX, NEXT, 1));
    split_descriptor(&memory, DESCRIPTORS, 1, fields(1, WRITE, 0));
    make_available(&memory, &[0], 1);
    assert_eq!(
        pop_chain_error(&basic_config(Layout::Split, 4), &memory),
        ChainError::TooLarge
    );
}

#[test]
fn data_crosses_regions_and_stops_at_a_hole() {
    let half = MEMORY_BYTES / 2;
    let ranges = [(GuestAddress(0), half), (GuestAddress(half as u64), half)];
    let memory = GuestMemoryMmap::from_ranges(&ranges).unwrap();
    let across = crate::common::DescriptorFields {
        address: half as u64 - 2,
        ..fields(4, NEXT | WRITE, 1)
    };
    let outside = crate::common::DescriptorFields {
        address: MEMORY_BYTES as u64 - 1,
        ..fields(2, WRITE, 0)
    };
    split_descriptor(&memory, DESCRIPTORS, 0, across);
    split_descriptor(&memory, DESCRIPTORS, 1, outside);
    make_available(&memory, &[0], 1);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    assert_eq!(chain.write(&memory, 0, b"abcd").unwrap(), 4);
    assert_eq!(
        memory
            .read_obj::<[u8; 4]>(GuestAddress(half as u64 - 2))
            .unwrap(),
        *b"abcd"
    );
    assert!(chain.write(&memory, 3, b"def").is_err());
    queue.complete(head, 4).unwrap();
}

#[test]
fn descriptor_changes_after_pop_are_ignored() {
    let memory = memory();
    let table = crate::common::DescriptorFields {
        address: TABLES,
        ..fields(16, INDIRECT, 0)
    };
    split_descriptor(&memory, DESCRIPTORS, 0, table);
    split_descriptor(&memory, TABLES, 0, fields(8, 0, 0));
    make_available(&memory, &[0], 1);
    let (mut queue, mut chain) = device(&split(INDIRECT_FEATURE), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    split_descriptor(
        &memory,
        DESCRIPTORS,
        0,
        fields(u32::MAX, NEXT | INDIRECT, 9),
    );
    split_descriptor(&memory, TABLES, 0, fields(u32::MAX, WRITE | NEXT, 9));
    make_available(&memory, &[3], 1);
    assert_eq!(chain.readable(), [segment(BUFFERS, 8)]);
    assert!(chain.writable().is_empty());
    queue.complete(head, 0).unwrap();
    let _ = queue.flush().unwrap();
    assert_eq!(
        memory
            .read_obj::<u32>(GuestAddress(DEVICE_AREA + 4))
            .unwrap(),
        0,
        "the head it was"
    );
}

#[test]
fn used_length_is_bounded_by_buffers() {
    let memory = memory();
    split_descriptor(&memory, DESCRIPTORS, 0, fields(8, WRITE, 0));
    make_available(&memory, &[0], 1);
    let (mut queue, mut chain) = device(&basic_config(Layout::Split, 4), &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    let refused = UsedError::TooLong {
        written: 9,
        writable: 8,
    };
    assert_eq!(queue.complete(head, 9), Err(refused));
}

/// Writes an invalid used element or index to a split ring, as a malicious device would, and
/// returns the driver's error.
fn split_fault(id: u32, written: u32, index: u16) -> DeviceFault {
    let memory = memory();
    let config = basic_config(Layout::Split, 4);
    let mut driver = driver(&config, &memory);
    assert_eq!(
        driver.add(&[segment(BUFFERS, 8)], &[segment(BUFFERS, 4)]),
        Ok(0)
    );
    let _ = driver.publish().unwrap();
    memory.write_obj(id, GuestAddress(DEVICE_AREA + 4)).unwrap();
    memory
        .write_obj(written, GuestAddress(DEVICE_AREA + 8))
        .unwrap();
    memory
        .write_obj(index, GuestAddress(DEVICE_AREA + 2))
        .unwrap();
    let fault = driver.take_used().expect_err("the device lies");
    assert_eq!(driver.take_used(), Err(fault), "and is not believed again");
    assert_eq!(driver.fault(), Some(fault));
    fault
}

#[test]
fn driver_validates_id_length_and_index() {
    for id in [1, 3, 4, 65536, u32::MAX] {
        assert_eq!(split_fault(id, 0, 1), DeviceFault::UnknownId { id });
    }
    let too_long = DeviceFault::TooLong {
        written: 5,
        writable: 4,
    };
    assert_eq!(split_fault(0, 5, 1), too_long);
    for index in [2, 0x8000, 0xffff] {
        let jump = DeviceFault::UsedIndexJump { index, next: 0 };
        assert_eq!(split_fault(0, 0, index), jump);
    }
}

#[test]
fn chain_that_is_used_twice_is_refused() {
    let memory = memory();
    let config = basic_config(Layout::Split, 4);
    let mut driver = driver(&config, &memory);
    for _ in 0..2 {
        driver.add(&[segment(BUFFERS, 8)], &[]).unwrap();
    }
    let _ = driver.publish().unwrap();
    for slot in 0..2 {
        memory
            .write_obj(0_u32, GuestAddress(DEVICE_AREA + 4 + 8 * slot))
            .unwrap();
    }
    memory
        .write_obj(2_u16, GuestAddress(DEVICE_AREA + 2))
        .unwrap();
    assert!(driver.take_used().unwrap().is_some());
    assert_eq!(driver.take_used(), Err(DeviceFault::UnknownId { id: 0 }));
}

#[test]
fn packed_driver_validates_used_entries() {
    const USED: u16 = 1 << 15 | AVAIL;
    let cases = [
        (
            fields(5, USED | WRITE, 0),
            DeviceFault::TooLong {
                written: 5,
                writable: 4,
            },
        ),
        (fields(0, USED, 1), DeviceFault::UnknownId { id: 1 }),
        (
            fields(0, USED, 0xffff),
            DeviceFault::UnknownId { id: 0xffff },
        ),
    ];
    for (lie, fault) in cases {
        let memory = memory();
        let config = basic_config(Layout::Packed, 4);
        let mut driver = driver(&config, &memory);
        driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
        let _ = driver.publish().unwrap();
        packed_descriptor(&memory, DESCRIPTORS, 0, lie);
        assert_eq!(driver.take_used(), Err(fault));
    }
}

#[test]
fn driver_rejects_invalid_chains() {
    let memory = memory();
    let mut driver = driver(&basic_config(Layout::Split, 2), &memory);
    let one = segment(BUFFERS, 1);
    let malformed: [(&[_], &[_]); 5] = [
        (&[], &[]),
        (&[one; 3], &[]),
        (&[segment(BUFFERS, 0)], &[]),
        (&[segment(u64::MAX, 2)], &[]),
        (&[segment(0, u32::MAX)], &[one]),
    ];
    for (readable, writable) in malformed {
        assert_eq!(driver.add(readable, writable), Err(AddError::Malformed));
    }
    driver.add(&[one], &[]).unwrap();
    let full = AddError::Full { needed: 2, free: 1 };
    assert_eq!(driver.add(&[one], &[one]), Err(full));
}

#[test]
fn rings_must_be_inside_memory() {
    let memory = memory();
    let config = config(Layout::Split, 4, RingFeatures::default());
    let end = MEMORY_BYTES as u64;
    let addresses = [0xfebc_0000, end, end - 16];
    for address in addresses {
        let outside = Config {
            descriptors: address,
            ..config
        }
        .activate()
        .unwrap();
        let area = Area::Descriptors;
        let error = HostRing::new(&outside, &memory).expect_err("no memory there");
        assert_eq!(error, ConfigError::NotInMemory { area, address });
        let mut queue = DeviceQueue::new(&outside, GuestRing::new(&outside, &memory));
        let mut chain = Chain::new(&outside);
        make_available(&memory, &[3], 1);
        let fault = queue.pop(&mut chain).expect_err("no memory there either");
        let fault_for_descriptor = Fault::Ring { area, index: 6 };
        let source = ChainError::Fault(fault_for_descriptor);
        assert_eq!(fault, QueueError::Chain { head: 3, source });
    }
}

#[test]
fn table_outside_memory_is_a_fault() {
    for table in [0xfebc_0000, MEMORY_BYTES as u64 - 8, u64::MAX - 15] {
        let memory = memory();
        let descriptor = crate::common::DescriptorFields {
            address: table,
            ..fields(16, INDIRECT, 0)
        };
        split_descriptor(&memory, DESCRIPTORS, 0, descriptor);
        make_available(&memory, &[0], 1);
        let error = pop_chain_error(&split(INDIRECT_FEATURE), &memory);
        assert_eq!(error, ChainError::Fault(Fault::Table { table }));
    }
}

#[test]
fn restore_rejects_invalid_state() {
    let memory = memory();
    let state = |layout, size, next_avail, next_used| QueueState {
        config: config(layout, size, RingFeatures::default()),
        next_avail,
        next_used,
        signalled: None,
        kicks_enabled: true,
    };
    let restore = |state: QueueState| {
        let restored = state.restore(|config| HostRing::new(config, &memory));
        restored.map(|queue| queue.state().unwrap())
    };
    let apart = RestoreError::InFlight {
        next_avail: 9,
        next_used: 2,
    };
    assert_eq!(restore(state(Layout::Split, 4, 9, 2)), Err(apart));
    let outside = RestoreError::OutOfRange { position: 4 };
    assert_eq!(restore(state(Layout::Packed, 4, 4, 4)), Err(outside));
    let size = RestoreError::Config(ConfigError::Size { size: 3 });
    assert_eq!(restore(state(Layout::Split, 3, 0, 0)), Err(size));
    for good in [
        state(Layout::Split, 4, 65535, 65535),
        state(Layout::Packed, 4, 0x8003, 0x8003),
    ] {
        assert_eq!(restore(good), Ok(good));
    }
    // If the restored position does not match the ring, the first pop reports a jump in
    // `avail.idx`.
    make_available(&memory, &[], 0);
    let mut queue = state(Layout::Split, 4, 100, 100)
        .restore(|config| HostRing::new(config, &memory))
        .unwrap();
    let mut chain = Chain::new(queue.config());
    let jump = QueueError::AvailIndexJump {
        index: 0,
        next: 100,
    };
    assert_eq!(queue.pop(&mut chain), Err(jump));
}

#[test]
fn save_rejects_in_flight_chains() {
    let memory = memory();
    for layout in [Layout::Split, Layout::Packed] {
        let config = basic_config(layout, 4);
        let mut driver = driver(&config, &memory);
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let (mut queue, mut chain) = device(&config, &memory);
        let head = queue.pop(&mut chain).unwrap().expect("a chain");
        assert_eq!(queue.state().map_err(|error| error.count), Err(1));
        queue.complete(head, 0).unwrap();
        assert!(queue.state().is_err(), "not shown to the driver");
        let _ = queue.flush().unwrap();
        assert!(queue.state().is_ok());
    }
}

/// A restored queue behaves exactly like the original.
#[test]
fn restored_queue_resumes() {
    for (layout, event_idx) in [
        (Layout::Split, false),
        (Layout::Split, true),
        (Layout::Packed, false),
        (Layout::Packed, true),
    ] {
        let memory = memory();
        let features = RingFeatures {
            event_idx,
            ..RingFeatures::default()
        };
        let config = config(layout, 4, features).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut queue, mut chain) = device(&config, &memory);
        for count in 0..23 {
            driver.add(&[segment(BUFFERS + count, 1)], &[]).unwrap();
            let _ = driver.publish().unwrap();
            let saved = serde_json::to_string(&queue.state().unwrap()).unwrap();
            let saved: QueueState = serde_json::from_str(&saved).unwrap();
            queue = saved
                .restore(|config| HostRing::new(config, &memory))
                .unwrap();
            let head = queue.pop(&mut chain).unwrap().expect("a chain");
            assert_eq!(chain.readable(), [segment(BUFFERS + count, 1)]);
            queue.complete(head, 0).unwrap();
            let _ = queue.flush().unwrap();
            assert!(driver.take_used().unwrap().is_some());
        }
    }
}
