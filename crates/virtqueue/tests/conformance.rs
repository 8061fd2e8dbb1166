//! Tests the virtio 1.3 requirements that are not covered elsewhere, and checks that the tests
//! named in `doc/conformance.md` exist.

use std::cell::RefCell;
use std::fs;

use virtqueue::internal::descriptor::{
    INDIRECT, NEXT, PackedDescriptor, SplitDescriptor, USED, WRITE,
};
use virtqueue::ring::Area;
use virtqueue::testing::{Interleaved, used_elements};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{
    Chain, Config, DeviceQueue, DriverQueue, HostRing, Layout, Notify, Ring, RingFeatures,
};

use crate::common::{
    BUFFERS, DESCRIPTORS, DEVICE_AREA, DRIVER_AREA, TABLES, all_configs, basic_config,
    complete_some, config, device, driver, indirect_driver, memory, segment, take_all,
};

#[test]
fn conformance_document_names_existing_tests() {
    let read = |path: &str| fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR")));
    let document = read("doc/conformance.md").unwrap();
    let code = document.split('`').skip(1).step_by(2);
    let paths = code.filter_map(|code| code.split_once("::"));
    let tests: Vec<_> = paths
        .filter(|(module, _)| module.starts_with(char::is_lowercase))
        .collect();
    assert!(tests.len() > 50, "the table names tests as `module::test`");
    for (module, test) in tests {
        let source = read(&format!("tests/{module}.rs"));
        let source = source
            .or_else(|_| read(&format!("src/{module}.rs")))
            .unwrap();
        let (before, _) = source.split_once(&format!("fn {test}(")).expect(test);
        let attributes = before.rsplit("\n\n").next().unwrap();
        assert!(
            attributes.contains("#[test]") && !attributes.contains("#[ignore"),
            "{test} is a test that always runs"
        );
    }
}

fn bytes(memory: &GuestMemoryMmap, address: u64) -> [u64; 16] {
    memory.read_obj(GuestAddress(address)).unwrap()
}

#[test]
fn each_area_needs_exactly_its_alignment() {
    for (layout, alignments) in [(Layout::Split, [16, 2, 4]), (Layout::Packed, [16, 4, 4])] {
        for (area, alignment) in alignments.into_iter().enumerate() {
            for offset in 0..32 {
                let mut addresses = [DESCRIPTORS, DRIVER_AREA, DEVICE_AREA];
                addresses[area] += offset;
                let [descriptors, driver, device] = addresses;
                let config = Config {
                    descriptors,
                    driver,
                    device,
                    ..*basic_config(layout, 4).config()
                };
                assert_eq!(config.activate().is_ok(), offset % alignment == 0);
            }
        }
    }
}

#[test]
fn device_writes_neither_the_split_table_nor_the_driver_area() {
    for config in all_configs(8).filter(|config| config.config().features.indirect) {
        let memory = memory();
        let mut driver = indirect_driver(&config, &memory);
        driver
            .add(&[segment(BUFFERS, 4)], &[segment(BUFFERS + 0x100, 4)])
            .unwrap();
        let _ = driver.publish().unwrap();
        let is_split = config.config().layout == Layout::Split;
        let read_only = || {
            let table = is_split.then(|| bytes(&memory, DESCRIPTORS));
            (
                table,
                [DRIVER_AREA, TABLES, BUFFERS].map(|at| bytes(&memory, at)),
            )
        };
        let before = read_only();
        let served = virtqueue::testing::serve(&mut device(&config, &memory).0, |chain| {
            chain
                .write(&memory, 0, b"too long")
                .unwrap()
                .try_into()
                .unwrap()
        });
        assert_eq!((served, read_only()), (Ok(Notify::Send), before));
    }
}

#[test]
fn in_order_driver_links_descriptors_in_ring_order() {
    let memory = memory();
    let features = RingFeatures {
        in_order: true,
        ..RingFeatures::default()
    };
    let config = config(Layout::Split, 4, features).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    let mut index = 0;
    for count in [3, 2, 4, 1, 3, 3] {
        assert_eq!(
            driver.add(&vec![segment(BUFFERS, 1); count], &[]),
            Ok(index)
        );
        for left in (0..count).rev() {
            let descriptor = SplitDescriptor::decode(driver.ring().load_descriptor(index).unwrap());
            index = (index + 1) % 4;
            let next = (descriptor.flags & NEXT != 0).then_some(descriptor.next);
            assert_eq!(next, (left > 0).then_some(index));
        }
        let _ = driver.publish().unwrap();
        assert_eq!(complete_some(&mut device, &mut chain, 1, |_| 0), Ok(1));
        let _ = device.flush().unwrap();
        assert_eq!(take_all(&mut driver).len(), 1);
    }
}

#[test]
fn driver_writes_tables_in_order_and_with_permitted_flags() {
    for config in all_configs(4).filter(|config| config.config().features.indirect) {
        let memory = memory();
        let mut driver = indirect_driver(&config, &memory);
        driver
            .add(&[segment(BUFFERS, 1)], &[segment(BUFFERS, 1); 2])
            .unwrap();
        let _ = driver.publish().unwrap();
        let mut table = [[0; 2]; 3];
        driver.ring().read_table(TABLES, &mut table).unwrap();
        let head = driver.ring().load_descriptor(0).unwrap();
        let flags = if config.config().layout == Layout::Split {
            let table = table.map(SplitDescriptor::decode);
            assert_eq!(table.map(|entry| entry.flags), [NEXT, NEXT | WRITE, WRITE]);
            assert_eq!([table[0].next, table[1].next], [1, 2]);
            SplitDescriptor::decode(head).flags
        } else {
            assert_eq!(
                table.map(|entry| PackedDescriptor::decode(entry).flags),
                [0, WRITE, WRITE]
            );
            PackedDescriptor::decode(head).flags
        };
        assert_eq!(flags & (NEXT | WRITE | INDIRECT), INDIRECT);
    }
}

#[test]
#[should_panic(expected = "tables are negotiated")]
fn driver_uses_no_table_without_the_feature() {
    indirect_driver(&basic_config(Layout::Split, 4), &memory());
}

#[test]
fn driver_clears_the_flags_of_a_new_used_ring() {
    let memory = memory();
    memory
        .write_obj(u32::MAX, GuestAddress(DEVICE_AREA))
        .unwrap();
    let driver = driver(&basic_config(Layout::Split, 4), &memory);
    assert_eq!(
        driver
            .ring()
            .load_u32(Area::Device, 0, std::sync::atomic::Ordering::Relaxed),
        Ok(0)
    );
}

/// Checks both kicks and interrupts with every combination of suppression flag and event index.
#[test]
fn split_notifications_follow_only_the_negotiated_field() {
    for case in 0..8_u16 {
        let (event_idx, flags, event) = (case & 4 != 0, case >> 1 & 1, case & 1);
        let memory = memory();
        let features = RingFeatures {
            event_idx,
            ..RingFeatures::default()
        };
        let config = config(Layout::Split, 4, features).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        for (at, value) in [
            (DRIVER_AREA, flags),
            (DRIVER_AREA + 12, event),
            (DEVICE_AREA, flags),
            (DEVICE_AREA + 36, event),
        ] {
            memory.write_obj(value, GuestAddress(at)).unwrap();
        }
        for index in 0..3 {
            let is_due = if event_idx {
                index == event
            } else {
                flags == 0
            };
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            assert_eq!(driver.publish().unwrap().is_due(), is_due, "{case}");
            assert_eq!(complete_some(&mut device, &mut chain, 1, |_| 0), Ok(1));
            assert_eq!(device.flush().unwrap().is_due(), is_due, "{case}");
        }
    }
}

#[test]
fn split_flags_are_zero_or_one() {
    let memory = memory();
    let config = basic_config(Layout::Split, 4);
    let (mut driver, (mut device, _)) = (driver(&config, &memory), device(&config, &memory));
    let flags =
        || [DRIVER_AREA, DEVICE_AREA].map(|at| memory.read_obj::<u16>(GuestAddress(at)).unwrap());
    driver.disable_interrupts().unwrap();
    device.disable_kicks().unwrap();
    assert_eq!(flags(), [1, 1]);
    let _ = (
        driver.enable_interrupts().unwrap(),
        device.enable_kicks().unwrap(),
    );
    assert_eq!(flags(), [0, 0]);
}

#[test]
fn spurious_notifications_yield_no_chains() {
    let memory = memory();
    for config in all_configs(2) {
        let (mut driver, (mut device, mut chain)) =
            (driver(&config, &memory), device(&config, &memory));
        // Wrap the ring several times, so that it contains stale entries.
        for _ in 0..7 {
            assert_eq!(
                (device.pop(&mut chain), driver.take_used()),
                (Ok(None), Ok(None))
            );
            assert_eq!(
                (device.flush(), driver.publish()),
                (Ok(Notify::Idle), Ok(Notify::Idle))
            );
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            let _ = driver.publish().unwrap();
            assert_eq!(complete_some(&mut device, &mut chain, 2, |_| 0), Ok(1));
            let _ = device.flush().unwrap();
            assert_eq!(take_all(&mut driver).len(), 1);
        }
    }
}

/// The device polls the ring before each of the driver's memory accesses.
#[test]
fn device_never_sees_part_of_a_chain() {
    for config in all_configs(4) {
        let memory = memory();
        let (device, chain) = device(&config, &memory);
        let (device, found) = (RefCell::new((device, chain)), RefCell::new(Vec::new()));
        let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
            let (device, chain) = &mut *device.borrow_mut();
            let record = |chain: &Chain| {
                found.borrow_mut().push(chain.readable().to_vec());
                0
            };
            complete_some(device, chain, 4, record).unwrap();
            let _ = device.flush().unwrap();
        });
        let mut driver = DriverQueue::new(&config, ring, None).unwrap();
        for round in 0..5 {
            let buffers = [1, 2, 3].map(|length| segment(BUFFERS + round, length));
            driver.add(&buffers, &[]).unwrap();
            assert!(
                driver.add(&buffers, &[]).is_err(),
                "the ring lacks room for a whole chain"
            );
            let _ = driver.publish().unwrap();
            assert_eq!(
                (take_all(&mut driver).len(), found.take()),
                (1, vec![buffers.to_vec()])
            );
        }
    }
}

/// The driver polls the ring before each of the device's memory accesses, and reuses completed
/// buffers.
#[test]
fn driver_sees_length_and_data_with_the_used_chain() {
    for config in all_configs(2) {
        let memory = memory();
        let (driver, found) = (
            RefCell::new(driver(&config, &memory)),
            RefCell::new(Vec::new()),
        );
        driver
            .borrow_mut()
            .add(&[], &[segment(BUFFERS, 8)])
            .unwrap();
        let _ = driver.borrow_mut().publish().unwrap();
        let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
            let mut driver = driver.borrow_mut();
            if let Some(used) = driver.take_used().unwrap() {
                let data: u32 = memory.read_obj(GuestAddress(BUFFERS)).unwrap();
                found.borrow_mut().push((used.written, data));
                driver.add(&[], &[segment(BUFFERS, 8)]).unwrap();
                let _ = driver.publish().unwrap();
            }
        });
        let (mut device, mut chain) = (DeviceQueue::new(&config, ring), Chain::new(&config));
        for written in 1..=8_u32 {
            let head = device.pop(&mut chain).unwrap().unwrap();
            chain.write(&memory, 0, &written.to_ne_bytes()).unwrap();
            device.complete(head, written).unwrap();
            let _ = device.flush().unwrap();
            assert_eq!(found.take(), [(written, written)]);
        }
        if config.config().layout == Layout::Split {
            assert!(
                used_elements(&memory, &config)
                    .iter()
                    .map(|used| used.1)
                    .eq([7, 8])
            );
        }
    }
}

#[test]
fn packed_descriptors_are_not_modified_after_publication() {
    let memory = memory();
    let config = basic_config(Layout::Packed, 4);
    let (mut driver, (mut device, mut chain)) =
        (driver(&config, &memory), device(&config, &memory));
    let ring = HostRing::new(&config, &memory).unwrap();
    let slots = || [0, 1, 2, 3].map(|slot| ring.load_descriptor(slot).unwrap());
    for count in 0..4 {
        let before = slots();
        driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
        let _ = driver.publish().unwrap();
        assert_eq!(slots()[..count], before[..count]);
    }
    let available = slots();
    assert!(driver.add(&[], &[segment(BUFFERS, 1)]).is_err());
    assert_eq!(slots(), available);
    for count in 0..4 {
        let before = slots();
        assert_eq!(complete_some(&mut device, &mut chain, 1, |_| 2), Ok(1));
        let _ = device.flush().unwrap();
        assert_eq!(slots()[..count], before[..count]);
        assert_ne!(PackedDescriptor::decode(slots()[count]).flags & USED, 0);
    }
}
