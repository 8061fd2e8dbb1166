//! `Vring` in a daemon of `vhost-user-backend`, driven by the front end of rust-vmm's `vhost`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use vhost::vhost_user::{
    Frontend, Listener, VhostUserFrontend, VhostUserProtocolFeatures, VhostUserVirtioFeatures,
};
use vhost::{VhostBackend, VhostUserDirtyLogRegion, VhostUserMemoryRegionInfo, VringConfigData};
use vhost_user_backend::{VhostUserBackendMut, VhostUserDaemon, VringT};
use virtio_queue::{Queue, QueueT};
use virtqueue::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED, VERSION_1};
use virtqueue::recovery::RecoveryError;
use virtqueue::testing::{self, segment};
use virtqueue::vm_memory::{Bytes, FileOffset, GuestAddress, GuestAddressSpace, GuestMemoryMmap};
use virtqueue::vring::{DirtyLog, Memory, Request, Vring, VringError};
use virtqueue::{DriverQueue, HostRing};
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::event::{self, EventConsumer, EventFlag, EventNotifier};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::moody::Moody;

mod missing_memory;
mod withdrawal;

const REGION_BYTES: u64 = 0x1_0000;
const PROTOCOL_FEATURES: VhostUserProtocolFeatures =
    VhostUserProtocolFeatures::LOG_SHMFD.union(VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS);
const VHOST_FEATURES: u64 =
    VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() | VhostUserVirtioFeatures::LOG_ALL.bits();

/// A backend that leaves its ring to the test.
struct Backend {
    vrings: Sender<Vring<DirtyLog>>,
    stops: Sender<()>,
}

impl VhostUserBackendMut for Backend {
    type Bitmap = DirtyLog;
    type Vring = Vring<DirtyLog>;

    fn num_queues(&self) -> usize {
        1
    }

    fn max_queue_size(&self) -> usize {
        8
    }

    fn features(&self) -> u64 {
        VERSION_1 | INDIRECT_DESC | EVENT_IDX | RING_PACKED | IN_ORDER | VHOST_FEATURES
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        PROTOCOL_FEATURES
    }

    fn set_event_idx(&mut self, _: bool) {}

    fn update_memory(&mut self, _: Memory<DirtyLog>) -> io::Result<()> {
        Ok(())
    }

    fn exit_event(&self, _: usize) -> Option<(EventConsumer, EventNotifier)> {
        event::new_event_consumer_and_notifier(EventFlag::NONBLOCK).ok()
    }

    fn stop_vring(&mut self, _: u32) -> io::Result<()> {
        let _ = self.stops.send(());
        Ok(())
    }

    fn handle_event(
        &mut self,
        _: u16,
        _: EventSet,
        vrings: &[Self::Vring],
        _: usize,
    ) -> io::Result<()> {
        // A test makes this fail by dropping its receiver.
        let sent = self.vrings.send(vrings[0].clone());
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

struct Session {
    front_end: Frontend,
    daemon: VhostUserDaemon<Arc<Mutex<Backend>>>,
    vring: Vring<DirtyLog>,
    stops: Receiver<()>,
    events: Receiver<Vring<DirtyLog>>,
    file: File,
    memory: Arc<GuestMemoryMmap>,
    driver: DriverQueue<HostRing<Arc<GuestMemoryMmap>>>,
    call: EventFd,
    error: EventFd,
}

impl Session {
    fn start(features: u64) -> Self {
        let mut session = Self::connect(features);
        session.set_up(features);
        session
    }

    fn connect(features: u64) -> Self {
        let ((vrings, events), (stop_sender, stops)) = (mpsc::channel(), mpsc::channel());
        let backend = Arc::new(Mutex::new(Backend {
            vrings,
            stops: stop_sender,
        }));
        let empty = Memory::new(GuestMemoryMmap::new());
        let mut daemon = VhostUserDaemon::new("test".into(), backend, empty.clone()).unwrap();
        let front_end = connect(&mut daemon, features);

        let file = tempfile::tempfile().unwrap();
        file.set_len(2 * REGION_BYTES).unwrap();
        let range = (
            GuestAddress(0),
            0x2_0000,
            Some(FileOffset::new(file.try_clone().unwrap(), 0)),
        );
        let memory = Arc::new(GuestMemoryMmap::from_ranges_with_files([range]).unwrap());
        Self {
            front_end,
            daemon,
            vring: Vring::new(empty, 8).unwrap(),
            stops,
            events,
            file,
            driver: new_driver(&memory, features, 0x1000),
            memory,
            call: EventFd::new(EFD_NONBLOCK).unwrap(),
            error: EventFd::new(EFD_NONBLOCK).unwrap(),
        }
    }

    fn set_up(&mut self, features: u64) {
        self.set_regions(1);
        self.start_ring(if features & RING_PACKED == 0 {
            0
        } else {
            0x8000
        });
        self.vring = self.events.recv().unwrap();
        self.vring.set_features(features);
    }

    /// Returns when the daemon has handled all earlier messages.
    fn synchronize(&self) {
        self.front_end.get_features().unwrap();
    }

    fn region(&self, address: u64, bytes: u64) -> VhostUserMemoryRegionInfo {
        VhostUserMemoryRegionInfo {
            guest_phys_addr: address,
            memory_size: bytes,
            userspace_addr: address,
            mmap_offset: address,
            mmap_handle: self.file.as_raw_fd(),
        }
    }

    fn set_regions(&self, count: u64) {
        let region = |index| self.region(index * REGION_BYTES, REGION_BYTES);
        let regions: Vec<_> = (0..count).map(region).collect();
        self.front_end.set_mem_table(&regions).unwrap();
        self.synchronize();
    }

    fn set_addresses(&self) {
        let config = self.driver.config().config();
        let addresses = VringConfigData {
            queue_max_size: 8,
            queue_size: 8,
            desc_table_addr: config.descriptors,
            avail_ring_addr: config.driver,
            used_ring_addr: config.device,
            ..VringConfigData::default()
        };
        self.front_end.set_vring_addr(0, &addresses).unwrap();
        self.synchronize();
    }

    fn start_ring(&mut self, base: u16) {
        self.front_end.set_vring_num(0, 8).unwrap();
        self.front_end.set_vring_base(0, base).unwrap();
        self.set_addresses();
        self.front_end.set_vring_err(0, &self.error).unwrap();
        self.front_end.set_vring_call(0, &self.call).unwrap();
        self.front_end
            .set_vring_kick(0, &EventFd::new(0).unwrap())
            .unwrap();
        self.front_end.set_vring_enable(0, true).unwrap();
        self.synchronize();
    }

    fn stop_ring(&self) -> u16 {
        self.front_end
            .get_vring_base(0)
            .unwrap()
            .try_into()
            .unwrap()
    }

    /// Starts the dirty log, and returns a function that takes its dirty pages.
    fn start_log(&self) -> impl Fn() -> Vec<u64> + use<> {
        let log = tempfile::tempfile().unwrap();
        log.set_len(8).unwrap();
        let region = VhostUserDirtyLogRegion {
            mmap_size: 8,
            mmap_offset: 0,
            mmap_handle: log.as_raw_fd(),
        };
        self.front_end.set_log_base(0, Some(region)).unwrap();
        move || {
            let mut bits = [0; 8];
            log.read_exact_at(&mut bits, 0).unwrap();
            log.write_all_at(&[0; 8], 0).unwrap();
            (0..64)
                .filter(|page| u64::from_le_bytes(bits) >> page & 1 == 1)
                .collect()
        }
    }

    fn add(&mut self, address: u64) {
        self.driver.add(&[], &[segment(address, 4)]).unwrap();
        let _ = self.driver.publish().unwrap();
    }

    fn request(&mut self, address: u64) -> Request<DirtyLog> {
        self.add(address);
        self.vring.pop().unwrap()
    }

    fn used_lengths(&mut self) -> Vec<u32> {
        let used = std::iter::from_fn(|| self.driver.take_used().unwrap());
        used.map(|used| used.written).collect()
    }
}

fn connect(daemon: &mut VhostUserDaemon<Arc<Mutex<Backend>>>, features: u64) -> Frontend {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let mut listener = Listener::new(&socket, true).unwrap();
    let mut front_end = Frontend::connect(&socket, 1).unwrap();
    daemon.start(&mut listener).unwrap();
    front_end.get_features().unwrap();
    front_end
        .set_features(VERSION_1 | VHOST_FEATURES | features)
        .unwrap();
    front_end.set_protocol_features(PROTOCOL_FEATURES).unwrap();
    front_end
}

fn new_driver(
    memory: &Arc<GuestMemoryMmap>,
    features: u64,
    at: u64,
) -> DriverQueue<HostRing<Arc<GuestMemoryMmap>>> {
    let config = testing::config(features, 8, at);
    let ring = HostRing::new(&config, Arc::clone(memory)).unwrap();
    DriverQueue::new(&config, ring, None).unwrap()
}

#[test]
fn pause_waits_for_requests_in_flight_and_leaves_the_others_in_the_ring() {
    for features in [0, EVENT_IDX, RING_PACKED, RING_PACKED | IN_ORDER] {
        let mut session = Session::start(features);
        for round in 1..=10 {
            session.add(0x8000);
            let request = session.request(0x8000);
            let front_end = session.front_end.clone();
            let pause = thread::spawn(move || front_end.get_vring_base(0).unwrap());
            session.stops.recv().unwrap();
            assert!(session.vring.pop().is_none());
            request.complete(3);
            let base = pause.join().unwrap();
            assert_eq!(base % 8, (2 * round - 1) % 8);
            assert_eq!(session.used_lengths(), [3]);
            assert!(session.vring.pop().is_none());

            session.start_ring(base.try_into().unwrap());
            session.vring.pop().unwrap().complete(4);
            assert_eq!(session.used_lengths(), [4]);
            assert!(session.call.read().is_ok());
        }
    }
}

#[test]
fn ring_that_is_not_set_up_touches_no_memory() {
    let memory = Memory::new(testing::memory(0x1000));
    memory
        .memory()
        .write_slice(&[0xff; 64], GuestAddress(0))
        .unwrap();
    let vring: Vring = Vring::new(memory.clone(), 8).unwrap();
    for is_started in [false, true] {
        vring.set_queue_ready(is_started);
        vring.set_enabled(is_started);
        vring.disable_notification().unwrap();
        assert!(vring.pop().is_none() && !vring.enable_notification().unwrap());
    }
    assert_eq!(
        memory
            .memory()
            .read_obj::<[u64; 8]>(GuestAddress(0))
            .unwrap(),
        [u64::MAX; 8]
    );
}

#[test]
fn disabled_ring_yields_no_request() {
    let mut session = Session::start(0);
    session.add(0x8000);
    session.request(0x8000).complete(0);
    for is_enabled in [false, true] {
        session.front_end.set_vring_enable(0, is_enabled).unwrap();
        session.synchronize();
        assert_eq!(session.vring.pop().is_some(), is_enabled);
    }
}

#[test]
fn ring_follows_the_driver_to_new_addresses_after_a_reboot() {
    let mut session = Session::start(0);
    session.request(0x8000).complete(1);
    assert_eq!(session.stop_ring(), 1);
    session.driver = new_driver(&session.memory, 0, 0x4000);
    session.start_ring(0);
    session.request(0x8000).complete(2);
    assert_eq!(session.used_lengths(), [2]);
}

#[test]
fn reset_cancels_requests_until_the_ring_is_set_up_again() {
    let mut session = Session::start(0);
    let request = session.request(0x8000);
    session.vring.reset();
    assert!(request.is_cancelled() && session.vring.pop().is_none());
    session.driver = new_driver(&session.memory, 0, 0x1000);
    session.start_ring(0);
    let successor = session.request(0x8000);
    request.complete(1);
    successor.complete(2);
    assert_eq!(session.used_lengths(), [2]);
}

#[test]
fn suppressed_interrupts_are_not_sent() {
    let mut session = Session::start(EVENT_IDX);
    for _ in 0..100 {
        let request = session.request(0x8000);
        let _ = session.driver.disable_interrupts();
        request.complete(0);
        assert_eq!(session.used_lengths(), [0]);
    }
    // Only the start interrupts, for the sake of a previous daemon.
    assert_eq!(session.call.read().unwrap(), 1);
}

#[test]
fn repeated_settings_do_not_disturb_requests_in_flight() {
    let mut session = Session::start(EVENT_IDX);
    let (first, second) = (session.request(0x8000), session.request(0x8000));
    let vring = session.vring.clone();
    vring.batch(|| {
        first.complete(1);
        let features = VERSION_1 | VHOST_FEATURES | EVENT_IDX;
        session.front_end.set_features(features).unwrap();
        session.set_addresses();
        second.complete(2);
    });
    assert_eq!(session.used_lengths(), [1, 2]);
}

#[test]
fn request_from_before_hot_plug_is_logged_with_its_used_ring() {
    let mut session = Session::start(0);
    let request = session.request(0x8000);
    session.set_regions(2);
    let take_dirty_pages = session.start_log();
    request.write(request.memory(), 0, b"data").unwrap();
    request.complete(4);
    assert_eq!(take_dirty_pages(), [1, 8]);
    session.request(0x1_9000).complete(4);
    assert_eq!(take_dirty_pages(), [1, 0x19]);
}

#[test]
fn log_continues_after_a_new_memory_table_during_migration() {
    let mut session = Session::start(0);
    let request = session.request(0x8000);
    let take_dirty_pages = session.start_log();
    session.set_regions(2);
    request.complete(4);
    let dirty = take_dirty_pages();
    assert!(dirty.contains(&1) && dirty.contains(&8), "{dirty:?}");
    session.request(0x1_9000).complete(4);
    assert_eq!(take_dirty_pages(), [1, 0x19]);
}

#[test]
fn log_that_arrives_before_the_memory_table_is_used() {
    let mut session = Session::connect(0);
    let take_dirty_pages = session.start_log();
    session.set_up(0);
    session.request(0x8000).complete(4);
    assert_eq!(take_dirty_pages().len(), 16);
    session.request(0x9000).complete(4);
    assert_eq!(take_dirty_pages(), [1, 9]);
}

#[test]
fn running_ring_takes_a_new_kick_eventfd() {
    let mut session = Session::start(0);
    let request = session.request(0x8000);
    let kick = EventFd::new(0).unwrap();
    session.front_end.set_vring_kick(0, &kick).unwrap();
    // Setting up a ring causes a few events, so only more than those prove that kicks arrive.
    for _ in 0..10 {
        kick.write(1).unwrap();
        session.events.recv().unwrap();
    }
    request.complete(1);
    assert_eq!(session.used_lengths(), [1]);
}

#[test]
fn errors_are_signalled_and_end_with_a_restart() {
    for (features, start) in [(0, 0), (RING_PACKED, 0x8000)] {
        let mut session = Session::start(features);
        drop(session.request(0x8000));
        assert!(matches!(session.vring.error(), Some(VringError::Queue(_))));
        assert_eq!(session.error.read().unwrap(), 1);
        let base = session.stop_ring();
        assert_eq!(base, start);
        session.start_ring(base);
        session.vring.pop().unwrap().complete(1);
        assert_eq!(session.used_lengths(), [1]);
    }
}

#[test]
fn requests_return_in_the_order_of_the_ring() {
    for features in [0, RING_PACKED] {
        let mut session = Session::start(features);
        let slow = session.request(0x8000);
        session.request(0x8000).complete(2);
        assert!(session.used_lengths().is_empty());
        slow.complete(1);
        assert_eq!(session.used_lengths(), [1, 2]);
    }
}

#[test]
fn ring_is_refused_until_the_backend_passes_on_the_features() {
    let mut session = Session::connect(0);
    session.set_regions(1);
    session.start_ring(0);
    session.vring = session.events.recv().unwrap();
    session.add(0x8000);
    assert!(session.vring.pop().is_none());
    assert_eq!(session.vring.error(), Some(VringError::UnknownFeatures));
    assert_eq!(session.error.read().unwrap(), 1);
    session.vring.set_features(0);
    session.vring.pop().unwrap().complete(1);
    assert_eq!(session.used_lengths(), [1]);
}

#[test]
fn log_that_is_too_small_stops_the_ring_only_during_a_migration() {
    let mut session = Session::start(0);
    let log = tempfile::tempfile().unwrap();
    // This covers the first region.
    log.set_len(2).unwrap();
    let region = VhostUserDirtyLogRegion {
        mmap_size: 2,
        mmap_offset: 0,
        mmap_handle: log.as_raw_fd(),
    };
    session.front_end.set_log_base(0, Some(region)).unwrap();
    session.set_regions(2);
    session.request(0x1_9000).complete(4);
    session.vring.set_features(VHOST_FEATURES);
    session.add(0x1_9000);
    assert!(session.vring.pop().is_none());
    assert_eq!(session.vring.error(), Some(VringError::LogTooSmall));
    assert_eq!(session.error.read().unwrap(), 1);
}

#[test]
fn handler_with_a_budget_is_called_again() {
    for features in [0, EVENT_IDX, RING_PACKED] {
        let mut session = Session::start(features);
        (0..8).for_each(|_| session.add(0x8000));
        // Each further event is caused by the previous pop.
        for _ in 0..8 {
            while session.events.try_recv().is_ok() {}
            session.vring.pop().unwrap().complete(1);
            if session.used_lengths().len() == 1 && session.driver.free() < 8 {
                session.events.recv().unwrap();
            }
        }
    }
}

#[test]
fn device_runs_on_a_vring_and_its_overtaking_requests_are_not_held_back() {
    let mut session = Session::start(EVENT_IDX);
    let memory = Arc::clone(&session.memory);
    let (mut device, requests) = testing::Forwarder::new(&memory);
    session.vring.allow_overtaking();
    (0..2).for_each(|_| session.add(0x8000));
    Vring::serve(&[session.vring.clone()], EVENT_IDX, &mut device, &mut ());
    let slow = requests.try_recv().unwrap();
    requests.try_recv().unwrap().complete(2);
    assert_eq!(session.used_lengths(), [2]);
    slow.complete(1);
    assert_eq!(session.used_lengths(), [1]);
}

#[test]
fn device_that_becomes_ready_without_a_wake_up_gets_an_event() {
    let mut session = Session::start(EVENT_IDX);
    let vrings = [session.vring.clone()];
    let mut device = Moody::new(Vec::new(), &session.memory);
    device.is_ready = false;
    session.add(0x8000);
    // The driver has kicked at most once, so retries cause most of these events.
    for _ in 0..5 {
        Vring::serve(&vrings, EVENT_IDX, &mut device, &mut ());
        session.events.recv().unwrap();
    }
    assert!(session.used_lengths().is_empty());
    device.is_ready = true;
    Vring::serve(&vrings, EVENT_IDX, &mut device, &mut ());
    assert_eq!(session.used_lengths().len(), 1);
}

#[test]
fn error_of_the_handler_is_signalled() {
    let mut session = Session::start(0);
    session.events = mpsc::channel().1;
    session.front_end.set_vring_enable(0, false).unwrap();
    session.front_end.set_vring_enable(0, true).unwrap();
    session.synchronize();
    while session.vring.error().is_none() {
        thread::yield_now();
    }
    assert_eq!(session.vring.error(), Some(VringError::WorkerEnded));
    assert_eq!(session.error.read().unwrap(), 1);
    session.vring.reset();
    assert_eq!(session.vring.error(), Some(VringError::WorkerEnded));
    assert_eq!(session.error.read().unwrap(), 1);
}

#[test]
fn polled_ring_is_refused() {
    let mut session = Session::start(0);
    session.stop_ring();
    assert_eq!(session.vring.error(), None);
    // The front end of `vhost` cannot send a kick without a descriptor, which leads to this call.
    session.vring.set_kick(None);
    assert_eq!(session.vring.error(), Some(VringError::NoKick));
    assert_eq!(session.error.read().unwrap(), 1);
    session.start_ring(0);
    session.request(0x8000).complete(1);
}

#[test]
fn daemon_gets_no_more_rings_than_the_framework_can_serve() {
    let memory = Memory::<DirtyLog>::new(GuestMemoryMmap::new());
    let new_ring = || Vring::new(memory.clone(), 8);
    let mut rings: Vec<_> = (0..64).map(|_| new_ring().unwrap()).collect();
    assert!(new_ring().is_err());
    rings.pop();
    assert!(new_ring().is_ok());
}

#[test]
fn handler_for_virtio_queue_gets_no_request_and_is_told_the_remedy() {
    let mut session = Session::start(EVENT_IDX);
    session.add(0x8000);
    let memory = Arc::clone(&session.memory);
    let mut state = session.vring.get_mut();
    assert!(
        state
            .get_queue_mut()
            .pop_descriptor_chain(&*memory)
            .is_none()
    );
    assert!(state.add_used(0, 0).is_err() && state.enable_notification().is_err());
    let mut copy = Queue::try_from(state.get_queue().state()).unwrap();
    assert!(copy.pop_descriptor_chain(&*memory).is_none());
    drop(state);
    let error = session.vring.error().unwrap();
    assert!(error.to_string().contains("Vring::pop"), "{error}");
    assert_eq!(session.error.read().unwrap(), 1);

    // A complete port may still read the settings there.
    session.vring.pop().unwrap().complete(1);
    assert_eq!(session.vring.get_mut().get_queue().size(), 8);
    assert_eq!(session.vring.error(), None);
    assert_eq!(session.used_lengths(), [1]);
}
