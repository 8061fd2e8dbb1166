//! Pauses and resets, in the message orders of QEMU's `vhost_dev_stop` and `vhost_dev_start`.

use super::withdrawal::{hold_second, start};
use super::*;

/// `ACKNOWLEDGE`, `DRIVER`, `DRIVER_OK` and `FEATURES_OK`.
const RUNNING: u8 = 0xf;

#[derive(Clone, Copy, PartialEq)]
enum Qemu {
    /// Sets the status to 0 before it stops the rings.
    V7,
    /// Does that afterwards.
    V10,
}

const CASES: [(Qemu, u64); 4] = [
    (Qemu::V7, 0),
    (Qemu::V7, RING_PACKED),
    (Qemu::V10, 0),
    (Qemu::V10, RING_PACKED),
];

impl FrontEnd {
    /// Stops the first `count` rings for a pause or a reset, and returns their bases.
    fn stop_device(&mut self, qemu: Qemu, count: u32) -> Vec<u32> {
        if qemu == Qemu::V7 {
            self.send(&Request::SetStatus(0));
        }
        for ring in 0..count {
            self.send(&Request::SetVringEnable {
                ring,
                enabled: false,
            });
        }
        let bases = (0..count).map(|ring| self.stop(ring)).collect();
        if qemu == Qemu::V10 {
            self.send(&Request::SetStatus(0));
        }
        bases
    }
}

#[test]
fn pause_finishes_each_request_once_and_keeps_the_device() {
    for (qemu, features) in CASES {
        let (mut front_end, mut back_end, mut ring) = start(features);
        for round in 1..=9 {
            let request = hold_second(&back_end, &mut ring);
            back_end.stops.try_iter().for_each(drop);
            let device = thread::spawn(move || {
                back_end.stops.recv().unwrap();
                request.complete(1);
                back_end
            });
            let base = front_end.stop_device(qemu, 1)[0];
            back_end = device.join().unwrap();
            assert_eq!(base % 8, 2 * round % 8);
            assert_eq!(ring.driver.take_used().unwrap().unwrap().written, 1);

            front_end.restart(0, &mut ring, base);
            front_end.send(&Request::SetStatus(RUNNING));
            front_end.synchronize();
            assert!(back_end.requests.try_recv().is_err());
        }
        assert_eq!(back_end.resets.load(Ordering::Relaxed), 0);
    }
}

#[test]
fn device_is_reset_before_it_serves_a_driver_that_has_started_again() {
    for (qemu, features) in CASES {
        let (mut front_end, back_end, _unused) = start(features);
        let mut used = front_end.start_with(1, features);
        // After two laps, a packed ring is at the position of a new one.
        for _ in 0..16 {
            used.send(&[], &[segment(0x8000, 1)]);
            back_end.requests.recv().unwrap().complete(1);
            used.receive();
        }
        front_end.stop_device(qemu, 2);
        front_end.synchronize();

        front_end
            .memory
            .write_slice(&[0; 0x2000], GuestAddress(0x1000))
            .unwrap();
        let mut first = front_end.start_with(0, features);
        first.send(&[], &[segment(0x8000, 2)]);
        front_end.start_with(1, features);
        back_end.requests.recv().unwrap().complete(2);
        assert_eq!(back_end.resets.load(Ordering::Relaxed), 1);
        assert_eq!(first.receive(), 2);
    }
}

#[test]
fn device_is_reset_for_a_driver_that_uses_fewer_rings() {
    let (mut front_end, back_end, _unused) = start(0);
    let mut used = front_end.start(1);
    hold_second(&back_end, &mut used).complete(1);
    front_end.stop_device(Qemu::V10, 2);
    let mut ring = front_end.start(0);
    ring.send(&[], &[segment(0x8000, 2)]);
    front_end.send(&Request::SetStatus(RUNNING));
    back_end.requests.recv().unwrap().complete(2);
    assert_eq!(back_end.resets.load(Ordering::Relaxed), 1);
}
