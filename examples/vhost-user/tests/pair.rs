//! Our driver and our device, connected by a socket.

use std::os::unix::net::UnixStream;
use std::thread;

use example_vhost_user::device::{Adapter, Passed, Role};
use example_vhost_user::driver::{Driver, DriverOptions, Moved, Traffic};
use example_vhost_user::layout::{RingKind, Waiting};
use virtqueue::features::{EVENT_IDX, IN_ORDER};

const PACKETS: u64 = 5_000;

/// Transfers packets and stops the rings. Returns the counters of both sides.
fn session(role: Role, traffic: Traffic, options: DriverOptions) -> (Moved, Passed) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let device =
        thread::spawn(move || Adapter::new(role, Some(PACKETS)).serve(theirs, options.waiting));
    let mut driver = Driver::connect(ours, options).unwrap();
    let moved = driver.run(traffic, PACKETS).unwrap();
    let [_, sent] = driver.stop().unwrap();
    if options.kind == RingKind::Split {
        assert_eq!(u64::from(sent), moved.sent);
    }
    (moved, device.join().unwrap().unwrap().passed)
}

fn every_way(mut check: impl FnMut(DriverOptions)) {
    for kind in [RingKind::Split, RingKind::Packed] {
        for wanted in [0, EVENT_IDX, IN_ORDER, EVENT_IDX | IN_ORDER] {
            for waiting in [Waiting::Poll, Waiting::Event] {
                check(DriverOptions {
                    kind,
                    wanted,
                    size: 256,
                    waiting,
                });
            }
        }
    }
}

#[test]
fn packets_come_back_once_and_in_order() {
    every_way(|options| {
        let (moved, passed) = session(Role::Loopback, Traffic::Both, options);
        assert_eq!((moved.sent, moved.received), (PACKETS, PACKETS));
        assert_eq!(moved.out_of_order, 0);
        assert_eq!((passed.taken, passed.given), (PACKETS, PACKETS));
        assert_eq!(passed.dropped, 0);
        assert_eq!(passed.taken_bytes, 64 * PACKETS);
        if options.waiting == Waiting::Poll {
            assert_eq!(moved.sleeps, 0);
        }
    });
}

#[test]
fn sink_and_source_transfer_all_packets() {
    every_way(|options| {
        let (moved, passed) = session(Role::Sink, Traffic::Transmit, options);
        assert_eq!((moved.sent, passed.taken), (PACKETS, PACKETS));
        let (moved, passed) = session(Role::Source, Traffic::Receive, options);
        assert_eq!((moved.received, passed.given), (PACKETS, PACKETS));
        assert_eq!(moved.out_of_order, 0);
    });
}

#[test]
fn disabled_ring_discards_packets() {
    every_way(|options| {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let device =
            thread::spawn(move || Adapter::new(Role::Sink, None).serve(theirs, options.waiting));
        let mut driver = Driver::connect(ours, options).unwrap();
        driver.enable(1, false).unwrap();
        // More packets than the ring has descriptors, so they must be handled in between.
        let moved = driver.run(Traffic::Transmit, PACKETS).unwrap();
        driver.stop().unwrap();
        let passed = device.join().unwrap().unwrap().passed;
        assert_eq!((moved.sent, passed.taken), (PACKETS, 0));
    });
}
