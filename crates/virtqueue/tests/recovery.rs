//! A device that is killed between any two accesses to its ring, also while it recovers.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use proptest::prelude::*;
use proptest::sample::{Index, select};
use virtqueue::features::{EVENT_IDX, IN_ORDER, RING_PACKED};
use virtqueue::internal::descriptor::{SplitDescriptor, WRITE};
use virtqueue::recovery::{RecoverableRing, RecoveryError};
use virtqueue::testing::{self, Interleaved, segment};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{ActiveConfig, Chain, DeviceQueue, DriverQueue, Head, HostRing, Ring};

const PACKED_START: u16 = 0x8000;

/// A split queue's driver that works on the bytes of virtio 1.3, 2.7. The length of a request's
/// buffer identifies it, and must come back as its used length.
struct Driver<'m> {
    memory: &'m GuestMemoryMmap,
    config: ActiveConfig,
    waiting: BTreeMap<u16, u32>,
    next_used: u16,
    serial: u32,
}

impl<'m> Driver<'m> {
    /// Continues a ring that has returned `position` requests.
    fn new(memory: &'m GuestMemoryMmap, config: ActiveConfig, position: u16) -> Self {
        for area in [config.config().driver, config.config().device] {
            memory.write_obj(position, GuestAddress(area + 2)).unwrap();
        }
        Self {
            memory,
            config,
            waiting: BTreeMap::new(),
            next_used: position,
            serial: 0,
        }
    }

    /// Reuses the lowest free head, so that the same heads appear in both rings again and again.
    fn add(&mut self) {
        let mut heads = 0..self.config.config().size;
        if let Some(head) = heads.find(|head| !self.waiting.contains_key(head)) {
            self.add_at(head);
        }
    }

    fn add_at(&mut self, head: u16) {
        self.serial += 1;
        let descriptor = SplitDescriptor {
            address: 0,
            length: self.serial,
            flags: WRITE,
            next: 0,
        };
        let address = self.config.config().descriptors + 16 * u64::from(head);
        testing::write_descriptors(self.memory, address, &[descriptor.encode()]);
        testing::make_available(self.memory, &self.config, head);
        self.waiting.insert(head, self.serial);
    }

    fn take_used(&mut self) -> bool {
        let config = self.config.config();
        if self
            .memory
            .read_obj::<u16>(GuestAddress(config.device + 2))
            .unwrap()
            == self.next_used
        {
            return false;
        }
        let element = config.device + 4 + 8 * u64::from(self.next_used % config.size);
        let [id, length]: [u32; 2] = self.memory.read_obj(GuestAddress(element)).unwrap();
        assert_eq!(self.waiting.remove(&id.try_into().unwrap()), Some(length));
        self.next_used = self.next_used.wrapping_add(1);
        true
    }

    /// Checks that a new device gets exactly the requests that have not come back.
    fn check_successor(&mut self, base: u16) {
        let mut device =
            Device::recover(&self.config, ring(self.memory, &self.config), base).unwrap();
        // Recovery may have finished the publication of a batch.
        while self.take_used() {}
        while device.pop() {}
        let popped = device
            .held
            .iter()
            .map(|(head, length)| (head.id(), *length));
        assert_eq!(popped.collect::<BTreeMap<_, _>>(), self.waiting);
        assert_eq!(device.held.len(), self.waiting.len());
        while !device.held.is_empty() {
            device.complete(device.held.len() - 1);
        }
        device.flush();
        while self.take_used() {}
        assert!(self.waiting.is_empty());
    }
}

struct Device<R> {
    queue: DeviceQueue<RecoverableRing<R>>,
    chain: Chain,
    held: Vec<(Head, u32)>,
}

impl<R: Ring> Device<R> {
    fn recover(config: &ActiveConfig, ring: R, base: u16) -> Result<Self, RecoveryError> {
        let (queue, _) = DeviceQueue::recover(config, ring, base)?;
        Ok(Self {
            queue,
            chain: Chain::new(config),
            held: Vec::new(),
        })
    }

    fn pop(&mut self) -> bool {
        self.queue.disable_kicks().unwrap();
        let head = self.queue.pop(&mut self.chain).unwrap();
        let _ = self.queue.enable_kicks().unwrap();
        let length = self.chain.writable_bytes().try_into().unwrap();
        head.map(|head| self.held.push((head, length))).is_some()
    }

    fn complete(&mut self, index: usize) {
        let (head, length) = self.held.remove(index);
        self.queue.complete(head, length).unwrap();
    }

    fn flush(&mut self) {
        let _ = self.queue.flush().unwrap();
        self.queue.record_position().unwrap();
    }
}

fn ring<'m>(memory: &'m GuestMemoryMmap, config: &ActiveConfig) -> HostRing<&'m GuestMemoryMmap> {
    HostRing::new(config, memory).unwrap()
}

/// Runs `device` with a hook that kills it at its `accesses`-th call. Returns whether it survived.
fn run_until_killed(accesses: usize, device: impl FnOnce(&dyn Fn())) -> bool {
    struct Killed;
    let left = Cell::new(accesses);
    let hook = || match left.get() {
        0 => resume_unwind(Box::new(Killed)),
        count => left.set(count - 1),
    };
    match catch_unwind(AssertUnwindSafe(|| device(&hook))) {
        Err(panic) if !panic.is::<Killed>() => resume_unwind(panic),
        result => result.is_ok(),
    }
}

/// Every order of three requests, every division into batches, and every moment for the kill.
#[test]
fn split_queue_is_recovered_after_any_store() {
    let orders = [
        [0, 0, 0],
        [0, 1, 0],
        [1, 0, 0],
        [1, 1, 0],
        [2, 0, 0],
        [2, 1, 0],
    ];
    let rings = [
        (0, 0),
        (EVENT_IDX, 0xffff),
        (0, 0xfffe),
        (EVENT_IDX, 0x7fff),
    ];
    let memory = testing::memory(0x1000);
    for (features, position) in rings {
        for (order, flushes) in orders
            .into_iter()
            .flat_map(|order| (4..8).map(move |bits| (order, bits)))
        {
            let mut has_survived = false;
            for accesses in 0.. {
                memory.write_slice(&[0; 0x1000], GuestAddress(0)).unwrap();
                let config = testing::config(features, 4, 0);
                let mut driver = Driver::new(&memory, config, position);
                (0..4).for_each(|_| driver.add());
                if has_survived {
                    break;
                }
                has_survived = run_until_killed(accesses, |hook| {
                    let ring = Interleaved::new(ring(&memory, &config), hook);
                    let mut device = Device::recover(&config, ring, 0).unwrap();
                    (0..3).for_each(|_| assert!(device.pop()));
                    for (step, index) in order.into_iter().enumerate() {
                        device.complete(index);
                        if flushes >> step & 1 != 0 {
                            device.flush();
                        }
                    }
                });
                driver.check_successor(0);
            }
        }
    }
}

#[test]
fn held_request_delays_no_other_and_is_recovered_many_laps_later() {
    let memory = testing::memory(0x1000);
    let config = testing::config(EVENT_IDX, 4, 0);
    let mut driver = Driver::new(&memory, config, 0xfff0);
    let mut device = Device::recover(&config, ring(&memory, &config), 0).unwrap();
    driver.add();
    assert!(device.pop());
    for _ in 0..40 {
        driver.add();
        assert!(device.pop());
        device.complete(1);
        device.flush();
        assert!(driver.take_used());
    }
    driver.check_successor(0x19);
}

#[test]
fn new_ring_ignores_what_a_device_has_left_in_its_memory() {
    let memory = testing::memory(0x1000);
    let config = testing::config(0, 4, 0);
    let mut driver = Driver::new(&memory, config, 0);
    let mut device = Device::recover(&config, ring(&memory, &config), 0).unwrap();
    (0..2).for_each(|_| driver.add());
    while device.pop() {}
    device.complete(1);
    device.flush();

    let mut driver = Driver::new(&memory, config, 0);
    [3, 2, 1].into_iter().for_each(|head| driver.add_at(head));
    driver.check_successor(0);
}

#[test]
fn largest_ring_is_published_in_one_batch() {
    let memory = testing::memory(1 << 20);
    let config = testing::config(0, 0x8000, 0);
    let mut driver = Driver::new(&memory, config, 5);
    (0..0x8000).for_each(|head| driver.add_at(head));
    let mut device = Device::recover(&config, ring(&memory, &config), 0).unwrap();
    while device.pop() {}
    device.held.swap(0, 1);
    device.held.reverse();
    while !device.held.is_empty() {
        device.complete(device.held.len() - 1);
    }
    device.flush();
    while driver.take_used() {}
    assert!(driver.waiting.is_empty());
}

#[test]
fn successor_repeats_an_interrupt_that_may_be_lost() {
    for (features, base) in [(0, 0), (EVENT_IDX, 0), (RING_PACKED, PACKED_START)] {
        let memory = testing::memory(0x1000);
        let config = testing::config(features, 4, 0);
        let mut driver = DriverQueue::new(&config, ring(&memory, &config), None).unwrap();
        let interrupts = || {
            DeviceQueue::recover(&config, ring(&memory, &config), base)
                .unwrap()
                .1
                .is_due()
        };
        driver.add(&[], &[segment(0x800, 1)]).unwrap();
        let _ = driver.publish().unwrap();
        assert!(!interrupts());
        let mut device = Device::recover(&config, ring(&memory, &config), base).unwrap();
        assert!(device.pop());
        device.complete(0);
        device.flush();
        assert!(interrupts());
    }
}

#[test]
fn packed_queue_of_another_back_end_starts_at_its_base_unless_that_is_stale() {
    let memory = testing::memory(0x1000);
    let (mut driver, mut queue) =
        testing::driver_and_device(&memory, RING_PACKED | EVENT_IDX, 4, 0);
    let config = *queue.config();
    for _ in 0..5 {
        driver.add(&[], &[segment(0x800, 1)]).unwrap();
        let _ = driver.publish().unwrap();
        let _ = virtqueue::QueueServer::default()
            .serve(&mut queue, |_| 1)
            .unwrap();
        driver.take_used().unwrap().unwrap();
    }
    let resume = |base| Device::recover(&config, ring(&memory, &config), base).err();
    assert_eq!(resume(queue.state().unwrap().next_avail), None);
    for position in [PACKED_START, 0x8001, 0, 2, 4] {
        assert_eq!(
            resume(position),
            Some(RecoveryError::PackedPosition { position })
        );
    }
}

#[test]
fn packed_base_of_0_means_a_new_ring_or_the_second_lap() {
    for (returned, waiting) in [0, 4].into_iter().flat_map(|n| [(n, 0), (n, 1), (n, 4)]) {
        let memory = testing::memory(0x1000);
        let (mut driver, mut queue) = testing::driver_and_device(&memory, RING_PACKED, 4, 0);
        for count in 0..returned + waiting {
            driver.add(&[], &[segment(0x800, 1)]).unwrap();
            let _ = driver.publish().unwrap();
            if count < returned {
                let _ = virtqueue::QueueServer::default()
                    .serve(&mut queue, |_| 1)
                    .unwrap();
                driver.take_used().unwrap().unwrap();
            }
        }
        let device = Device::recover(queue.config(), ring(&memory, queue.config()), 0).unwrap();
        let position = if returned == 0 { PACKED_START } else { 0 };
        assert_eq!(device.queue.state().unwrap().next_avail, position);
    }
}

/// The accesses after which a device is killed, and its steps: an action and a held request.
fn lives() -> impl Strategy<Value = Vec<(usize, Vec<(u8, Index)>)>> {
    let steps = prop::collection::vec((0..10_u8, any::<Index>()), 0..60);
    prop::collection::vec((0..300_usize, steps), 1..8)
}

proptest! {
    #[test]
    fn each_request_of_a_split_queue_returns_once_across_kills(
        features in select(vec![0, EVENT_IDX]),
        size in select(vec![1, 2, 4, 8_u16]),
        position in select(vec![0, 0x7ffc, 0xfffa_u16]),
        base: u16,
        lives in lives(),
    ) {
        let memory = testing::memory(0x1000);
        let config = testing::config(features, size, 0);
        let mut driver = Driver::new(&memory, config, position);
        for (accesses, steps) in lives {
            run_until_killed(accesses, |hook| {
                let ring = Interleaved::new(ring(&memory, &config), hook);
                let mut device = Device::recover(&config, ring, base).unwrap();
                for (action, index) in steps {
                    match action {
                        0..3 => driver.add(),
                        3..5 => while device.pop() {},
                        5..8 if !device.held.is_empty() => {
                            device.complete(index.index(device.held.len()));
                        }
                        8 => device.flush(),
                        _ => _ = driver.take_used(),
                    }
                }
            });
        }
        driver.check_successor(base);
    }

    /// The base is always that of the first start, as it is under QEMU.
    #[test]
    fn packed_queue_is_recovered_exactly_or_refused(
        features in select(vec![0, EVENT_IDX, IN_ORDER]),
        size in 2..8_u16,
        lives in lives(),
    ) {
        let memory = testing::memory(0x1000);
        let config = testing::config(RING_PACKED | features, size, 0);
        let mut driver = DriverQueue::new(&config, ring(&memory, &config), None).unwrap();
        let mut waiting = BTreeMap::new();
        let mut serial = 0;
        let mut is_recorded = true;
        for (accesses, steps) in lives {
            while let Some(used) = driver.take_used().unwrap() {
                prop_assert_eq!(waiting.remove(&used.id), Some(used.written));
            }
            let recovered = Device::recover(&config, ring(&memory, &config), PACKED_START);
            let mut successor = match recovered {
                Ok(successor) => successor,
                Err(error) => {
                    prop_assert_eq!((error, is_recorded), (RecoveryError::PackedInFlight, false));
                    break;
                }
            };
            while successor.pop() {}
            let popped = successor.held.iter().map(|(head, length)| (head.id(), *length));
            prop_assert_eq!(&popped.collect::<BTreeMap<_, _>>(), &waiting);

            run_until_killed(accesses, |hook| {
                let ring = Interleaved::new(ring(&memory, &config), hook);
                let mut device = Device::recover(&config, ring, PACKED_START).unwrap();
                for (action, index) in steps {
                    match action {
                        0..2 => {
                            serial += 1;
                            let header = &[segment(0x800, 1)][..index.index(2)];
                            if let Ok(id) = driver.add(header, &[segment(0, serial)]) {
                                waiting.insert(id, serial);
                                let _ = driver.publish().unwrap();
                            }
                        }
                        2..4 => while device.pop() {},
                        4..7 if !device.held.is_empty() => {
                            is_recorded = false;
                            let choices = if features == IN_ORDER { 1 } else { device.held.len() };
                            device.complete(index.index(choices));
                        }
                        7..9 => {
                            device.flush();
                            is_recorded |= device.held.is_empty() || features == IN_ORDER;
                        }
                        _ => if let Some(used) = driver.take_used().unwrap() {
                            assert_eq!(waiting.remove(&used.id), Some(used.written));
                        },
                    }
                }
            });
        }
    }
}
