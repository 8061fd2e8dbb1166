//! Tests driver and device together against a reference model, for all layouts and features.

use std::collections::VecDeque;

use crate::common::{
    BUFFERS, complete_some, config, device, driver, indirect_driver, memory, segment,
};
use proptest::prelude::*;
use virtqueue::driver::AddError;
use virtqueue::state::Undrained;
use virtqueue::vm_memory::{Bytes, GuestAddress};
use virtqueue::{Head, HostRing, Layout, Notify, Pending, RingFeatures, Segment};

#[derive(Clone, Debug)]
enum Step {
    Add {
        readable: u8,
        writable: u8,
    },
    Publish,
    Pop(u8),
    /// Completes the chain selected by `which`, filling `written / 255` of its writable length.
    Complete {
        which: u8,
        written: u8,
    },
    PutBack(u8),
    Serve(u8),
    Flush,
    Take(u8),
    DeviceSleeps,
    DriverSleeps {
        delayed: bool,
    },
    DisableKicks,
    DisableInterrupts,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..4_u8, 0..4_u8).prop_map(|(readable, writable)| Step::Add { readable, writable }),
        3 => Just(Step::Publish),
        4 => (1..4_u8).prop_map(Step::Pop),
        6 => (any::<u8>(), any::<u8>()).prop_map(|(which, written)| Step::Complete { which, written }),
        2 => (1..4_u8).prop_map(Step::PutBack),
        2 => (0..6_u8).prop_map(Step::Serve),
        3 => Just(Step::Flush),
        4 => (1..6_u8).prop_map(Step::Take),
        1 => Just(Step::DeviceSleeps),
        1 => any::<bool>().prop_map(|delayed| Step::DriverSleeps { delayed }),
        1 => Just(Step::DisableKicks),
        1 => Just(Step::DisableInterrupts),
    ];
    proptest::collection::vec(step, 0..600)
}

fn sizes(layout: Layout) -> BoxedStrategy<u16> {
    match layout {
        Layout::Split => prop_oneof![Just(1), Just(2), Just(4), Just(16)].boxed(),
        Layout::Packed => prop_oneof![Just(1), Just(2), Just(3), Just(7), Just(16)].boxed(),
    }
}

fn case() -> impl Strategy<Value = (Layout, u16, RingFeatures, Vec<Step>)> {
    let layout = prop_oneof![Just(Layout::Split), Just(Layout::Packed)];
    layout.prop_flat_map(|layout| {
        let features =
            any::<(bool, bool, bool)>().prop_map(|(event_idx, indirect, in_order)| RingFeatures {
                event_idx,
                indirect,
                in_order,
            });
        (Just(layout), sizes(layout), features, steps())
    })
}

/// The reference model, which tracks the state of each chain.
#[derive(Default)]
struct Model {
    added: VecDeque<SubmittedChain>,
    published: VecDeque<SubmittedChain>,
    popped: Vec<(Head, SubmittedChain)>,
    /// Sequence numbers of all chains that were popped and not put back.
    history: Vec<u64>,
    completed: VecDeque<(u16, u32)>,
    flushed: VecDeque<(u16, u32)>,
    sequence: u64,
    /// Whether each side is waiting for a notification. If so, its peer must notify it when it next
    /// publishes.
    device_sleeps: bool,
    driver_sleeps: bool,
}

#[derive(Clone, Debug)]
struct SubmittedChain {
    id: u16,
    sequence: u64,
    readable: Vec<Segment>,
    writable: Vec<Segment>,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(300)))]

    #[test]
    fn chains_round_trip_exactly_once((layout, size, features, steps) in case()) {
        let memory = memory();
        let config = config(layout, size, features).activate().unwrap();
        let mut driver = if features.indirect {
            indirect_driver(&config, &memory)
        } else {
            driver(&config, &memory)
        };
        let (mut device, mut chain) = device(&config, &memory);
        let mut model = Model::default();
        for step in steps {
            match step {
                Step::Add { readable, writable } => {
                    let at = BUFFERS + 0x40 * (model.sequence % 4096);
                    let buffers = |count: u8, at: u64| -> Vec<Segment> {
                        (0..u64::from(count)).map(|i| segment(at + 9 * i, 9)).collect()
                    };
                    let (readable, writable) = (buffers(readable, at), buffers(writable, at + 0x20));
                    match driver.add(&readable, &writable) {
                        Ok(id) => {
                            if !readable.is_empty() {
                                memory.write_obj(model.sequence, GuestAddress(at)).unwrap();
                            }
                            let sequence = model.sequence;
                            model.added.push_back(SubmittedChain { id, sequence, readable, writable });
                            model.sequence += 1;
                        }
                        Err(AddError::Malformed) => {
                            let count = readable.len() + writable.len();
                            prop_assert!(count == 0 || count > usize::from(size));
                        }
                        Err(AddError::Full { needed, free }) => prop_assert!(needed > free),
                        Err(error) => panic!("{error}"),
                    }
                }
                Step::Publish => {
                    let notify = driver.publish().unwrap();
                    prop_assert_eq!(notify == Notify::Idle, model.added.is_empty());
                    if model.device_sleeps && notify != Notify::Idle {
                        prop_assert_eq!(notify, Notify::Send, "a sleeping device is kicked");
                        model.device_sleeps = false;
                    }
                    if notify.is_due() {
                        device.count_kick();
                    }
                    model.published.append(&mut model.added);
                }
                Step::Pop(count) => for _ in 0..count {
                    let head = device.pop(&mut chain).unwrap();
                    prop_assert_eq!(head.is_some(), !model.published.is_empty());
                    let Some(head) = head else { break };
                    let posted = model.published.pop_front().unwrap();
                    prop_assert_eq!(head.id(), posted.id);
                    prop_assert_eq!(chain.readable(), posted.readable.as_slice());
                    prop_assert_eq!(chain.writable(), posted.writable.as_slice());
                    if !posted.readable.is_empty() {
                        let mut sequence = [0; 8];
                        chain.read(&memory, 0, &mut sequence).unwrap();
                        prop_assert_eq!(u64::from_le_bytes(sequence), posted.sequence);
                    }
                    model.history.push(posted.sequence);
                    model.popped.push((head, posted));
                },
                Step::PutBack(count) => for _ in 0..count {
                    let last = model.popped.last().map(|(_, posted)| posted.sequence);
                    if last.is_none() || last != model.history.last().copied() {
                        break;
                    }
                    let (head, posted) = model.popped.pop().unwrap();
                    model.history.pop();
                    device.put_back(head);
                    model.published.push_front(posted);
                },
                Step::Complete { which, written } => {
                    if model.popped.is_empty() { continue }
                    let which = if features.in_order { 0 } else { usize::from(which) % model.popped.len() };
                    let (head, posted) = model.popped.remove(which);
                    let room = 9 * u32::try_from(posted.writable.len()).unwrap();
                    let written = room * u32::from(written) / 255;
                    device.complete(head, written).unwrap();
                    model.completed.push_back((posted.id, written));
                }
                Step::Serve(limit) => {
                    if features.in_order && !model.popped.is_empty() {
                        continue;
                    }
                    let (published, completed) = (&mut model.published, &mut model.completed);
                    let history = &mut model.history;
                    let expected = published.len().min(usize::from(limit));
                    let served = complete_some(&mut device, &mut chain, limit.into(), |chain| {
                        let posted = published.pop_front().expect("it was published");
                        history.push(posted.sequence);
                        assert_eq!(chain.readable(), posted.readable);
                        assert_eq!(chain.writable(), posted.writable);
                        let written = u32::try_from(chain.writable_bytes() / 2).unwrap();
                        completed.push_back((posted.id, written));
                        written
                    });
                    prop_assert_eq!(served.unwrap(), u16::try_from(expected).unwrap());
                }
                Step::Flush => {
                    let notify = device.flush().unwrap();
                    prop_assert_eq!(notify == Notify::Idle, model.completed.is_empty());
                    if model.driver_sleeps && notify != Notify::Idle {
                        prop_assert_eq!(notify, Notify::Send, "a sleeping driver is interrupted");
                        model.driver_sleeps = false;
                    }
                    model.flushed.append(&mut model.completed);
                }
                Step::Take(count) => for _ in 0..count {
                    let used = driver.take_used().unwrap();
                    // The driver must see exactly the chains that have been flushed. A packed
                    // device hides the rest by withholding the first used descriptor of the batch.
                    let expected = model.flushed.pop_front();
                    prop_assert_eq!(used.map(|used| (used.id, used.written)), expected);
                    if expected.is_none() { break }
                },
                Step::DeviceSleeps => {
                    let pending = device.enable_kicks().unwrap();
                    prop_assert_eq!(pending == Pending::None, model.published.is_empty());
                    model.device_sleeps = pending == Pending::None;
                }
                Step::DriverSleeps { delayed } => {
                    let pending = if delayed {
                        driver.enable_interrupts_delayed().unwrap()
                    } else {
                        driver.enable_interrupts().unwrap()
                    };
                    if !delayed {
                        prop_assert_eq!(pending == Pending::None, model.flushed.is_empty());
                    }
                    model.driver_sleeps = !delayed && pending == Pending::None;
                }
                Step::DisableKicks => {
                    device.disable_kicks().unwrap();
                    model.device_sleeps = false;
                }
                Step::DisableInterrupts => {
                    driver.disable_interrupts().unwrap();
                    model.driver_sleeps = false;
                }
            }
        }
    }
}

/// Sends enough chains to wrap the 16-bit indexes and the packed ring's wrap counter.
#[test]
fn nothing_is_lost_across_wraparounds() {
    for layout in [Layout::Split, Layout::Packed] {
        for features in all_features() {
            let memory = memory();
            let config = config(layout, 8, features).activate().unwrap();
            let mut driver = driver(&config, &memory);
            let (mut device, mut chain) = device(&config, &memory);
            let (mut sent, mut received) = (0_u32, 0_u32);
            let mut taken = 0;
            // Enough chains to wrap a 16-bit index once, or twice at the full test size.
            let chains = test_support::sized(66_000, 140_000);
            while received < chains {
                let batch = sent % 5 + 1;
                for _ in 0..batch {
                    memory.write_obj(sent, GuestAddress(BUFFERS)).unwrap();
                    let added = driver.add(&[segment(BUFFERS + u64::from(sent % 8), 4)], &[]);
                    sent += u32::from(added.is_ok());
                }
                let _ = driver.publish().unwrap();
                while let Some(head) = device.pop(&mut chain).unwrap() {
                    let at = BUFFERS + u64::from(received % 8);
                    assert_eq!(chain.readable(), [segment(at, 4)]);
                    received += 1;
                    device.complete(head, 0).unwrap();
                }
                let _ = device.flush().unwrap();
                while driver.take_used().unwrap().is_some() {
                    taken += 1;
                }
            }
            assert_eq!((sent, taken), (received, received));
            assert_eq!(device.counters().chains, u64::from(received));
        }
    }
}

fn all_features() -> impl Iterator<Item = RingFeatures> {
    (0..8).map(|bits| RingFeatures {
        event_idx: bits & 1 != 0,
        indirect: bits & 2 != 0,
        in_order: bits & 4 != 0,
    })
}

/// Putting unprocessed chains back allows the queue to be saved. The restored queue pops those
/// chains again.
#[test]
fn a_queue_is_saved_after_chains_were_put_back() {
    for layout in [Layout::Split, Layout::Packed] {
        for features in all_features() {
            let memory = memory();
            let config = config(layout, 4, features).activate().unwrap();
            let mut driver = driver(&config, &memory);
            let (mut device, mut chain) = device(&config, &memory);
            // Advance to the last slot, so that `put_back` has to rewind across the end of the
            // ring.
            for _ in 0..3 {
                driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
                let _ = driver.publish().unwrap();
                assert_eq!(complete_some(&mut device, &mut chain, 1, |_| 0), Ok(1));
                let _ = device.flush().unwrap();
                driver.take_used().unwrap().unwrap();
            }
            for length in 1..=3 {
                driver.add(&[], &[segment(BUFFERS, length)]).unwrap();
            }
            let _ = driver.publish().unwrap();
            let mut heads: Vec<_> = (0..3)
                .map(|_| device.pop(&mut chain).unwrap().unwrap())
                .collect();
            assert_eq!(device.state(), Err(Undrained { count: 3 }));
            while let Some(head) = heads.pop() {
                device.put_back(head);
            }
            assert_eq!((device.outstanding(), device.counters().chains), (0, 3));
            let state = device.state().unwrap();
            drop(device);
            let mut device = state
                .restore(|config| HostRing::new(config, &memory))
                .unwrap();
            for length in 1..=3 {
                let head = device.pop(&mut chain).unwrap().unwrap();
                assert_eq!(chain.writable(), [segment(BUFFERS, length)]);
                device.complete(head, length).unwrap();
            }
            let _ = device.flush().unwrap();
            let used = std::iter::from_fn(|| driver.take_used().unwrap());
            assert_eq!(used.last().unwrap().written, 3);
        }
    }
}

#[test]
#[should_panic(expected = "popped last")]
fn only_the_last_chain_is_put_back() {
    let memory = memory();
    let config = config(Layout::Split, 4, RingFeatures::default())
        .activate()
        .unwrap();
    let mut driver = driver(&config, &memory);
    let (mut device, mut chain) = device(&config, &memory);
    for _ in 0..2 {
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
    }
    let _ = driver.publish().unwrap();
    let first = device.pop(&mut chain).unwrap().unwrap();
    let _second = device.pop(&mut chain).unwrap().unwrap();
    device.put_back(first);
}

#[test]
fn outstanding_includes_unflushed_completions() {
    for layout in [Layout::Split, Layout::Packed] {
        for features in all_features() {
            let memory = memory();
            let config = config(layout, 4, features).activate().unwrap();
            let mut driver = driver(&config, &memory);
            let (mut device, mut chain) = device(&config, &memory);
            // The second batch wraps around and fills the ring.
            for batch in [3, 4] {
                for count in 1..=batch {
                    driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
                    let _ = driver.publish().unwrap();
                    let head = device.pop(&mut chain).unwrap().unwrap();
                    assert_eq!(device.outstanding(), count);
                    device.complete(head, 0).unwrap();
                    assert_eq!(device.state(), Err(Undrained { count }));
                }
                let _ = device.flush().unwrap();
                assert_eq!(device.outstanding(), 0);
                while driver.take_used().unwrap().is_some() {}
            }
        }
    }
}
