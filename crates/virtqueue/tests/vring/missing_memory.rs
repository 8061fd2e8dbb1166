//! A front end that removes a region, and adds it again in two halves or not at all.

use std::io::Write;

use virtqueue::driver::IndirectTables;
use virtqueue::{ChainError, Fault, QueueError};

use super::*;

const HALF: u64 = REGION_BYTES / 2;
/// An address in the upper half of the second region.
const HIGH: u64 = 0x1_9000;

impl Session {
    fn with_two_regions(features: u64) -> Self {
        let session = Self::start(features);
        session.set_regions(2);
        session
    }

    fn remove_region(&mut self, address: u64) {
        let region = self.region(address, REGION_BYTES);
        self.front_end.remove_mem_region(&region).unwrap();
        self.synchronize();
    }

    fn add_half(&mut self, address: u64) {
        let region = self.region(address, HALF);
        self.front_end.add_mem_region(&region).unwrap();
        self.synchronize();
    }

    /// Makes a request available whose indirect table is at `HIGH`.
    fn add_with_high_table(&mut self) {
        let config = *self.driver.config();
        let ring = HostRing::new(&config, Arc::clone(&self.memory)).unwrap();
        let tables = IndirectTables {
            address: HIGH,
            entries: 2,
        };
        self.driver = DriverQueue::new(&config, ring, Some(tables)).unwrap();
        let buffers = [segment(0x8000, 2), segment(0x8002, 2)];
        self.driver.add(&[], &buffers).unwrap();
        let _ = self.driver.publish().unwrap();
    }

    /// Pops only when the framework calls the backend. The driver never kicks in these tests.
    fn pop_after_event(&self) -> Option<Request<DirtyLog>> {
        self.events.recv().unwrap().pop()
    }

    fn wait_for_request(&self) -> Request<DirtyLog> {
        loop {
            assert_eq!(self.vring.error(), None);
            if let Some(request) = self.pop_after_event() {
                return request;
            }
        }
    }

    fn serve(&mut self, request: Request<DirtyLog>, address: u64) {
        request.writer().write_all(b"data").unwrap();
        request.complete(4);
        assert_eq!(self.used_lengths(), [4]);
        let written: [u8; 4] = self.memory.read_obj(GuestAddress(address)).unwrap();
        assert_eq!(&written, b"data");
    }
}

#[test]
fn request_waits_for_the_part_of_a_split_region_that_holds_its_buffer() {
    for features in [0, RING_PACKED | IN_ORDER] {
        let mut session = Session::with_two_regions(features);
        for address in [0x8000, HIGH, 0x9000] {
            session.add(address);
        }
        let first = session.vring.pop().unwrap();
        session.remove_region(REGION_BYTES);
        session.serve(first, 0x8000);
        assert!(session.vring.pop().is_none());
        session.add_half(REGION_BYTES);
        assert!(session.pop_after_event().is_none());
        session.add_half(REGION_BYTES + HALF);
        session.serve(session.wait_for_request(), HIGH);
        session.serve(session.vring.pop().unwrap(), 0x9000);
    }
}

#[test]
fn request_waits_for_its_indirect_table() {
    for features in [INDIRECT_DESC, INDIRECT_DESC | RING_PACKED] {
        let mut session = Session::with_two_regions(features);
        session.add_with_high_table();
        session.remove_region(REGION_BYTES);
        assert!(session.vring.pop().is_none());
        session.add_half(REGION_BYTES + HALF);
        session.serve(session.wait_for_request(), 0x8000);
    }
}

#[test]
fn ring_waits_for_its_own_region_before_it_starts() {
    let mut session = Session::with_two_regions(0);
    session.add(HIGH);
    session.remove_region(0);
    assert!(session.vring.pop().is_none());
    session.add_half(0);
    session.serve(session.wait_for_request(), HIGH);
}

#[test]
fn running_ring_is_not_touched_while_its_region_is_removed() {
    for returns in [true, false] {
        let mut session = Session::with_two_regions(0);
        let request = session.request(HIGH);
        session.remove_region(0);
        request.complete(4);
        session.add(HIGH);
        assert!(session.vring.pop().is_none());
        assert!(session.used_lengths().is_empty());
        if returns {
            session.add_half(0);
            let next = session.wait_for_request();
            assert_eq!(session.used_lengths(), [4]);
            session.serve(next, HIGH);
        } else {
            while session.vring.error().is_none() {
                assert!(session.pop_after_event().is_none());
            }
            assert!(session.used_lengths().is_empty());
        }
    }
}

#[test]
fn stop_leaves_a_waiting_request_in_the_ring() {
    let mut session = Session::start(0);
    session.add(HIGH);
    assert!(session.vring.pop().is_none());
    assert_eq!(session.stop_ring(), 0);
}

#[test]
fn buffer_that_stays_outside_memory_fails_and_delays_the_ring_only_once() {
    let mut session = Session::start(0);
    session.add(HIGH);
    assert!(session.vring.pop().is_none());
    let request = session.wait_for_request();
    assert!(request.writer().write_all(b"data").is_err());
    request.complete(0);
    session.request(HIGH).complete(0);
    assert_eq!(session.used_lengths(), [0, 0]);
}

#[test]
fn new_maps_do_not_delay_an_invalid_request_forever() {
    let mut session = Session::start(0);
    session.add(HIGH);
    while session
        .vring
        .pop()
        .map(|request| request.complete(0))
        .is_none()
    {
        session.set_regions(1);
        session.events.recv().unwrap();
    }
    assert_eq!(session.used_lengths(), [0]);
}

#[test]
fn table_that_stays_outside_memory_stops_the_ring() {
    let mut session = Session::start(INDIRECT_DESC);
    session.add_with_high_table();
    assert!(session.vring.pop().is_none());
    while session.vring.error().is_none() {
        assert!(session.pop_after_event().is_none());
    }
    let source = ChainError::Fault(Fault::Table { table: HIGH });
    let error = QueueError::Chain { head: 0, source };
    assert_eq!(session.vring.error(), Some(error.into()));
    assert_eq!(session.error.read().unwrap(), 1);
}

#[test]
fn backend_waits_for_the_request_in_removed_memory() {
    let mut session = Session::with_two_regions(0);
    let request = session.request(HIGH);
    session.set_regions(1);
    let vring = session.vring.clone();
    let update = thread::spawn(move || vring.drain_removed_memory());
    while !session.events.recv().unwrap().is_stopping() {}
    request.complete(4);
    update.join().unwrap();
    assert_eq!(session.used_lengths(), [4]);
    let request = session.request(0x8000);
    session.serve(request, 0x8000);
}

#[test]
fn request_that_is_put_back_for_a_memory_update_is_offered_again() {
    let mut session = Session::with_two_regions(0);
    let request = session.request(HIGH);
    session.synchronize();
    while session.events.try_recv().is_ok() {}
    request.put_back();
    session.vring.drain_removed_memory();
    let request = session.pop_after_event().unwrap();
    session.serve(request, HIGH);
}

#[test]
fn request_that_outlasts_its_memory_stops_the_ring() {
    let mut session = Session::with_two_regions(0);
    let request = session.request(HIGH);
    session.remove_region(REGION_BYTES);
    request.complete(4);
    while session.vring.error().is_none() {
        assert!(session.pop_after_event().is_none());
    }
    assert_eq!(session.vring.error(), Some(VringError::MemoryRemoved));
    assert!(session.used_lengths().is_empty());
}

#[test]
fn request_in_a_region_that_is_split_is_published_when_its_part_is_back() {
    let mut session = Session::with_two_regions(0);
    let request = session.request(HIGH);
    session.remove_region(REGION_BYTES);
    request.complete(4);
    session.add_half(REGION_BYTES + HALF);
    while session.used_lengths() != [4] {
        assert!(session.pop_after_event().is_none());
        assert_eq!(session.vring.error(), None);
    }
}
