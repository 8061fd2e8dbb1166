//! Tests of each notification suppression mechanism in virtio 1.3.

use crate::common::{
    BUFFERS, DEVICE_AREA, DRIVER_AREA, complete_some, config, device, driver, memory, segment,
};
use virtqueue::notify::{NotifyCounters, Suppression};
use virtqueue::vm_memory::{Bytes, GuestAddress};
use virtqueue::{Layout, Notify, RingFeatures};

const FLAGS: RingFeatures = RingFeatures {
    event_idx: false,
    indirect: false,
    in_order: false,
};
const EVENT_IDX: RingFeatures = RingFeatures {
    event_idx: true,
    ..FLAGS
};
const IN_ORDER: RingFeatures = RingFeatures {
    in_order: true,
    ..FLAGS
};

#[test]
fn no_interrupt_flag_suppresses_interrupts() {
    for (layout, flag) in [(Layout::Split, 1_u32), (Layout::Packed, 1 << 16)] {
        let memory = memory();
        let config = config(layout, 4, FLAGS).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        driver.disable_interrupts().unwrap();
        assert_eq!(
            memory.read_obj::<u32>(GuestAddress(DRIVER_AREA)).unwrap() & flag,
            flag
        );
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let head = device.pop(&mut chain).unwrap().unwrap();
        device.complete(head, 0).unwrap();
        assert_eq!(device.flush(), Ok(Notify::Suppressed(Suppression::Flag)));
        let held_back = NotifyCounters {
            sent: 0,
            by_flag: 1,
            by_event: 0,
        };
        assert_eq!(device.counters().interrupts, held_back);
    }
}

/// No interrupt is needed if a polling driver has already consumed the used chains when the device
/// calls `needs_interrupt`.
#[test]
fn deferred_check_suppresses_needless_interrupts() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let config = config(layout, 4, EVENT_IDX).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        let _ = driver.enable_interrupts().unwrap();
        for sees in [true, true, false, true] {
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            let _ = driver.publish().unwrap();
            let head = device.pop(&mut chain).unwrap().unwrap();
            device.complete(head, 0).unwrap();
            assert_eq!(device.flush_without_interrupt(), Ok(true));
            assert_eq!(device.flush_without_interrupt(), Ok(false));
            let mut take = || {
                assert!(driver.take_used().unwrap().is_some());
                let _ = driver.enable_interrupts().unwrap();
            };
            if sees {
                take();
                assert_eq!(
                    device.needs_interrupt(),
                    Ok(Notify::Suppressed(Suppression::Event))
                );
            } else {
                assert_eq!(device.needs_interrupt(), Ok(Notify::Send));
                take();
            }
            assert_eq!(device.needs_interrupt(), Ok(Notify::Idle));
        }
    }
}

#[test]
fn no_notify_flag_suppresses_kicks() {
    for (layout, flag) in [(Layout::Split, 1_u32), (Layout::Packed, 1 << 16)] {
        let memory = memory();
        let config = config(layout, 4, FLAGS).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, _) = device(&config, &memory);
        device.disable_kicks().unwrap();
        assert_eq!(
            memory.read_obj::<u32>(GuestAddress(DEVICE_AREA)).unwrap() & flag,
            flag
        );
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
        assert_eq!(driver.publish(), Ok(Notify::Suppressed(Suppression::Flag)));
        device.count_kick();
        assert_eq!(
            (device.counters().kicks, device.counters().kicks_unwanted),
            (0, 1)
        );
    }
}

/// With `VIRTIO_F_EVENT_IDX`, the specification says "The device MUST set flags to 0". The same
/// rule applies to the driver.
#[test]
fn flags_stay_zero_with_event_idx() {
    let memory = memory();
    let config = config(Layout::Split, 4, EVENT_IDX).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, _) = device(&config, &memory);
    device.disable_kicks().unwrap();
    driver.disable_interrupts().unwrap();
    for area in [DRIVER_AREA, DEVICE_AREA] {
        assert_eq!(memory.read_obj::<u16>(GuestAddress(area)).unwrap(), 0);
    }
}

#[test]
fn batch_causes_one_kick() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let config = config(layout, 8, EVENT_IDX).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, _) = device(&config, &memory);
        let _ = device.enable_kicks().unwrap();
        let kicks = [(); 5].map(|()| {
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            driver.publish().unwrap().is_due()
        });
        assert_eq!(kicks, [true, false, false, false, false], "{layout:?}");
        assert_eq!(driver.counters().kicks.by_event, 4);
    }
}

#[test]
fn one_store_of_the_used_index_publishes_a_batch() {
    let memory = memory();
    let config = config(Layout::Split, 8, FLAGS).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for _ in 0..6 {
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
    }
    let _ = driver.publish().unwrap();
    while let Some(head) = device.pop(&mut chain).unwrap() {
        device.complete(head, 0).unwrap();
        assert_eq!(
            driver.take_used(),
            Ok(None),
            "nothing shows before the flush"
        );
    }
    assert_eq!(device.flush(), Ok(Notify::Send));
    assert_eq!(device.flush(), Ok(Notify::Idle));
    assert_eq!(
        (device.counters().chains, device.counters().flushes()),
        (6, 1)
    );
    assert_eq!(
        std::iter::from_fn(|| driver.take_used().unwrap()).count(),
        6
    );
}

/// The device writes one used element at the start of each batch, with the id of the batch's last
/// chain (virtio 1.3, 2.7.9 and 2.8.8).
#[test]
fn in_order_merges_only_chains_without_writable_buffers() {
    let memory = memory();
    let config = config(Layout::Split, 8, IN_ORDER).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    let untouched = 0xdead_beef_u32;
    for slot in 0..8 {
        let element = GuestAddress(DEVICE_AREA + 4 + 8 * slot);
        memory.write_obj(untouched, element).unwrap();
    }
    let buffer = [segment(BUFFERS, 4)];
    for is_writable in [false, false, false, true, true, false, false] {
        let (readable, writable) = buffer.split_at(usize::from(!is_writable));
        driver.add(readable, writable).unwrap();
    }
    let _ = driver.publish().unwrap();
    // DPDK's driver reads an element for each receive buffer, even if that is full.
    for written in [0, 0, 0, 4, 4, 0, 0] {
        let head = device.pop(&mut chain).unwrap().unwrap();
        device.complete(head, written).unwrap();
    }
    let _ = device.flush().unwrap();
    let id = |slot: u64| {
        memory
            .read_obj::<u32>(GuestAddress(DEVICE_AREA + 4 + 8 * slot))
            .unwrap()
    };
    let expected = [2, untouched, untouched, 3, 4, 6, untouched];
    assert_eq!([0, 1, 2, 3, 4, 5, 6].map(id), expected);
    let used = std::iter::from_fn(|| driver.take_used().unwrap());
    let used: Vec<_> = used.map(|used| (used.id, used.written)).collect();
    assert_eq!(
        used,
        [(0, 0), (1, 0), (2, 0), (3, 4), (4, 4), (5, 0), (6, 0)]
    );
}

#[test]
fn largest_packed_ring_interrupts_after_wrapping_twice() {
    let memory = memory();
    let mut config = config(Layout::Packed, 0x8000, FLAGS);
    config.descriptors = 0x10_0000;
    let config = config.activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for _ in 0..2 {
        driver.add(&vec![segment(BUFFERS, 1); 0x8000], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let head = device.pop(&mut chain).unwrap().unwrap();
        device.complete(head, 0).unwrap();
        assert_eq!(device.flush_without_interrupt(), Ok(true));
        assert!(driver.take_used().unwrap().is_some());
    }
    assert_eq!(device.needs_interrupt(), Ok(Notify::Send));
}

/// Interrupting before the chain is published would use up its only notification.
#[test]
fn deferred_check_ignores_chains_that_are_not_flushed() {
    let memory = memory();
    for config in crate::common::all_configs(2).filter(|active| active.config().features.event_idx)
    {
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        for count in [1, 1, 2, 1, 2] {
            for _ in 0..count {
                driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            }
            let _ = driver.publish().unwrap();
            assert_eq!(complete_some(&mut device, &mut chain, 2, |_| 0), Ok(count));
            let _ = driver.enable_interrupts().unwrap();
            assert!(!device.needs_interrupt().unwrap().is_due(), "{config:?}");
            assert_eq!(device.flush_without_interrupt(), Ok(true));
            assert_eq!(device.needs_interrupt(), Ok(Notify::Send), "{config:?}");
            assert_eq!(
                crate::common::take_all(&mut driver).len(),
                usize::from(count)
            );
            // Publish a chain without deciding on its interrupt yet.
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            let _ = driver.publish().unwrap();
            assert_eq!(complete_some(&mut device, &mut chain, 2, |_| 0), Ok(1));
            assert_eq!(device.flush_without_interrupt(), Ok(true));
            assert!(driver.take_used().unwrap().is_some());
        }
    }
}

#[test]
fn deferred_check_interrupts_after_the_index_has_wrapped() {
    let memory = memory();
    let config = config(Layout::Split, 256, EVENT_IDX).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for _ in 0..256 {
        crate::common::take_all(&mut driver);
        let _ = driver.enable_interrupts().unwrap();
        while driver.add(&[segment(BUFFERS, 1)], &[]).is_ok() {}
        let _ = driver.publish().unwrap();
        assert_eq!(complete_some(&mut device, &mut chain, 256, |_| 0), Ok(256));
        assert_eq!(device.flush_without_interrupt(), Ok(true));
    }
    assert_eq!(device.needs_interrupt(), Ok(Notify::Send));
}
