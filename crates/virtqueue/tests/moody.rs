//! Seeded devices that are not ready at random, limit their rounds, complete late, keep requests,
//! postpone them or put them back. The transport acts only on kicks, wake-ups and `Pending::More`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Wake, Waker};

use proptest::prelude::*;
use proptest::sample::{Index, select};
use virtqueue::serving::{Queues, observe, serve_queues};
use virtqueue::testing::segment;
use virtqueue::vm_memory::{GuestMemory, GuestMemoryMmap};
use virtqueue::{
    ActiveConfig, Chain, Device, DeviceQueue, Handled, HostRing, Identity, KeptRequest, Pending,
    Request, Ring, Room, Round, Runner, VirtioDevice,
};

use crate::common::{BUFFERS, all_configs, driver, memory, take_all};

type Memory = Arc<GuestMemoryMmap>;

/// Completes each request with its whole length, which identifies it. The next of its `moods`
/// decides when and how. Without any left, it completes at once.
pub(crate) struct Moody {
    moods: Vec<u8>,
    pub(crate) is_ready: bool,
    pub(crate) kept: Vec<KeptRequest<Memory>>,
    memory: Memory,
}

impl Moody {
    pub(crate) fn new(moods: Vec<u8>, memory: &GuestMemoryMmap) -> Self {
        Self {
            moods,
            is_ready: true,
            kept: Vec::new(),
            memory: Arc::new(memory.clone()),
        }
    }

    pub(crate) fn complete_kept(&mut self, index: Index) {
        if !self.kept.is_empty() {
            let request = self.kept.swap_remove(index.index(self.kept.len()));
            let length = length(&request);
            request.complete(length);
        }
    }
}

fn length(chain: &Chain) -> u32 {
    chain.writable_bytes().try_into().unwrap()
}

pub(crate) fn moods() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0..12_u8, 0..80)
}

impl VirtioDevice for Moody {
    fn reset(&mut self) {}
}

impl Device for Moody {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 8,
            config_length: 0,
        }
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        self.is_ready
    }

    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        if let Some(limit @ 0..3) = self.moods.pop() {
            round.set_limit(limit.into());
        }
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        mut request: Request<'_, M>,
        (): &mut (),
    ) -> Handled {
        match self.moods.pop() {
            Some(0..4) => return request.keep(&self.memory, |it| self.kept.push(it)),
            Some(4) => {
                self.is_ready = false;
                return request.postpone();
            }
            Some(5) => {
                self.is_ready = false;
                return request.put_back();
            }
            Some(6) => self.is_ready = false,
            Some(7) => request.round().set_limit(0),
            Some(8) if request.gather(request.writable_bytes() + 1) != Room::Enough => {
                let _ = request.gather(0);
            }
            _ => {}
        }
        let written = request.chains().map(length).sum();
        request.complete(written)
    }

    fn stop_queue(&mut self, _: u16, (): &mut ()) {
        for request in self.kept.drain(..) {
            let length = length(&request);
            request.complete(length);
        }
    }
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

struct Transport<R> {
    runner: Runner<Moody>,
    queue: DeviceQueue<R>,
    is_kicked: bool,
    woken: Arc<Flag>,
    has_interrupted: bool,
}

impl<'m> Transport<HostRing<&'m GuestMemoryMmap>> {
    fn new(config: &ActiveConfig, memory: &'m GuestMemoryMmap, moods: Vec<u8>) -> Self {
        let woken = Arc::<Flag>::default();
        let mut runner = Runner::new(Moody::new(moods, memory), ());
        runner.set_waker(&Arc::clone(&woken).into());
        Self {
            runner,
            queue: DeviceQueue::new(config, HostRing::new(config, memory).unwrap()),
            is_kicked: false,
            woken,
            has_interrupted: false,
        }
    }
}

impl<R: Ring> Transport<R> {
    /// Works until a real transport would sleep.
    fn run(&mut self) {
        while self.is_kicked || self.woken.0.swap(false, Relaxed) {
            let kicked = std::mem::take(&mut self.is_kicked).into();
            if serve_queues(self, kicked, 0) == Pending::More {
                self.woken.0.store(true, Relaxed);
            }
        }
    }

    fn make_ready(&mut self) {
        if !std::mem::replace(&mut self.runner.device.is_ready, true) {
            Waker::from(Arc::clone(&self.woken)).wake();
        }
    }
}

impl<R: Ring> Queues for Transport<R> {
    fn count(&self) -> u16 {
        1
    }

    fn wants(&self) -> u64 {
        self.runner.wants()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.runner.next_deadline()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        self.runner.schedule_retry(now, has_progressed);
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        let memory = Arc::clone(&self.runner.device.memory);
        let serve = |queue: &mut _| self.runner.serve(index, queue, &*memory, now);
        let (served, has_progressed) = observe(&mut self.queue, serve);
        self.has_interrupted |= served.unwrap().is_due();
        has_progressed
    }
}

/// A worker whose socket is full puts back each request that it gets.
#[test]
fn kept_requests_that_are_put_back_wait_for_retries_at_doubling_intervals() {
    for config in all_configs(8) {
        let memory = memory();
        let mut driver = driver(&config, &memory);
        let always_keeps = vec![3; 1000];
        let mut transport = Transport::new(&config, &memory, always_keeps);
        for length in 1..=4 {
            driver.add(&[], &[segment(BUFFERS, length)]).unwrap();
        }
        transport.is_kicked = driver.publish().unwrap().is_due();
        let refuse = |transport: &mut Transport<_>| {
            let kept = std::mem::take(&mut transport.runner.device.kept);
            assert_eq!(kept.len(), 4);
            kept.into_iter().for_each(KeptRequest::put_back);
        };
        for _ in 0..2 {
            transport.run();
            refuse(&mut transport);
        }
        for milliseconds in [1, 3, 7, 15] {
            assert!(!transport.woken.0.load(Relaxed));
            let now = transport.next_deadline().unwrap();
            assert_eq!(now, milliseconds * 1_000_000);
            assert_eq!(serve_queues(&mut transport, 0, now), Pending::None);
            refuse(&mut transport);
        }

        // A drain waits for the requests, so it must hear of them.
        transport.is_kicked = true;
        transport.run();
        let held = std::mem::take(&mut transport.runner.device.kept);
        let _ = (transport.runner).drain(0, &mut transport.queue, &memory, 0);
        held.into_iter().for_each(KeptRequest::put_back);
        assert!(transport.woken.0.load(Relaxed));

        transport.runner.device.moods.clear();
        transport.run();
        let lengths = take_all(&mut driver).into_iter().map(|(_, length)| length);
        assert_eq!(lengths.collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(2000)))]

    #[test]
    fn every_request_that_can_be_served_is_served(
        config in select(all_configs(8).collect::<Vec<_>>()),
        moods in moods(),
        steps in prop::collection::vec((0..12_u8, any::<Index>()), 0..100),
    ) {
        let memory = memory();
        let mut driver = driver(&config, &memory);
        let mut transport = Transport::new(&config, &memory, moods);
        let mut waiting = BTreeMap::new();
        for (serial, (action, index)) in (1..).zip(steps) {
            match action {
                0..5 => if let Ok(id) = driver.add(&[], &[segment(BUFFERS, serial)]) {
                    waiting.insert(id, serial);
                    transport.is_kicked |= driver.publish().unwrap().is_due();
                },
                5..7 => transport.runner.device.complete_kept(index),
                7..9 => transport.make_ready(),
                9 => {
                    // A stop, a snapshot and its restore.
                    while transport.queue.outstanding() > 0 {
                        transport.make_ready();
                        let drained = transport.runner.drain(0, &mut transport.queue, &memory, 0);
                        transport.has_interrupted |= drained.unwrap().is_due();
                    }
                    let state = transport.queue.state().unwrap();
                    let ring = |config: &_| HostRing::new(config, &memory);
                    transport.queue = state.resume(ring, || transport.is_kicked = true).unwrap();
                }
                _ => transport.run(),
            }
            while std::mem::take(&mut transport.has_interrupted) {
                for (id, written) in take_all(&mut driver) {
                    prop_assert_eq!(waiting.remove(&id), Some(written));
                }
                transport.has_interrupted = driver.enable_interrupts().unwrap() == Pending::More;
            }
            let device = &transport.runner.device;
            let is_asleep = !transport.is_kicked && !transport.woken.0.load(Relaxed);
            if is_asleep && device.is_ready && device.kept.is_empty() {
                prop_assert!(waiting.is_empty(), "{waiting:?} are not served");
            }
            if is_asleep && device.is_ready && !config.config().features.in_order {
                prop_assert_eq!(waiting.len(), device.kept.len());
            }
        }
    }
}
