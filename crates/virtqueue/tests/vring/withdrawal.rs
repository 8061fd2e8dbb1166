//! A front end that disables a ring or sets it up again while the device holds requests.

use super::*;

impl Session {
    /// Disables the ring on another thread, which returns when the daemon has done that.
    fn begin_disabling(&self) -> thread::JoinHandle<()> {
        let mut front_end = self.front_end.clone();
        thread::spawn(move || {
            front_end.set_vring_enable(0, false).unwrap();
            front_end.get_features().unwrap();
        })
    }

    fn disconnect(&mut self) {
        self.daemon.request_shutdown();
        self.daemon.wait().unwrap();
    }

    fn reconnect(&mut self, features: u64, base: u16) {
        self.front_end = connect(&mut self.daemon, features);
        self.set_regions(1);
        self.start_ring(base);
    }

    /// Gives the ring to a second daemon. The driver stays in this session.
    fn successor(&self, features: u64) -> Self {
        let mut successor = Self::connect(features);
        successor.file = self.file.try_clone().unwrap();
        successor.set_up(features);
        successor
    }
}

#[test]
fn disabling_tells_the_device_and_waits_for_its_requests() {
    for features in [0, RING_PACKED] {
        let mut session = Session::start(features);
        let slow = session.request(0x8000);
        let receive_buffer = session.request(0x9000);
        let disabling = session.begin_disabling();
        while !session.events.recv().unwrap().is_stopping() {}
        receive_buffer.put_back();
        slow.complete(3);
        disabling.join().unwrap();
        assert_eq!(session.used_lengths(), [3]);

        session.front_end.set_vring_enable(0, true).unwrap();
        session.synchronize();
        session.vring.pop().unwrap().complete(4);
        assert_eq!(session.used_lengths(), [4]);
    }
}

#[test]
fn device_may_hold_requests_until_the_stop_that_follows_the_disabling() {
    let mut session = Session::start(0);
    let request = session.request(0x8000);
    session.begin_disabling().join().unwrap();
    request.complete(3);
    assert!(session.used_lengths().is_empty(), "the ring is disabled");
    assert_eq!(session.vring.error(), Some(VringError::LateRequest));
    assert_eq!(session.stop_ring(), 1);
    assert_eq!(session.used_lengths(), [3]);
}

#[test]
fn request_is_not_repeated_while_the_previous_connection_holds_it() {
    let mut session = Session::start(0);
    let orphan = session.request(0x8000);
    session.start_ring(1);
    assert!(orphan.is_cancelled() && session.vring.pop().is_none());
    orphan.complete(1);
    session.vring.pop().unwrap().complete(2);
    assert_eq!(session.used_lengths(), [2]);
}

#[test]
fn disabling_does_not_give_up_on_a_device_that_asks_whether_to_stop() {
    let mut session = Session::start(0);
    let slow = session.request(0x8000);
    let disabling = session.begin_disabling();
    while !session.events.recv().unwrap().is_stopping() {}
    // This other ring gives up, so the time for that has passed when it returns twice.
    let mut clock = Session::start(0);
    let _held = clock.request(0x8000);
    for _ in 0..2 {
        clock.front_end.set_vring_enable(0, true).unwrap();
        clock.begin_disabling().join().unwrap();
    }
    slow.complete(3);
    disabling.join().unwrap();
    assert_eq!(session.used_lengths(), [3]);
    assert_eq!(session.vring.error(), None);
}

#[test]
fn disconnected_daemon_leaves_the_ring_to_its_successor() {
    for features in [0, IN_ORDER] {
        let mut session = Session::start(features);
        let request = session.request(0x8000);
        session.disconnect();
        assert!(request.is_cancelled() && session.vring.is_stopping());
        let successor = session.successor(features);
        let repeated = successor.vring.pop().unwrap();
        request.complete(1);
        session.add(0x9000);
        assert!(session.vring.pop().is_none());
        repeated.complete(2);
        assert_eq!(session.used_lengths(), [2]);
    }
}

#[test]
fn daemon_that_has_not_noticed_its_successor_publishes_nothing() {
    for features in [0, EVENT_IDX] {
        let mut session = Session::start(features);
        let request = session.request(0x8000);
        let successor = session.successor(features);
        successor.vring.pop().unwrap().complete(2);
        assert_eq!(session.used_lengths(), [2]);
        session.add(0x9000);
        request.complete(1);
        assert_eq!(session.vring.error(), Some(RecoveryError::TakenOver.into()));
        successor.vring.pop().unwrap().complete(3);
        assert_eq!(session.used_lengths(), [3]);
    }
}

#[test]
fn packed_ring_that_was_not_stopped_is_refused_until_the_driver_resets_it() {
    let mut session = Session::start(RING_PACKED);
    session.request(0x9000).complete(1);
    session.disconnect();
    session.reconnect(RING_PACKED, 0x8000);
    assert!(session.vring.pop().is_none());
    assert_eq!(session.vring.error(), Some(RecoveryError::Untracked.into()));
    assert_eq!(session.error.read().unwrap(), 1);

    session.stop_ring();
    session.driver = new_driver(&session.memory, RING_PACKED, 0x1000);
    session.start_ring(0x8000);
    session.request(0x8000).complete(2);
    assert_eq!(session.used_lengths(), [2]);
}

#[test]
fn split_ring_repeats_a_held_request_after_a_reconnection() {
    let mut session = Session::start(0);
    let held = session.request(0x8000);
    session.request(0x9000).complete(1);
    session.disconnect();
    session.reconnect(0, 1);
    assert!(session.vring.is_stopping() && session.vring.pop().is_none());
    drop(held);
    session.vring.pop().unwrap().complete(2);
    session.vring.pop().unwrap().complete(3);
    assert_eq!(session.used_lengths(), [2, 3]);
}
