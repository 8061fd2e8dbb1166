//! The loop that all transports share.

use std::cell::{Cell, RefCell};

use virtqueue::serving::{Queues, observe, serve_queues};
use virtqueue::testing::{self, Interleaved, segment};
use virtqueue::{Chain, DeviceQueue, HostRing, Pending, Ring, features};

/// A device that handles one chain for each call, and wants its queue while more are waiting.
struct OneAtATime<R> {
    queue: DeviceQueue<R>,
    has_more: bool,
    /// Whether the device also wants queue 1, which never has buffers.
    is_starved: bool,
    deadline: Option<u64>,
}

impl<R> OneAtATime<R> {
    fn new(queue: DeviceQueue<R>) -> Self {
        Self {
            queue,
            has_more: false,
            is_starved: false,
            deadline: None,
        }
    }
}

impl<R: Ring> Queues for OneAtATime<R> {
    fn count(&self) -> u16 {
        2
    }

    fn wants(&self) -> u64 {
        u64::from(self.has_more) | u64::from(self.is_starved) << 1
    }

    fn next_deadline(&self) -> Option<u64> {
        self.deadline
    }

    fn schedule_retry(&mut self, _: u64, _: bool) {}

    fn serve(&mut self, index: u16, now: u64) -> bool {
        if index != 0 {
            return false;
        }
        self.deadline.take_if(|at| *at <= now);
        let (served, has_progressed) = observe(&mut self.queue, |queue| {
            queue.disable_kicks()?;
            crate::common::complete_some(queue, &mut Chain::new(queue.config()), 1, |_| 0)?;
            self.has_more = queue.enable_kicks()? == Pending::More;
            Ok(queue.flush()?)
        });
        let _ = served.unwrap();
        has_progressed
    }
}

#[test]
fn work_beyond_one_call_is_reported_and_a_starved_queue_is_not() {
    let memory = testing::memory(0x1_0000);
    let (mut driver, queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
    for _ in 0..8 {
        driver.add(&[segment(0x8000, 4)], &[]).unwrap();
    }
    let _ = driver.publish().unwrap();
    let mut device = OneAtATime {
        is_starved: true,
        ..OneAtATime::new(queue)
    };
    let calls = [1, 0, 0, 0].map(|kicked| serve_queues(&mut device, kicked, 0));
    assert_eq!(
        calls,
        [Pending::More, Pending::More, Pending::More, Pending::None]
    );
    assert_eq!(
        std::iter::from_fn(|| driver.take_used().unwrap()).count(),
        8
    );
}

#[test]
fn deadline_serves_queues_that_the_device_does_not_name() {
    let memory = testing::memory(0x1_0000);
    let (mut driver, queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
    driver.add(&[segment(0x8000, 4)], &[]).unwrap();
    let _ = driver.publish().unwrap();
    let mut device = OneAtATime {
        deadline: Some(100),
        ..OneAtATime::new(queue)
    };
    for (now, is_used) in [(99, false), (100, true)] {
        assert_eq!(serve_queues(&mut device, 0, now), Pending::None);
        assert_eq!(driver.take_used().unwrap().is_some(), is_used);
    }
}

/// The driver adds a request at each possible point while the device serves a stale kick.
#[test]
fn request_after_a_stale_kick_is_served_or_causes_a_new_kick() {
    let memory = testing::memory(0x1_0000);
    for features in [0, features::RING_PACKED, features::EVENT_IDX] {
        for moment in 0..4 {
            let (driver, queue) = testing::driver_and_device(&memory, features, 8, 0x1000);
            let (driver, config) = (RefCell::new(driver), *queue.config());
            let (kicked, accesses) = (Cell::new(true), Cell::new(0));
            let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
                if accesses.replace(accesses.get() + 1) == moment {
                    let mut driver = driver.borrow_mut();
                    driver.add(&[], &[segment(0x8000, 4)]).unwrap();
                    kicked.set(driver.publish().unwrap().is_due());
                }
            });
            let mut device = OneAtATime::new(DeviceQueue::new(&config, ring));
            let mut pending = Pending::None;
            while kicked.get() || pending == Pending::More {
                pending = serve_queues(&mut device, kicked.take().into(), 0);
            }
            let used = driver.borrow_mut().take_used().unwrap();
            assert!(used.is_some(), "features {features:#x}, moment {moment}");
        }
    }
}
