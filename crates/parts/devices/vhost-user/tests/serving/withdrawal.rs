//! A front end that disables a ring, disconnects, or replaces a back end that has crashed.

use std::sync::Mutex;

use vhost_user::linux::ConnectionError;
use virtqueue::recovery::RecoveryError;

use super::*;

/// What the test sees of a session with a `Forwarder`.
pub(super) struct BackEnd {
    pub(super) requests: Receiver<virtqueue::Request<Handle>>,
    pub(super) stops: Receiver<()>,
    pub(super) resets: Arc<AtomicU32>,
    result: Receiver<Result<(), ConnectionError>>,
}

fn connect(memory: Arc<Memory>, file: File, features: u64) -> (FrontEnd, BackEnd) {
    let (requests, popped) = mpsc::channel();
    let (stops, stopping) = mpsc::channel();
    let (result, ended) = mpsc::channel();
    let device = Forwarder::new(requests, stops);
    let resets = Arc::clone(&device.resets);
    let front_end = FrontEnd::connect_with(memory, file, VERSION_1 | features, move |socket| {
        let device = |memory: &_| AsyncServer::new(device, memory);
        let _ = result.send(Served::with_memory(socket, device, ()).run());
    });
    (
        front_end,
        BackEnd {
            requests: popped,
            stops: stopping,
            resets,
            result: ended,
        },
    )
}

pub(super) fn start(features: u64) -> (FrontEnd, BackEnd, Ring) {
    let (memory, file) = shared(MEMORY_BYTES).unwrap();
    let (mut front_end, back_end) = connect(memory, file, features);
    let ring = front_end.start_with(0, features);
    (front_end, back_end, ring)
}

/// Gives the ring to a new back end. The old one stands for a dead process, because it gets no
/// more kicks or completions.
fn replace_back_end(
    old: &FrontEnd,
    ring: &mut Ring,
    features: u64,
    base: u32,
) -> (FrontEnd, BackEnd) {
    let (mut front_end, back_end) =
        connect(old.memory.clone(), old.file.try_clone().unwrap(), features);
    front_end.restart(0, ring, base);
    (front_end, back_end)
}

/// Leaves a request of 1 byte in flight, after an earlier one has been completed.
pub(super) fn hold_second(back_end: &BackEnd, ring: &mut Ring) -> virtqueue::Request<Handle> {
    ring.send(&[], &[segment(0x8000, 2)]);
    ring.send(&[], &[segment(0x8000, 1)]);
    back_end.requests.recv().unwrap().complete(2);
    assert_eq!(ring.receive(), 2);
    back_end.requests.recv().unwrap()
}

#[test]
fn successor_gets_only_the_unfinished_request_whatever_the_base() {
    // These are the used index, the available index, and the base of the first start.
    for base in [1, 2, 0] {
        let (old, back_end, mut ring) = start(0);
        let _lost = hold_second(&back_end, &mut ring);
        let (mut front_end, back_end) = replace_back_end(&old, &mut ring, 0, base);
        let request = back_end.requests.recv().unwrap();
        assert_eq!(request.writable_bytes(), 1);
        request.complete(1);
        assert_eq!(front_end.stop(0), 2);
        assert_eq!(ring.receive(), 1);
        assert!(back_end.requests.try_recv().is_err());
    }
}

#[test]
fn successor_refuses_a_packed_ring_with_requests_in_flight() {
    let (old, back_end, mut ring) = start(RING_PACKED);
    let _lost = hold_second(&back_end, &mut ring);
    let (_front_end, back_end) = replace_back_end(&old, &mut ring, RING_PACKED, 0x8000_8000);
    let result = back_end.result.recv().unwrap();
    let Err(ConnectionError::Recovery { ring: 0, source }) = result else {
        panic!("{result:?}");
    };
    assert_eq!(source, RecoveryError::Untracked);
}

#[test]
fn disabling_waits_for_the_request_in_flight() {
    let (mut front_end, mut ring, request, stopping) = start_request();
    thread::spawn(move || {
        stopping.recv().unwrap();
        request.complete(3);
    });
    enable_ring(&mut front_end.socket, 0, false).unwrap();
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 3);
}

#[test]
fn disconnected_session_leaves_its_request_to_the_successor() {
    let (old, old_back_end, mut ring) = start(0);
    let request = hold_second(&old_back_end, &mut ring);
    let (mut front_end, back_end) = connect(old.memory.clone(), old.file.try_clone().unwrap(), 0);
    drop(old);
    old_back_end.stops.recv().unwrap();
    assert!(request.is_cancelled());
    front_end.restart(0, &mut ring, 1);
    let repeated = back_end.requests.recv().unwrap();
    assert!(
        old_back_end.result.try_recv().is_err(),
        "a request is in flight"
    );
    request.complete(0);
    old_back_end.result.recv().unwrap().unwrap();
    assert_eq!(ring.driver.take_used().unwrap(), None);
    repeated.complete(1);
    assert_eq!(front_end.stop(0), 2);
    assert_eq!(ring.receive(), 1);
}

#[test]
fn session_that_has_not_noticed_its_successor_publishes_nothing() {
    let (old, old_back_end, mut ring) = start(0);
    let request = hold_second(&old_back_end, &mut ring);
    let (mut front_end, back_end) = replace_back_end(&old, &mut ring, 0, 1);
    back_end.requests.recv().unwrap().complete(1);
    assert_eq!(front_end.stop(0), 2);
    assert_eq!(ring.receive(), 1);
    ring.send(&[], &[segment(0x8000, 3)]);
    request.complete(0);
    let result = old_back_end.result.recv().unwrap();
    let Err(ConnectionError::Recovery { ring: 0, source }) = result else {
        panic!("{result:?}");
    };
    assert_eq!(source, RecoveryError::TakenOver);
    assert_eq!(ring.driver.take_used().unwrap(), None);
}

#[test]
fn removal_of_memory_waits_for_the_request_in_flight() {
    let (mut front_end, back_end, mut ring) = start(0);
    ring.send(&[], &[segment(MEMORY_BYTES - 4, 4)]);
    let request = back_end.requests.recv().unwrap();
    let device = thread::spawn(move || {
        back_end.stops.recv().unwrap();
        request.complete(4);
        back_end
    });
    front_end.share(MEMORY_BYTES / 2);
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 4);
    ring.send(&[], &[segment(MEMORY_BYTES - 4, 4)]);
    let request = device.join().unwrap().requests.recv().unwrap();
    assert!(request.write(request.memory(), 0, b"data").is_err());
    request.complete(0);
}

#[test]
fn reset_of_the_owner_drains_and_disables_the_rings() {
    let (mut front_end, back_end, mut ring) = start(0);
    let request = hold_second(&back_end, &mut ring);
    let device = thread::spawn(move || {
        back_end.stops.recv().unwrap();
        request.complete(1);
        back_end
    });
    front_end.send(&Request::ResetOwner);
    front_end.synchronize();
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 1);
    ring.send(&[], &[segment(0x8000, 3)]);
    front_end.synchronize();
    let back_end = device.join().unwrap();
    assert!(back_end.requests.try_recv().is_err());
    enable_ring(&mut front_end.socket, 0, true).unwrap();
    back_end.requests.recv().unwrap().complete(3);
}

#[test]
fn request_that_the_device_keeps_is_reported() {
    struct Logger(Mutex<Sender<String>>);
    impl log::Log for Logger {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }
        fn log(&self, record: &log::Record<'_>) {
            let _ = self.0.lock().unwrap().send(record.args().to_string());
        }
        fn flush(&self) {}
    }
    let (sender, messages) = mpsc::channel();
    log::set_logger(Box::leak(Box::new(Logger(Mutex::new(sender))))).unwrap();
    log::set_max_level(log::LevelFilter::Warn);

    let (mut front_end, back_end, _) = start(0);
    let mut ring = front_end.start(7);
    ring.send(&[], &[segment(0x18_0000, 4)]);
    let request = back_end.requests.recv().unwrap();
    thread::spawn(move || {
        let is_report = |message: String| message.contains("[7]") && message.contains("stop_queue");
        assert!(messages.iter().any(is_report));
        request.complete(4);
    });
    assert_eq!(front_end.stop(7), 1);
}

#[test]
fn errors_name_their_cause() {
    let (mut front_end, back_end, _ring) = start(0);
    front_end.send(&Request::SetVringSize { ring: 999, size: 8 });
    let error = back_end.result.recv().unwrap().unwrap_err();
    assert_eq!(error.to_string(), "ring 999 does not exist");

    let (_front_end, back_end, mut ring) = start(0);
    ring.send(&[], &[segment(0x8000, 4)]);
    drop(back_end.requests.recv().unwrap());
    let error = back_end.result.recv().unwrap().unwrap_err();
    assert!(error.to_string().contains("the device dropped"), "{error}");
}

#[test]
fn session_fails_only_after_its_last_request() {
    let (mut front_end, back_end, mut ring) = start(0);
    let request = hold_second(&back_end, &mut ring);
    let invalid = Request::SetVringSize { ring: 999, size: 8 };
    front_end.socket.send(&invalid.encode(false), &[]).unwrap();
    back_end.stops.recv().unwrap();
    request.complete(1);
    back_end.result.recv().unwrap().unwrap_err();
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 1);
}

#[test]
fn each_of_256_rings_completes_requests_on_another_thread() {
    let (memory, file) = shared(MEMORY_BYTES).unwrap();
    let (mut front_end, back_end) = connect(memory, file, 0);
    for index in [0, 62, 63, 64, 200, 255] {
        let mut ring = front_end.start(index);
        ring.send(&[], &[segment(0x18_0000, 4)]);
        back_end.requests.recv().unwrap().complete(4);
        assert_eq!(ring.receive(), 4);
    }
}
