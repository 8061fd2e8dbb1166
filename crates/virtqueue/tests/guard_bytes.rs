//! A device writes only its own fields of a ring, and only values that the specification allows.
//!
//! Guest memory is compared before each of the device's accesses, so a value that stands only for
//! a moment is found too. All bytes outside the fields are guards.

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::sample::Index;
use virtqueue::driver::IndirectTables;
use virtqueue::recovery::Tracking;
use virtqueue::testing::{self, Interleaved, segment};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{Config, DeviceQueue, DriverQueue, HostRing, Layout};

use crate::common::all_configs;
use crate::common::owner::Requests;

const SIZE: u16 = 4;
const DESCRIPTORS: usize = 0x40;
const DRIVER: usize = 0xc0;
const DEVICE: usize = 0x100;
const TABLES: u64 = 0x180;
const BYTES: usize = 0x240;
const GUARD: u8 = 0xa5;
/// The length of each request's writable buffer.
const LENGTH: u16 = 9;

type Image = [u8; BYTES];

fn image(memory: &GuestMemoryMmap) -> Image {
    let mut bytes = [0; BYTES];
    memory.read_slice(&mut bytes, GuestAddress(0)).unwrap();
    bytes
}

/// Returns whether the device may store `value` in the 16 bits at `address` (virtio 1.3, 2.7.8,
/// 2.7.10.2, 2.8.13 and 2.8.14).
fn is_allowed(config: &Config, address: usize, value: u16) -> bool {
    let size = usize::from(SIZE);
    let has_event_index = config.features.event_idx;
    match (config.layout, address.checked_sub(DEVICE)) {
        (Layout::Split, Some(0)) => value <= u16::from(!has_event_index),
        (Layout::Split, Some(2)) => true,
        (Layout::Split, Some(offset)) if offset < 4 + 8 * size => match (offset - 4) % 8 {
            0 => value < SIZE,
            4 => value <= LENGTH,
            _ => value == 0,
        },
        (Layout::Split, Some(offset)) => offset == 4 + 8 * size && has_event_index,
        (Layout::Packed, Some(0)) => value & 0x7fff < SIZE,
        (Layout::Packed, Some(2)) => value <= 1 + u16::from(has_event_index),
        (Layout::Packed, None) if (DESCRIPTORS..DESCRIPTORS + 16 * size).contains(&address) => {
            match address % 16 {
                8 => value <= LENGTH,
                10 => value == 0,
                12 => value < SIZE,
                // `AVAIL` and `USED` are equal in a used descriptor, which may also have `WRITE`.
                14 => [0, 0x8080].contains(&(value & !2)),
                _ => false,
            }
        }
        _ => false,
    }
}

fn run(config: Config, is_tracked: bool, steps: &[(u8, Index)]) {
    let memory = testing::memory(0x1000);
    memory
        .write_slice(&[GUARD; BYTES], GuestAddress(0))
        .unwrap();
    let active = config.activate().unwrap();
    let ring = || HostRing::new(&active, &memory).unwrap();
    let tables = IndirectTables {
        address: TABLES,
        entries: 2,
    };
    let tables = config.features.indirect.then_some(tables);
    let mut driver = DriverQueue::new(&active, ring(), tables).unwrap();
    if config.layout == Layout::Split && !config.features.event_idx {
        // The used ring ends before `avail_event`. SeaBIOS keeps its queue's size there.
        let end = GuestAddress(config.device + 4 + 8 * u64::from(SIZE));
        memory.write_slice(&[GUARD; 2], end).unwrap();
    }

    let seen = RefCell::new(image(&memory));
    let check = || {
        let now = image(&memory);
        let before = seen.replace(now);
        let words = before.as_chunks().0.iter().zip(now.as_chunks().0);
        for (index, (_, word)) in words.enumerate().filter(|(_, (old, new))| old != new) {
            let address = 2 * index;
            let value = u16::from_le_bytes(*word);
            let is_allowed = is_allowed(&config, address, value);
            assert!(is_allowed, "{value:#x} at {address:#x} of {config:?}");
        }
    };
    let start = |base| {
        let tracking = match is_tracked {
            true => Tracking::InOrder,
            false => Tracking::Untracked { was_released: true },
        };
        let ring = Interleaved::new(ring(), &check);
        DeviceQueue::recover(&active, ring, base, tracking)
            .unwrap()
            .0
    };
    let mut queue = start(0x8000);
    let mut requests = Requests::new(&memory);
    let mut held = Vec::new();
    for (action, index) in steps {
        match action {
            0..4 => {
                let header = &[segment(0x800, 1)][..index.index(2)];
                while driver.take_used().unwrap().is_some() {}
                let _is_full = driver.add(header, &[segment(0x900, LENGTH.into())]);
                let _ = driver.publish().unwrap();
                seen.replace(image(&memory));
            }
            4..7 if !held.is_empty() => {
                let request: virtqueue::KeptRequest<_> = held.remove(index.index(held.len()));
                request.complete(LENGTH.into());
            }
            7 if held.is_empty() && queue.outstanding() == 0 => {
                queue = start(queue.release().unwrap());
            }
            _ => {
                let _ = requests.serve(&mut queue).unwrap();
                held.extend(std::iter::from_fn(|| requests.pop()));
            }
        }
        check();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(100)))]

    #[test]
    fn device_writes_only_what_the_specification_allows(
        steps in prop::collection::vec((0..11_u8, any::<Index>()), 0..80),
    ) {
        for config in all_configs(SIZE) {
            let config = Config {
                descriptors: DESCRIPTORS as u64,
                driver: DRIVER as u64,
                device: DEVICE as u64,
                ..*config.config()
            };
            run(config, true, &steps);
            run(config, false, &steps);
        }
    }
}
