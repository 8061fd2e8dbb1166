//! A device that is killed between any two of its accesses to shared memory, also while it recovers.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use proptest::prelude::*;
use proptest::sample::select;
use virtqueue::features::{EVENT_IDX, IN_ORDER, RING_PACKED};
use virtqueue::recovery::{RecoveryError, Tracking};
use virtqueue::testing::{self, Interleaved, TestRing, segment};
use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{ActiveConfig, Chain, DeviceQueue, DriverQueue, HostRing, Ring};

const PACKED_START: u16 = 0x8000;

fn ring<'m>(memory: &'m GuestMemoryMmap, config: &ActiveConfig) -> TestRing<'m> {
    HostRing::new(config, memory).unwrap()
}

fn recover<'m>(
    memory: &'m GuestMemoryMmap,
    config: &ActiveConfig,
    base: u16,
    tracking: Tracking,
) -> Result<DeviceQueue<TestRing<'m>>, RecoveryError> {
    DeviceQueue::recover(config, ring(memory, config), base, tracking).map(|(queue, _)| queue)
}

/// Completes all available chains with their whole length.
fn serve(queue: &mut DeviceQueue<impl Ring>) {
    let mut chain = Chain::new(queue.config());
    while let Some(head) = queue.pop(&mut chain).unwrap() {
        let length = chain.writable_bytes().try_into().unwrap();
        queue.complete(head, length).unwrap();
    }
    let _ = queue.flush().unwrap();
}

/// Passes one request through a queue.
fn exchange(driver: &mut DriverQueue<TestRing<'_>>, queue: &mut DeviceQueue<TestRing<'_>>) {
    driver.add(&[], &[segment(0x800, 1)]).unwrap();
    let _ = driver.publish().unwrap();
    serve(queue);
    driver.take_used().unwrap().unwrap();
}

/// Runs `device` with a hook that kills it at its `accesses`-th call.
fn run_until_killed(accesses: usize, device: impl FnOnce(&dyn Fn())) {
    struct Killed;
    let left = Cell::new(accesses);
    let hook = || match left.get() {
        0 => resume_unwind(Box::new(Killed)),
        count => left.set(count - 1),
    };
    match catch_unwind(AssertUnwindSafe(|| device(&hook))) {
        Err(panic) if !panic.is::<Killed>() => resume_unwind(panic),
        _ => {}
    }
}

#[test]
fn successor_repeats_an_interrupt_that_may_be_lost() {
    for features in [0, EVENT_IDX] {
        let memory = testing::memory(0x1000);
        let (mut driver, mut queue) = testing::driver_and_device(&memory, features, 4, 0);
        exchange(&mut driver, &mut queue);
        let config = queue.config();
        let recovered = DeviceQueue::recover(config, ring(&memory, config), 0, Tracking::InOrder);
        assert!(recovered.unwrap().1.is_due());
    }
}

#[test]
fn packed_queue_of_another_back_end_starts_at_its_base_unless_that_is_stale() {
    let memory = testing::memory(0x1000);
    let (mut driver, mut queue) =
        testing::driver_and_device(&memory, RING_PACKED | EVENT_IDX, 4, 0);
    (0..5).for_each(|_| exchange(&mut driver, &mut queue));
    let resume = |base| recover(&memory, queue.config(), base, Tracking::InOrder).err();
    for position in [PACKED_START, 0x8001, 0, 2, 4] {
        let refusal = RecoveryError::PackedPosition { position };
        assert_eq!(resume(position), Some(refusal));
    }
    assert_eq!(resume(queue.state().unwrap().next_avail), None);
}

#[test]
fn packed_base_of_0_means_a_new_ring_or_the_second_lap() {
    for (returned, waiting) in [0, 4].into_iter().flat_map(|n| [(n, 0), (n, 1), (n, 4)]) {
        let memory = testing::memory(0x1000);
        let (mut driver, mut queue) = testing::driver_and_device(&memory, RING_PACKED, 4, 0);
        (0..returned).for_each(|_| exchange(&mut driver, &mut queue));
        for _ in 0..waiting {
            driver.add(&[], &[segment(0x800, 1)]).unwrap();
        }
        let _ = driver.publish().unwrap();
        let queue = recover(&memory, queue.config(), 0, Tracking::InOrder).unwrap();
        let position = if returned == 0 { PACKED_START } else { 0 };
        assert_eq!(queue.state().unwrap().next_avail, position);
    }
}

#[test]
fn packed_queue_resumes_only_after_its_release() {
    let memory = testing::memory(0x1000);
    let config = testing::config(RING_PACKED | EVENT_IDX, 4, 0);
    let mut driver = DriverQueue::new(&config, ring(&memory, &config), None).unwrap();
    let mut base = PACKED_START;
    for _ in 0..10 {
        let mut queue = recover(&memory, &config, base, Tracking::InOrder).unwrap();
        exchange(&mut driver, &mut queue);
        let successor = recover(&memory, &config, base, Tracking::InOrder);
        assert_eq!(successor.err(), Some(RecoveryError::Untracked));
        base = queue.release().unwrap();
    }
}

#[test]
fn untracked_queue_is_refused_while_chains_may_have_been_overtaken() {
    let memory = testing::memory(0x1000);
    let (mut driver, mut queue) = testing::driver_and_device(&memory, 0, 4, 0);
    let config = *queue.config();
    let resume =
        |was_released| recover(&memory, &config, 0, Tracking::Untracked { was_released }).err();
    exchange(&mut driver, &mut queue);
    assert_eq!(resume(false), None);
    driver.add(&[], &[segment(0x800, 1)]).unwrap();
    let _ = driver.publish().unwrap();
    assert_eq!(resume(false), Some(RecoveryError::Untracked));
    assert_eq!(resume(true), None);
}

proptest! {
    /// The length of a request's buffer identifies it, and must come back as its used length.
    #[test]
    fn each_request_of_an_ordered_split_queue_returns_once_across_kills(
        features in select(vec![0, EVENT_IDX, IN_ORDER]),
        size in select(vec![1, 2, 4, 8_u16]),
        base: u16,
        lives in prop::collection::vec((0..60_usize, 0..8_u32), 1..20),
    ) {
        let memory = testing::memory(0x1000);
        let config = testing::config(features, size, 0);
        let mut driver = DriverQueue::new(&config, ring(&memory, &config), None).unwrap();
        let mut waiting = BTreeMap::new();
        let mut lengths = 1..;
        for (accesses, requests) in lives.into_iter().chain([(usize::MAX, 0)]) {
            for length in lengths.by_ref().take(requests as usize) {
                if let Ok(id) = driver.add(&[], &[segment(0, length)]) {
                    waiting.insert(id, length);
                }
            }
            let _ = driver.publish().unwrap();
            run_until_killed(accesses, |hook| {
                let ring = Interleaved::new(ring(&memory, &config), hook);
                serve(&mut DeviceQueue::recover(&config, ring, base, Tracking::InOrder).unwrap().0);
            });
            while let Some(used) = driver.take_used().unwrap() {
                prop_assert_eq!(waiting.remove(&used.id), Some(used.written));
            }
        }
        prop_assert!(waiting.is_empty());
    }
}
