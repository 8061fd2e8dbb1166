//! Tests of the library's loop and copying data to and from a chain.

use std::cell::{Cell, RefCell};

use crate::common::{
    BUFFERS, all_configs, basic_config, config, device, driver, memory, segment, take_all,
};
use virtqueue::notify::NotifyCounters;
use virtqueue::testing::{self, Interleaved};
use virtqueue::vm_memory::{Bytes, GuestAddress};
use virtqueue::{DeviceCounters, Layout, Notify, QueueError, RingFeatures};
use virtqueue::{DeviceQueue, HostRing, Pending};

#[test]
fn server_handles_late_chains_and_different_queues() {
    let memory = memory();
    for (layout, buffers, in_order) in [
        (Layout::Split, 1, false),
        (Layout::Split, 8, true),
        (Layout::Packed, 8, false),
    ] {
        let features = RingFeatures {
            in_order,
            ..RingFeatures::default()
        };
        let config = config(layout, 4 * buffers, features).activate().unwrap();
        let mut driver = driver(&config, &memory);
        let (mut device, _) = device(&config, &memory);
        let mut chains = std::iter::repeat_n(vec![segment(BUFFERS, 1); buffers.into()], 3);
        let mut submit = || {
            if let Some(chain) = chains.next() {
                driver.add(&chain, &[]).unwrap();
            }
            driver.publish().unwrap()
        };
        assert_eq!(submit(), Notify::Send);
        let served = testing::serve(&mut device, |_| {
            assert_ne!(submit(), Notify::Send);
            0
        });
        assert_eq!(served, Ok(Notify::Send));
        device.count_kick();
        let counters = *device.counters();
        assert_eq!(
            (counters.chains, counters.kicks, counters.flushes()),
            (3, 1, 1)
        );
        assert_eq!(counters.kicks_disabled, 1);
        driver.disable_interrupts().unwrap();
        let counters = *driver.counters();
        assert_eq!((counters.chains, counters.publications), (3, 3));
        assert_eq!((counters.interrupts_disabled, driver.free()), (1, buffers));
    }
}

#[test]
fn copies_start_and_end_anywhere_in_a_chain() {
    let memory = memory();
    let config = basic_config(Layout::Split, 8);
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    let buffers = [(8, 3), (0, 2), (4, 3)].map(|(at, length)| segment(BUFFERS + at, length));
    let offsets = [8, 9, 10, 0, 1, 4, 5, 6];
    driver.add(&buffers, &buffers).unwrap();
    let _ = driver.publish().unwrap();
    let _head = device.pop(&mut chain).unwrap().unwrap();
    assert_eq!((chain.readable_bytes(), chain.writable_bytes()), (8, 8));
    for skip in 0..10_u8 {
        for length in 0..10 {
            let data = &b"abcdefghi"[..length];
            let fitting = length.min(8_u8.saturating_sub(skip).into());
            let mut expected = [0_u8; 12];
            memory.write_obj(expected, GuestAddress(BUFFERS)).unwrap();
            for (&offset, &byte) in offsets.iter().skip(skip.into()).zip(data) {
                expected[offset] = byte;
            }
            assert_eq!(chain.write(&memory, skip.into(), data).unwrap(), fitting);
            let found: [u8; 12] = memory.read_obj(GuestAddress(BUFFERS)).unwrap();
            assert_eq!(found, expected);
            let mut copy = vec![0; length];
            let copied = chain.read(&memory, skip.into(), &mut copy).unwrap();
            assert_eq!(copy[..copied], data[..fitting]);
        }
    }
}

#[test]
fn served_length_must_fit_the_chain() {
    let memory = memory();
    let config = basic_config(Layout::Split, 1);
    let mut driver = driver(&config, &memory);
    let (mut device, _) = device(&config, &memory);
    let head = driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
    let _ = driver.publish().unwrap();
    let served = testing::serve(&mut device, |_| 5);
    assert_eq!(served, Err(QueueError::HeadInFlight { head }));
}

#[test]
fn flushes_include_suppressed_interrupts() {
    let counters = DeviceCounters {
        interrupts: NotifyCounters {
            sent: 2,
            by_flag: 3,
            by_event: 4,
        },
        ..DeviceCounters::default()
    };
    assert_eq!(counters.flushes(), 9);
}

/// The driver fills the ring while the server is handling a spurious kick on an empty queue. The
/// test repeats this race at each of the server's first eight ring accesses.
#[test]
fn server_loses_no_chain_after_a_stale_kick() {
    let memory = memory();
    for config in all_configs(8) {
        for moment in 0..8 {
            let driver = RefCell::new(driver(&config, &memory));
            let (kicked, accesses) = (Cell::new(true), Cell::new(0));
            let submit = |count| {
                for _ in 0..count {
                    let mut driver = driver.borrow_mut();
                    driver.add(&[segment(BUFFERS, 4)], &[]).unwrap();
                    kicked.set(driver.publish().unwrap().is_due() | kicked.get());
                }
            };
            let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
                if accesses.replace(accesses.get() + 1) == moment {
                    submit(8);
                }
            });
            let mut queue = DeviceQueue::new(&config, ring);
            let mut run = || {
                while kicked.take() {
                    let _ = testing::serve(&mut queue, |_| 0).unwrap();
                }
                take_all(&mut driver.borrow_mut()).len()
            };
            let used = run();
            if accesses.get() > moment {
                assert_eq!(used, 8, "{config:?} {moment}");
                submit(3);
                assert_eq!(run(), 3, "{config:?} {moment}");
            } else {
                assert!(moment > 3, "an empty round has four accesses or more");
            }
        }
    }
}

#[test]
fn resume_recovers_a_lost_kick() {
    let memory = memory();
    for config in all_configs(4) {
        let mut driver = driver(&config, &memory);
        let (mut queue, _) = device(&config, &memory);
        assert_eq!(queue.enable_kicks(), Ok(Pending::None));
        let id = driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
        assert_eq!(driver.publish(), Ok(Notify::Send));
        let mut state = queue.state().unwrap();
        let mut kicks = 0;
        let ring = |config: &_| HostRing::new(config, &memory);
        let mut queue = state.resume(ring, || kicks += 1).unwrap();
        let served = testing::serve(&mut queue, |_| 0);
        assert_eq!(
            (served, take_all(&mut driver)),
            (Ok(Notify::Send), vec![(id, 0)])
        );
        state.config.size = 0;
        assert!(state.resume(ring, || kicks += 1).is_err());
        assert_eq!(kicks, 1);
    }
}

#[test]
fn loop_that_pops_until_none_is_kicked_for_each_later_request() {
    let memory = memory();
    for config in all_configs(4) {
        let mut driver = driver(&config, &memory);
        let (mut queue, mut chain) = device(&config, &memory);
        // A packed queue asks for a kick at one descriptor only from now on.
        assert_eq!(queue.enable_kicks(), Ok(Pending::None));
        for _ in 0..10 {
            driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
            assert_eq!(driver.publish(), Ok(Notify::Send), "{config:?}");
            while let Some(head) = queue.pop(&mut chain).unwrap() {
                queue.complete(head, 0).unwrap();
            }
            let _ = queue.flush().unwrap();
            assert_eq!(take_all(&mut driver).len(), 1);
        }
    }
}
