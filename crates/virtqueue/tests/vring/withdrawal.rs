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
}

#[test]
fn disabling_tells_the_device_and_waits_for_its_requests() {
    for features in [0, RING_PACKED] {
        let mut session = Session::start(features);
        let slow = session.request(0x8000);
        let receive_buffer = session.request(0x9000);
        let disabling = session.begin_disabling();
        while !session.events.recv().unwrap().is_stopping() {}
        receive_buffer.put_back().unwrap();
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
