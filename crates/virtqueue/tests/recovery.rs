//! A device that is killed between any two of its accesses to shared memory, also while it
//! recovers.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use proptest::prelude::*;
use proptest::sample::{Index, select};
use virtqueue::features::{EVENT_IDX, RING_PACKED};
use virtqueue::recovery::{InflightMemory, RecoveryError, Tracking, inflight_bytes};
use virtqueue::testing::{self, Interleaved, TestRing, segment};
use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{ActiveConfig, DeviceQueue, DriverQueue, HostRing, Runner};

use crate::common::{all_configs, indirect_driver, take_all};
use crate::moody::{Moody, moods};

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

/// Passes one request through a queue.
fn exchange(driver: &mut DriverQueue<TestRing<'_>>, queue: &mut DeviceQueue<TestRing<'_>>) {
    driver.add(&[], &[segment(0x800, 1)]).unwrap();
    let _ = driver.publish().unwrap();
    let _ = testing::serve(queue, |_| 1).unwrap();
    driver.take_used().unwrap().unwrap();
}

/// Counts down the accesses to shared memory that a device has left.
#[derive(Clone, Debug, Default)]
struct Life(Arc<AtomicUsize>);

struct Killed;

impl Life {
    fn access(&self) {
        if self.0.fetch_sub(1, Relaxed) == 0 {
            resume_unwind(Box::new(Killed));
        }
    }

    fn run(&self, accesses: usize, device: impl FnOnce()) {
        self.0.store(accesses, Relaxed);
        match catch_unwind(AssertUnwindSafe(device)) {
            Err(panic) if !panic.is::<Killed>() => resume_unwind(panic),
            _ => {}
        }
    }
}

#[derive(Clone, Debug)]
struct Region(Arc<[AtomicU64]>, Life);

impl InflightMemory for Region {
    fn length(&self) -> usize {
        8 * self.0.len()
    }

    fn load(&self, index: usize) -> u64 {
        self.0[index].load(Relaxed)
    }

    fn store(&self, index: usize, value: u64) {
        self.1.access();
        self.0[index].store(value, Relaxed);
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

/// The accesses after which a device is killed, its moods, and the steps of its life.
type Lives = Vec<(usize, Vec<u8>, Vec<(u8, Index)>)>;

fn lives() -> impl Strategy<Value = Lives> {
    let steps = prop::collection::vec((0..10_u8, any::<Index>()), 0..40);
    prop::collection::vec((0..250_usize, moods(), steps), 1..10)
}

/// The length of a request's buffer identifies it, and must come back as its used length. The base
/// is always that of the first start, as it is for a packed ring under QEMU.
fn check_kills(config: &ActiveConfig, has_region: bool, lives: Lives) {
    let memory = crate::common::memory();
    let mut driver = match config.config().features.indirect {
        true => indirect_driver(config, &memory),
        false => crate::common::driver(config, &memory),
    };
    let life = Life::default();
    let words = inflight_bytes(config.config().layout, config.config().size) / 8;
    let region = Region(
        (0..words).map(|_| AtomicU64::new(0)).collect(),
        life.clone(),
    );
    let mut waiting = BTreeMap::new();
    let mut serial = 0;
    for (accesses, moods, steps) in lives.into_iter().chain([(usize::MAX, vec![], vec![])]) {
        life.run(accesses, || {
            let tracking = match has_region {
                true => Tracking::Inflight(Box::new(region.clone())),
                false => Tracking::InOrder,
            };
            let ring = Interleaved::new(ring(&memory, config), || life.access());
            let (mut queue, _) =
                DeviceQueue::recover(config, ring, PACKED_START, tracking).unwrap();
            let mut runner = Runner::new(Moody::new(moods, &memory), ());
            let _ = runner.serve(0, &mut queue, &memory, 0).unwrap();
            for (action, index) in steps {
                match action {
                    0..3 => {
                        serial += 1;
                        let header = &[segment(0x800, 1); 2][..index.index(3)];
                        if let Ok(id) = driver.add(header, &[segment(0, serial)]) {
                            waiting.insert(id, serial);
                            let _ = driver.publish().unwrap();
                        }
                    }
                    3..6 => runner.device.complete_kept(index),
                    6..9 => _ = runner.serve(0, &mut queue, &memory, 0).unwrap(),
                    _ => {
                        for (id, written) in take_all(&mut driver) {
                            assert_eq!(waiting.remove(&id), Some(written));
                        }
                    }
                }
            }
        });
    }
    for (id, written) in take_all(&mut driver) {
        assert_eq!(waiting.remove(&id), Some(written));
    }
    assert!(waiting.is_empty(), "{waiting:?} are lost");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(2000)))]

    #[test]
    fn each_request_returns_once_across_kills_with_an_inflight_region(
        config in select(all_configs(4).chain(all_configs(8)).collect::<Vec<_>>()),
        lives in lives(),
    ) {
        check_kills(&config, true, lives);
    }

    #[test]
    fn each_request_of_an_ordered_split_queue_returns_once_across_kills(
        config in select(all_configs(8).take(8).collect::<Vec<_>>()),
        lives in lives(),
    ) {
        check_kills(&config, false, lives);
    }
}
