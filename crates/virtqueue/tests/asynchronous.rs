//! The order in which the requests of an asynchronous device return to the driver.

use std::collections::VecDeque;

use proptest::prelude::*;
use virtqueue::vm_memory::{Bytes, GuestAddress};
use virtqueue::{Layout, Notify, QueueState, Segment};

use crate::common::owner::Requests;
use crate::common::{
    BUFFERS, DESCRIPTORS, all_configs, basic_config, device, driver, indirect_driver, memory,
    segment, take_all,
};

#[derive(Clone, Debug)]
enum Step {
    Add { buffers: usize },
    Pop,
    Complete { which: usize, written: u32 },
    Serve,
}

/// A chain that the driver has submitted. Its first buffer is the writable one.
struct Submitted {
    id: u16,
    buffers: Vec<Segment>,
    written: Option<u32>,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(1000)))]

    #[test]
    fn requests_return_once_and_in_the_required_order(
        config in proptest::sample::select(all_configs(8).collect::<Vec<_>>()),
        steps in proptest::collection::vec(prop_oneof![
            4 => (1..4_usize).prop_map(|buffers| Step::Add { buffers }),
            6 => Just(Step::Pop),
            4 => (0..8_usize, 0..=4_u32)
                .prop_map(|(which, written)| Step::Complete { which, written }),
            3 => Just(Step::Serve),
        ], 0..300),
    ) {
        let memory = memory();
        let features = config.config().features;
        let mut driver = if features.indirect {
            indirect_driver(&config, &memory)
        } else {
            driver(&config, &memory)
        };
        let mut queue = device(&config, &memory).0;
        let mut requests = Requests::new(&memory);
        // Both are in the order of submission. `held` has the unfinished chains that were popped.
        let mut in_flight = VecDeque::<Submitted>::new();
        let mut held = Vec::new();
        // The number of chains that the server has taken from the ring, and the device not yet.
        let mut poppable = 0;
        let mut used = Vec::new();
        let mut is_asleep = false;
        for (number, step) in (0..).zip(steps) {
            let mut unpopped = in_flight.iter().filter(|it| it.written.is_none()).skip(held.len());
            match step {
                Step::Add { buffers } => {
                    let buffers = vec![segment(BUFFERS + number, 4); buffers];
                    let Ok(id) = driver.add(&buffers[1..], &buffers[..1]) else { continue };
                    prop_assert!(driver.publish().unwrap().is_due() || !is_asleep);
                    is_asleep = false;
                    in_flight.push_back(Submitted { id, buffers, written: None });
                }
                Step::Pop if poppable == 0 => prop_assert!(requests.pop().is_none()),
                Step::Pop => {
                    let expected = unpopped.next().unwrap();
                    let request = requests.pop().unwrap();
                    prop_assert_eq!(request.id(), expected.id);
                    prop_assert_eq!(request.readable(), &expected.buffers[1..]);
                    prop_assert_eq!(request.writable(), &expected.buffers[..1]);
                    poppable -= 1;
                    held.push(request);
                }
                Step::Complete { .. } if held.is_empty() => {}
                Step::Complete { which, written } => {
                    let request = held.remove(which % held.len());
                    let index = in_flight.iter().position(|it| it.id == request.id()).unwrap();
                    request.complete(written);
                    in_flight[index].written = Some(written);
                    let index = if features.in_order { 0 } else { index };
                    while let Some(chain) = in_flight.get(index)
                        && let Some(written) = chain.written
                    {
                        used.push((chain.id, written));
                        in_flight.remove(index);
                    }
                }
                Step::Serve => {
                    let _ = driver.enable_interrupts().unwrap();
                    let notify = requests.serve(&mut queue).unwrap();
                    prop_assert_eq!(notify.is_due(), !used.is_empty());
                    prop_assert_eq!(take_all(&mut driver), std::mem::take(&mut used));
                    poppable = unpopped.count();
                    is_asleep = true;
                }
            }
        }
    }
}

#[test]
fn reset_cancels_requests_without_writing_the_ring() {
    for config in all_configs(8) {
        let memory = memory();
        let mut driver = driver(&config, &memory);
        let mut queue = device(&config, &memory).0;
        let mut requests = Requests::new(&memory);
        for _ in 0..3 {
            driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
        }
        let _ = driver.publish().unwrap();
        let _ = requests.serve(&mut queue).unwrap();
        let [unpublished, late] = [(); 2].map(|()| requests.pop().unwrap());
        unpublished.complete(4);
        let rings = || {
            let mut bytes = vec![0; 0x3_0000];
            memory
                .read_slice(&mut bytes, GuestAddress(DESCRIPTORS))
                .unwrap();
            bytes
        };
        let before = rings();

        assert!(!late.is_cancelled());
        requests.reset();
        assert!(late.is_cancelled());
        late.complete(4);
        assert!(requests.pop().unwrap().is_cancelled());
        assert_eq!(requests.serve(&mut queue), Ok(Notify::Idle));
        assert!(rings() == before);
    }
}

#[test]
fn cancelled_request_does_not_complete_its_successor_with_the_same_id() {
    for config in all_configs(4) {
        let memory = memory();
        let mut requests = Requests::new(&memory);
        let mut activate = || {
            let mut driver = driver(&config, &memory);
            let mut queue = device(&config, &memory).0;
            driver.add(&[], &[segment(BUFFERS, 4)]).unwrap();
            let _ = driver.publish().unwrap();
            requests.reset();
            let _ = requests.serve(&mut queue).unwrap();
            (driver, queue, requests.pop().unwrap())
        };
        let (_, _, cancelled) = activate();
        let (mut driver, mut queue, fresh) = activate();
        let id = fresh.id();
        assert_eq!(cancelled.id(), id);
        cancelled.complete(1);
        assert_eq!(requests.serve(&mut queue), Ok(Notify::Idle));
        fresh.complete(2);
        assert_eq!(requests.serve(&mut queue), Ok(Notify::Send));
        assert_eq!(take_all(&mut driver), [(id, 2)]);
    }
}

/// VM snapshots contain these bytes, which are a `QueueState` in postcard's encoding.
#[test]
fn stored_queue_state_is_read() {
    let saved = [
        0, 4, 0x80, 0x80, 4, 0x80, 0x80, 8, 0x80, 0x80, 12, 0, 0, 0, 0, 0, 1, 0, 1,
    ];
    let state: QueueState = postcard::from_bytes(&saved).unwrap();
    let memory = memory();
    let config = basic_config(Layout::Split, 4);
    assert_eq!(device(&config, &memory).0.state(), Ok(state));
}
