//! A front end that disables a ring, disconnects, or replaces a back end that has crashed.

use std::os::fd::BorrowedFd;

use vhost_user::VringAddresses;
use vhost_user::linux::ConnectionError;
use virtqueue::recovery::RecoveryError;

use super::*;

/// What the test sees of a session with a `Forwarder`.
struct BackEnd {
    requests: Receiver<virtqueue::Request<Handle>>,
    stops: Receiver<()>,
    result: Receiver<Result<(), ConnectionError>>,
}

fn connect(memory: Arc<Memory>, file: File, features: u64) -> (FrontEnd, BackEnd) {
    let (requests, popped) = mpsc::channel();
    let (stops, stopping) = mpsc::channel();
    let (result, ended) = mpsc::channel();
    let front_end = FrontEnd::connect_with(memory, file, VERSION_1 | features, move |socket| {
        let device = |memory: &_| AsyncServer::new(Forwarder { requests, stops }, memory);
        let _ = result.send(Served::with_memory(socket, device, ()).run());
    });
    (
        front_end,
        BackEnd {
            requests: popped,
            stops: stopping,
            result: ended,
        },
    )
}

fn start(features: u64) -> (FrontEnd, BackEnd, Ring) {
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
    ring.kick = eventfd(0, EventfdFlags::CLOEXEC).unwrap();
    let config = *ring.driver.config().config();
    let addresses = VringAddresses {
        ring: 0,
        flags: 0,
        descriptors: config.descriptors,
        device: config.device,
        driver: config.driver,
        log: 0,
    };
    let mut send =
        |request, files: &[BorrowedFd<'_>]| front_end.socket.ask(&request, files).unwrap();
    send(
        Request::SetVringEnable {
            ring: 0,
            enabled: true,
        },
        &[],
    );
    send(Request::SetVringSize { ring: 0, size: 8 }, &[]);
    send(Request::SetVringAddresses(addresses), &[]);
    send(Request::SetVringBase { ring: 0, base }, &[]);
    send(
        Request::SetVringCall {
            ring: 0,
            has_fd: true,
        },
        &[ring.call.as_fd()],
    );
    send(
        Request::SetVringKick {
            ring: 0,
            has_fd: true,
        },
        &[ring.kick.as_fd()],
    );
    (front_end, back_end)
}

/// Leaves a request of 1 byte in flight, after a later one has been completed.
fn overtake(back_end: &BackEnd, ring: &mut Ring) -> virtqueue::Request<Handle> {
    ring.send(&[], &[segment(0x8000, 1)]);
    ring.send(&[], &[segment(0x8000, 2)]);
    let slow = back_end.requests.recv().unwrap();
    back_end.requests.recv().unwrap().complete(2);
    assert_eq!(ring.receive(), 2);
    slow
}

#[test]
fn successor_gets_only_the_unfinished_request_whatever_the_base() {
    // These are the used index, the available index, and the base of the first start.
    for base in [1, 2, 0] {
        let (old, back_end, mut ring) = start(0);
        let _lost = overtake(&back_end, &mut ring);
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
fn successor_finds_the_position_of_an_idle_packed_ring() {
    let (old, back_end, mut ring) = start(RING_PACKED);
    overtake(&back_end, &mut ring).complete(1);
    assert_eq!(ring.receive(), 1);
    let (_front_end, back_end) = replace_back_end(&old, &mut ring, RING_PACKED, 0x8000_8000);
    ring.send(&[], &[segment(0x8000, 3)]);
    assert_eq!(back_end.requests.recv().unwrap().writable_bytes(), 3);
}

#[test]
fn successor_refuses_a_packed_ring_with_requests_in_flight() {
    let (old, back_end, mut ring) = start(RING_PACKED);
    let _lost = overtake(&back_end, &mut ring);
    let (_front_end, back_end) = replace_back_end(&old, &mut ring, RING_PACKED, 0x8000_8000);
    let result = back_end.result.recv().unwrap();
    let Err(ConnectionError::Recovery { ring: 0, source }) = result else {
        panic!("{result:?}");
    };
    assert_eq!(source, RecoveryError::PackedInFlight);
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
fn session_ends_only_after_its_last_request() {
    let (front_end, back_end, mut ring) = start(0);
    let request = overtake(&back_end, &mut ring);
    drop(front_end);
    back_end.stops.recv().unwrap();
    request.complete(1);
    back_end.result.recv().unwrap().unwrap();
    assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 1);
}

#[test]
fn session_fails_only_after_its_last_request() {
    let (mut front_end, back_end, mut ring) = start(0);
    let request = overtake(&back_end, &mut ring);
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
