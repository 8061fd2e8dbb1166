//! The daemon under a front end without a VM.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};

use vhost::vhost_user::message::VhostUserInflight;
use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserVirtioFeatures};
use vhost::{VhostBackend, VhostUserDirtyLogRegion, VhostUserMemoryRegionInfo};
use vhost_user::front_end::{DriverRing, FrontEnd};
use vhost_user::{Daemon, DirtyLog, Error, Listener, Memory};
use virtqueue::features::{EVENT_IDX, RING_PACKED, VERSION_1};
use virtqueue::testing::{self, Forwarder, segment};
use virtqueue::{Device, Handled, Identity, KeptRequest, Request, Round, VirtioDevice};
use vm_memory::{Bytes, GuestAddress, GuestMemory, GuestMemoryBackend, GuestMemoryRegion};
use vmm_sys_util::eventfd::EventFd;

const MEMORY: usize = 0x4_0000;
const BUFFER: u64 = 0x2_0000;
const LOG_ALL: u64 = VhostUserVirtioFeatures::LOG_ALL.bits();
const FORMATS: [u64; 2] = [EVENT_IDX, EVENT_IDX | RING_PACKED];

type Kept = KeptRequest<Memory<DirtyLog>>;

/// A daemon with two queues, whose device passes its requests to the test.
struct Rig {
    front_end: FrontEnd,
    requests: Receiver<Kept>,
    /// Gets a queue's index whenever the daemon waits for its requests.
    stops: Receiver<u16>,
    /// Returns how often the device was reset.
    daemon: JoinHandle<Result<u32, Error>>,
}

impl Rig {
    fn new(features: u64) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (stop, stops) = mpsc::channel();
        let mut requests = None;
        let device = |memory: &_| {
            let (mut device, receiver) = Forwarder::new(memory);
            device.identity.queues = 2;
            device.stops = Some(stop);
            requests = Some(receiver);
            device
        };
        let mut daemon = Daemon::migratable(theirs, device, ()).unwrap();
        let daemon = thread::spawn(move || {
            daemon.run()?;
            Ok(daemon.with(|device, ()| device.resets))
        });
        Self {
            front_end: FrontEnd::connect(ours, features, 0, MEMORY).unwrap(),
            requests: requests.unwrap(),
            stops,
            daemon,
        }
    }

    fn add_ring(&mut self, index: usize) -> DriverRing {
        add_ring(&mut self.front_end, index)
    }

    /// Sends a request with 8 writable bytes, and returns it as the device has got it.
    fn send(&self, ring: &mut DriverRing) -> Kept {
        ring.queue.add(&[], &[segment(BUFFER, 8)]).unwrap();
        ring.publish().unwrap();
        self.requests.recv().unwrap()
    }

    fn round_trip(&self, ring: &mut DriverRing) {
        self.send(ring).complete(3);
        assert_eq!(ring.wait().unwrap().written, 3);
    }

    fn set_log(&self, bytes: u64) -> vhost::Result<File> {
        let log = tempfile::tempfile().unwrap();
        log.set_len(bytes).unwrap();
        let region = VhostUserDirtyLogRegion {
            mmap_size: bytes,
            mmap_offset: 0,
            mmap_handle: log.as_raw_fd(),
        };
        self.front_end.connection.set_log_base(0, Some(region))?;
        Ok(log)
    }

    fn end(self) -> Result<u32, Error> {
        drop(self.front_end);
        self.daemon.join().unwrap()
    }
}

fn add_ring(front_end: &mut FrontEnd, index: usize) -> DriverRing {
    let config = testing::config(front_end.features, 8, 0x1000 + 0x4000 * index as u64);
    front_end.add_ring(index, &config, None).unwrap()
}

/// Shares the first `bytes` bytes of the front end's memory again.
fn share(front_end: &FrontEnd, bytes: u64) {
    let region = front_end.memory.iter().next().unwrap();
    let region = VhostUserMemoryRegionInfo {
        memory_size: bytes,
        userspace_addr: 0x1000_0000_0000,
        mmap_handle: region.file_offset().unwrap().file().as_raw_fd(),
        ..VhostUserMemoryRegionInfo::default()
    };
    front_end.connection.set_mem_table(&[region]).unwrap();
}

#[test]
fn stop_disabling_and_removal_of_memory_wait_for_requests() {
    let withdrawals: [fn(&mut FrontEnd, &mut DriverRing); 3] = [
        |front_end, ring| _ = front_end.stop(ring).unwrap(),
        |front_end, ring| front_end.enable(ring, false).unwrap(),
        |front_end, _| {
            share(front_end, BUFFER);
            front_end.connection.get_features().unwrap();
        },
    ];
    for features in FORMATS {
        for withdraw in withdrawals {
            let mut rig = Rig::new(VERSION_1 | features);
            let mut ring = rig.add_ring(0);
            let request = rig.send(&mut ring);
            let stops = rig.stops;
            let device = thread::spawn(move || {
                assert_eq!(stops.recv(), Ok(0));
                request.complete(5);
            });
            withdraw(&mut rig.front_end, &mut ring);
            let used = ring.queue.take_used().unwrap();
            assert_eq!(used.map(|used| used.written), Some(5));
            device.join().unwrap();
        }
    }
}

#[test]
fn disconnection_cancels_requests_and_waits_for_them() {
    let mut rig = Rig::new(VERSION_1);
    let mut ring = rig.add_ring(0);
    let request = rig.send(&mut ring);
    drop(rig.front_end);
    rig.stops.recv().unwrap();
    assert!(request.is_cancelled() && !rig.daemon.is_finished());
    request.complete(8);
    rig.daemon.join().unwrap().unwrap();
    assert_eq!(ring.queue.take_used().unwrap(), None);
}

#[test]
fn pause_keeps_the_device_and_a_new_driver_resets_it() {
    for features in FORMATS {
        for is_reset in [false, true] {
            let mut rig = Rig::new(VERSION_1 | features);
            // The first ring stays unused, so only the second can tell.
            let mut rings = [0, 1].map(|index| rig.add_ring(index));
            rig.round_trip(&mut rings[1]);
            for ring in &mut rings {
                rig.front_end.stop(ring).unwrap();
            }
            if is_reset {
                let memory = &rig.front_end.memory;
                memory
                    .write_slice(&vec![0; MEMORY], GuestAddress(0))
                    .unwrap();
                rings = [0, 1].map(|index| rig.add_ring(index));
            } else {
                rings
                    .iter()
                    .for_each(|ring| rig.front_end.start(ring).unwrap());
            }
            rings.iter_mut().for_each(|ring| rig.round_trip(ring));
            assert_eq!(rig.end().unwrap(), u32::from(is_reset));
        }
    }
}

#[test]
fn reset_message_resets_the_device() {
    let mut rig = Rig::new(VERSION_1);
    let mut ring = rig.add_ring(0);
    rig.round_trip(&mut ring);
    rig.front_end.connection.reset_device().unwrap();
    rig.front_end.connection.get_features().unwrap();
    assert_eq!(rig.end().unwrap(), 1);
}

#[test]
fn requests_overtake_each_other_only_with_an_inflight_region() {
    for features in FORMATS {
        for has_region in [false, true] {
            let mut rig = Rig::new(VERSION_1 | features);
            if has_region {
                // As under QEMU 10, the ring is larger than announced.
                let request = VhostUserInflight::new(0, 0, 2, 2);
                rig.front_end.connection.get_inflight_fd(&request).unwrap();
            }
            let mut ring = rig.add_ring(0);
            let [first, second] = [(); 2].map(|()| rig.send(&mut ring));
            second.complete(2);
            if has_region {
                assert_eq!(ring.wait().unwrap().written, 2);
            }
            first.complete(1);
            assert_eq!(ring.wait().unwrap().written, 1);
        }
    }
}

#[test]
fn ring_waits_for_the_log_and_its_writes_are_logged() {
    for features in FORMATS {
        let mut rig = Rig::new(VERSION_1 | LOG_ALL | features);
        let mut ring = rig.add_ring(0);
        ring.queue.add(&[], &[segment(BUFFER, 8)]).unwrap();
        ring.publish().unwrap();
        rig.front_end.enable(&ring, true).unwrap();
        assert!(rig.requests.try_recv().is_err());

        let log = rig.set_log(8).unwrap();
        rig.requests.recv().unwrap().complete(8);
        ring.wait().unwrap();
        let mut bits = [0; 8];
        log.read_exact_at(&mut bits, 0).unwrap();
        let config = ring.queue.config().config();
        let written = [BUFFER, config.descriptors, config.device];
        let pages = written.iter().fold(0, |pages, at| pages | 1 << (at / 4096));
        assert_eq!(u64::from_le_bytes(bits), pages);
    }
}

#[test]
fn log_that_is_too_small_ends_the_session() {
    let rig = Rig::new(VERSION_1);
    assert!(rig.set_log(7).is_err());
    assert!(matches!(rig.end(), Err(Error::LogTooSmall)));
}

#[test]
fn short_file_and_unknown_ring_end_the_session() {
    let rig = Rig::new(VERSION_1);
    share(&rig.front_end, 2 * MEMORY as u64);
    assert!(matches!(rig.end(), Err(Error::ShortFile)));
    let rig = Rig::new(VERSION_1);
    rig.front_end.connection.set_vring_num(2, 8).unwrap();
    assert!(matches!(rig.end(), Err(Error::NoSuchRing(2))));
}

#[test]
fn broken_ring_stops_alone() {
    let mut rig = Rig::new(VERSION_1);
    let error = EventFd::new(0).unwrap();
    rig.front_end.connection.set_vring_err(0, &error).unwrap();
    let ring = rig.add_ring(0);
    testing::make_available(&*rig.front_end.memory, ring.queue.config(), 99);
    ring.kick.write(1).unwrap();
    assert_eq!(error.read().unwrap(), 1);
    let mut other = rig.add_ring(1);
    rig.round_trip(&mut other);
    rig.end().unwrap();
}

#[test]
fn ring_can_be_enabled_before_the_features_are_set() {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let daemon =
        thread::spawn(|| Daemon::with_memory(theirs, |memory| Forwarder::new(memory).0, ())?.run());
    // SET_VRING_ENABLE for ring 0, with NEED_REPLY.
    ours.write_all([18_u32, 9, 8, 0, 1].map(u32::to_ne_bytes).as_flattened())
        .unwrap();
    let mut reply = [0; 20];
    ours.read_exact(&mut reply).unwrap();
    assert_eq!(
        reply,
        [18_u32, 5, 8, 0, 0].map(u32::to_ne_bytes).as_flattened()
    );
    Frontend::from_stream(ours, 1).get_features().unwrap();
    daemon.join().unwrap().unwrap();
}

/// Fetches only one datagram in each round, and none while it holds one.
struct Inbox {
    socket: UnixDatagram,
    byte: Option<u8>,
}

impl VirtioDevice for Inbox {
    fn reset(&mut self) {}
}

impl Device for Inbox {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0; 3],
            queues: 1,
            queue_size: 8,
            config_length: 0,
        }
    }

    fn begin_round(&mut self, _: &mut Round, (): &mut ()) {
        let mut byte = [0];
        if self.byte.is_none() && self.socket.recv(&mut byte).is_ok() {
            self.byte = Some(byte[0]);
        }
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        self.byte.is_some()
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        request.complete(self.byte.take().unwrap().into())
    }
}

#[test]
fn watched_input_is_delivered_even_if_it_waited_for_buffers() {
    let (sender, socket) = UnixDatagram::pair().unwrap();
    socket.set_nonblocking(true).unwrap();
    (1..=5).for_each(|byte| _ = sender.send(&[byte]).unwrap());
    let (ours, theirs) = UnixStream::pair().unwrap();
    let source = socket.try_clone().unwrap();
    let mut daemon = Daemon::new(theirs, Inbox { socket, byte: None }, ()).unwrap();
    daemon.watch(source).unwrap();
    let daemon = thread::spawn(move || daemon.run());
    let mut front_end = FrontEnd::connect(ours, VERSION_1 | EVENT_IDX, 0, MEMORY).unwrap();
    let mut ring = add_ring(&mut front_end, 0);
    (0..6).for_each(|_| _ = ring.queue.add(&[], &[segment(BUFFER, 8)]).unwrap());
    ring.publish().unwrap();
    (1..=5).for_each(|byte| assert_eq!(ring.wait().unwrap().written, byte));
    sender.send(&[6]).unwrap();
    assert_eq!(ring.wait().unwrap().written, 6);
    drop(front_end);
    daemon.join().unwrap().unwrap();
}

#[test]
fn listener_is_private_and_removes_only_its_own_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let listener = Listener::bind(&path).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let _first = UnixStream::connect(&path).unwrap();
    listener.accept().unwrap();
    assert!(!path.exists());

    let listener = Listener::bind(&path).unwrap();
    fs::remove_file(&path).unwrap();
    let _successor = UnixListener::bind(&path).unwrap();
    drop(listener);
    fs::remove_file(&path).unwrap();

    fs::write(&path, "data").unwrap();
    assert!(matches!(Listener::bind(&path), Err(Error::NotASocket(_))));
}
