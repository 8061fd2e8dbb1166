//! Uses a counting allocator to check that processing chains does not allocate.
#![expect(deprecated, reason = "`AsyncQueue` is released, and must keep working")]

use std::io::Write;

use test_support::AllocationCounter;
use virtqueue::iovec::IoVecs;
use virtqueue::{AsyncQueue, Layout, RingFeatures};

use crate::common::{BUFFERS, all_configs, config, device, indirect_driver, memory, segment};

#[global_allocator]
static ALLOCATIONS: AllocationCounter = AllocationCounter;

#[test]
fn chains_cost_no_allocation() {
    for layout in [Layout::Split, Layout::Packed] {
        let memory = memory();
        let features = RingFeatures {
            event_idx: true,
            indirect: true,
            in_order: true,
        };
        let config = config(layout, 64, features).activate().unwrap();
        let mut driver = indirect_driver(&config, &memory);
        let (mut device, mut chain) = device(&config, &memory);
        let buffers = [segment(BUFFERS, 64); 40];
        let before = ALLOCATIONS.count();
        for length in (1..=40).cycle().take(1_000) {
            driver.add(&buffers[..length], &[]).unwrap();
            let _ = driver.publish().unwrap();
            let head = device.pop(&mut chain).unwrap().unwrap();
            device.complete(head, 0).unwrap();
            let _ = device.flush().unwrap();
            driver.take_used().unwrap().unwrap();
        }
        let after = ALLOCATIONS.count();
        assert_eq!(after - before, 0, "{layout:?}");
        assert!(before > 0, "the allocator counts");
    }
}

#[test]
fn owned_chains_and_their_views_reuse_their_storage() {
    let memory = memory();
    for config in all_configs(8) {
        let mut driver = crate::common::driver(&config, &memory);
        let mut queue = AsyncQueue::new(device(&config, &memory).0);
        let mut iovecs = IoVecs::default();
        let mut round = || {
            for _ in 0..2 {
                driver.add(&[], &[segment(BUFFERS, 4); 3]).unwrap();
            }
            let _ = driver.publish().unwrap();
            let chains = [(); 2].map(|()| queue.pop().unwrap().unwrap());
            for chain in chains.into_iter().rev() {
                chain.writer(&memory).write_all(b"in two").unwrap();
                chain.writer(&memory).map(&mut iovecs).unwrap();
                iovecs.clear();
                queue.complete(chain, 6).unwrap();
            }
            let _ = queue.flush().unwrap();
            while driver.take_used().unwrap().is_some() {}
            ALLOCATIONS.count()
        };
        let before = round();
        assert_eq!([(); 20].map(|()| round()), [before; 20], "{config:?}");
    }
}
