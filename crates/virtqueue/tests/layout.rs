//! Checks the in-memory ring format against virtio 1.3. Tests that connect our driver to our device
//! would miss a mistake made by both.

use crate::common::{
    BUFFERS, DESCRIPTORS, DRIVER_AREA, TABLES, basic_config, config, device, driver,
    indirect_driver, memory, segment,
};
use virtqueue::ring::Area;
use virtqueue::vm_memory::{Bytes, GuestAddress};
use virtqueue::{GuestRing, HostRing, Layout, Notify, Pending, Ring, RingFeatures};

/// The expected values are from virtio 1.3, 2.7 and 2.8.10.
#[test]
fn areas_have_the_specified_lengths() {
    for (layout, lengths) in [
        (Layout::Split, [128, 22, 70]),
        (Layout::Packed, [128, 4, 4]),
    ] {
        assert_eq!(
            Area::ALL.map(|area| basic_config(layout, 8).length(area)),
            lengths
        );
    }
}

#[test]
fn rings_copy_long_tables_and_stay_within_their_areas() {
    let memory = memory();
    let config = basic_config(Layout::Split, 8);
    let guest = GuestRing::new(&config, &memory);
    let host = HostRing::new(&config, &memory).unwrap();
    let table: Vec<_> = (0..40).map(|index| [index, !index]).collect();
    guest.write_table(DESCRIPTORS, &table).unwrap();
    host.write_table(TABLES, &table).unwrap();
    let mut copy = vec![[0; 2]; 40];
    guest.read_table(TABLES, &mut copy).unwrap();
    assert_eq!(copy, table);
    assert_eq!(
        [guest.load_descriptor(7), host.load_descriptor(7)],
        [Ok([7, !7]); 2]
    );
    assert!(host.load_descriptor(8).is_err());
    guest.store_u32_pair(Area::Descriptors, 3, [5, 6]).unwrap();
    let pair: [u32; 2] = memory.read_obj(GuestAddress(DESCRIPTORS + 12)).unwrap();
    assert_eq!(pair, [5, 6]);
}

/// One used descriptor completes a whole batch, and a partly written buffer ends the batch (virtio
/// 1.3, 2.8.8).
#[test]
fn packed_in_order_merges_only_chains_without_writable_buffers() {
    let memory = memory();
    let features = RingFeatures {
        in_order: true,
        ..RingFeatures::default()
    };
    let config = config(Layout::Packed, 5, features).activate().unwrap();
    memory
        .write_slice(&[0xff; 80], GuestAddress(DESCRIPTORS))
        .unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for _ in 0..2 {
        driver.add(&[segment(BUFFERS, 4)], &[]).unwrap();
    }
    for _ in 0..2 {
        driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
    }
    let _ = driver.publish().unwrap();
    for written in [0, 0, 4, 1] {
        let head = device.pop(&mut chain).unwrap().unwrap();
        device.complete(head, written).unwrap();
    }
    assert_eq!(device.flush(), Ok(Notify::Send));
    // Each row is `[length low, length high, id, flags]`.
    let expected = [
        [0, 0, 1, 0x8080],
        [4, 0, 1, 0x80],
        [4, 0, 2, 0x8082],
        [1, 0, 3, 0x8082],
        [0; 4],
    ];
    for (slot, fields) in (0..).zip(expected) {
        let at = GuestAddress(DESCRIPTORS + 16 * slot + 8);
        assert_eq!(memory.read_obj::<[u16; 4]>(at).unwrap(), fields);
    }
}

#[test]
fn delayed_interrupt_is_due_after_three_quarters_even_across_restores() {
    for (layout, at, event) in [
        (Layout::Split, DRIVER_AREA + 36, 9),
        (Layout::Packed, DRIVER_AREA, 0x2_8009),
    ] {
        let memory = memory();
        let features = RingFeatures {
            event_idx: true,
            ..RingFeatures::default()
        };
        let config = config(layout, 16, features).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        for _ in 0..12 {
            driver.add(&[segment(0, u32::MAX)], &[]).unwrap();
        }
        let _ = driver.publish().unwrap();
        assert_eq!(driver.enable_interrupts_delayed(), Ok(Pending::None));
        assert_eq!(memory.read_obj::<u32>(GuestAddress(at)).unwrap(), event);
        for index in 0..12 {
            let mut state = device.state().unwrap();
            // Clear `signalled` in one iteration, which must force an interrupt.
            state.signalled = state.signalled.filter(|_| index != 3);
            device = state
                .restore(|config| HostRing::new(config, &memory))
                .unwrap();
            let head = device.pop(&mut chain).unwrap().unwrap();
            device.complete(head, 0).unwrap();
            assert_eq!(
                device.flush().unwrap().is_due(),
                matches!(index, 3 | 9),
                "{index}"
            );
        }
    }
}

#[test]
fn only_chains_of_several_buffers_use_an_indirect_table() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let features = RingFeatures {
            indirect: true,
            ..RingFeatures::default()
        };
        let mut driver = indirect_driver(&config(layout, 4, features).activate().unwrap(), &memory);
        for (index, address) in (0..).zip([BUFFERS, TABLES + 64, TABLES + 128]) {
            driver
                .add(&[segment(BUFFERS, 1); 3][..=usize::from(index)], &[])
                .unwrap();
            assert_eq!(driver.ring().load_descriptor(index).unwrap()[0], address);
            assert_eq!(driver.free(), 3 - index);
        }
    }
}
