//! Both sides with DPDK's. Skipped with a message if `dpdk-testpmd` is not installed.

use std::os::unix::net::{UnixListener, UnixStream};
use std::thread;

use example_vhost_user::device::{Adapter, Role};
use example_vhost_user::driver::{Driver, DriverOptions, Traffic};
use example_vhost_user::layout::{MRG_RXBUF, RingKind, Waiting};
use example_vhost_user::testpmd::{Forward, Peer, Testpmd, socket_path};
use test_support::require;
use virtqueue::features::IN_ORDER;

const PACKETS: u64 = 50_000;

/// Tests our device with the generator's `virtio_user`. Returns the packets that the generator
/// counted, and ours.
fn device_beside_virtio_user(role: Role, kind: RingKind, in_order: bool, waiting: Waiting) {
    let (_folder, path) = socket_path().unwrap();
    let listener = UnixListener::bind(&path).unwrap();
    let served = thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        Adapter::new(role, Some(PACKETS))
            .serve(stream, waiting)
            .unwrap()
            .passed
    });
    let forward = match role {
        Role::Sink | Role::Loopback => Forward::Transmit,
        Role::Source => Forward::Receive,
    };
    let peer = Peer::VirtioUser { kind, in_order };
    let mut generator = Testpmd::start(peer, forward, &path, 1).unwrap();
    generator.forward().unwrap();
    let counts = loop {
        let counts = generator.counts().unwrap();
        if counts.sent.max(counts.received) >= PACKETS {
            break counts;
        }
    };
    generator.stop().unwrap();
    let last = generator.counts().unwrap();
    drop(generator);
    let passed = served.join().unwrap();
    match role {
        Role::Source => assert_eq!((counts.received, passed.given), (PACKETS, PACKETS)),
        // The daemon empties a transmit ring before it stops it.
        _ => assert_eq!(passed.taken, last.sent),
    }
    assert_eq!(passed.taken_bytes, 64 * passed.taken);
}

/// Number of times that the generator's counters are read before they are considered final.
const LOOKS: usize = 1_000;

/// Tests our driver with the generator's `vhost`.
fn driver_beside_vhost(traffic: Traffic, kind: RingKind, waiting: Waiting) {
    let (_folder, path) = socket_path().unwrap();
    let forward = match traffic {
        Traffic::Transmit => Forward::Receive,
        Traffic::Receive => Forward::Transmit,
        Traffic::Both => Forward::Io,
    };
    let mut generator = Testpmd::start(Peer::Vhost, forward, &path, 1).unwrap();
    // Once the generator answers, its socket exists.
    generator.counts().unwrap();
    let socket = UnixStream::connect(&path).unwrap();
    let options = DriverOptions {
        kind,
        wanted: IN_ORDER | MRG_RXBUF,
        size: 256,
        waiting,
    };
    let mut driver = Driver::connect(socket, options).unwrap();
    generator.forward().unwrap();
    let moved = driver.run(traffic, PACKETS).unwrap();
    // The generator counts a burst only after handling it, and may be preempted before.
    let mut counts = std::iter::repeat_with(|| generator.counts().unwrap()).take(LOOKS);
    if traffic == Traffic::Transmit {
        assert_eq!(moved.sent, PACKETS);
        assert!(counts.any(|counts| counts.received == PACKETS));
    } else {
        assert!(moved.received >= PACKETS);
        assert!(counts.any(|counts| counts.sent >= moved.received));
    }
    if traffic == Traffic::Both {
        assert_eq!(moved.out_of_order, 0);
    }
    driver.stop().unwrap();
}

#[test]
#[ignore = "long test"]
fn long_dpdk_virtio_user_sends_to_our_device() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        for in_order in [false, true] {
            device_beside_virtio_user(Role::Sink, kind, in_order, Waiting::Poll);
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_dpdk_virtio_user_receives_from_our_device() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        for in_order in [false, true] {
            device_beside_virtio_user(Role::Source, kind, in_order, Waiting::Poll);
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_dpdk_virtio_user_kicks_our_device_awake() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        device_beside_virtio_user(Role::Sink, kind, false, Waiting::Event);
    }
}

#[test]
#[ignore = "long test"]
fn long_dpdk_vhost_receives_from_our_driver() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        driver_beside_vhost(Traffic::Transmit, kind, Waiting::Poll);
    }
}

#[test]
#[ignore = "long test"]
fn long_dpdk_vhost_sends_to_our_driver() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        driver_beside_vhost(Traffic::Receive, kind, Waiting::Poll);
        driver_beside_vhost(Traffic::Receive, kind, Waiting::Event);
    }
}

#[test]
#[ignore = "long test"]
fn long_dpdk_vhost_echoes_our_packets() {
    require!(program "dpdk-testpmd");
    for kind in [RingKind::Split, RingKind::Packed] {
        driver_beside_vhost(Traffic::Both, kind, Waiting::Poll);
    }
}
