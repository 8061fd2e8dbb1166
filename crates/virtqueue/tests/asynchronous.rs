//! Tests of `AsyncQueue`, covering out-of-order completion, worker threads, resets, and snapshots
//! with chains in flight.
#![expect(deprecated, reason = "`AsyncQueue` is released, and must keep working")]

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use proptest::prelude::*;
use virtqueue::async_queue::{CompleteError, OwnedChain};
use virtqueue::state::{AsyncQueueState, AsyncRestoreError, RestoreError, Undrained};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtqueue::{
    ActiveConfig, AsyncQueue, DeviceQueue, HostRing, Layout, Notify, QueueState, Segment, UsedError,
};

use crate::common::{
    BUFFERS, DESCRIPTORS, Driver, Ring, all_configs, basic_config, device, driver, indirect_driver,
    memory, segment, take_all,
};

/// Creates a queue with `N` chains in flight. Each chain has one readable and one writable 4-byte
/// buffer.
fn with_chains<'m, const N: usize>(
    config: &ActiveConfig,
    memory: &'m GuestMemoryMmap,
) -> (Driver<'m>, AsyncQueue<Ring<'m>>, [OwnedChain; N]) {
    let mut driver = driver(config, memory);
    let mut queue = AsyncQueue::new(device(config, memory).0);
    let chains = [(); N].map(|()| {
        driver
            .add(&[segment(BUFFERS, 4)], &[segment(BUFFERS, 4)])
            .unwrap();
        let _ = driver.publish().unwrap();
        queue.pop().unwrap().unwrap()
    });
    (driver, queue, chains)
}

#[derive(Clone, Debug)]
enum Step {
    Add(u8),
    Pop,
    Complete(usize, u32),
    Flush,
    Migrate,
}

/// A submitted chain's id, its buffers and, once it is completed, its used length.
type SubmittedChain = (u16, Vec<Segment>, Option<u32>);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(1000)))]

    #[test]
    fn chains_return_once_and_in_the_required_order_across_restores(
        config in proptest::sample::select(all_configs(8).collect::<Vec<_>>()),
        steps in proptest::collection::vec(prop_oneof![
            4 => (1..4_u8).prop_map(Step::Add),
            6 => Just(Step::Pop),
            4 => (0..8_usize, 0..=4_u32).prop_map(|(which, bytes)| Step::Complete(which, bytes)),
            2 => Just(Step::Flush),
            1 => Just(Step::Migrate),
        ], 0..300),
    ) {
        let memory = memory();
        let features = config.config().features;
        let mut driver = if features.indirect {
            indirect_driver(&config, &memory)
        } else {
            driver(&config, &memory)
        };
        let mut queue = AsyncQueue::new(device(&config, &memory).0);
        // `posted` holds all submitted chains that are still in flight, oldest first. `owned` holds
        // the unfinished chains that have been popped, in the same order.
        let mut posted = VecDeque::<SubmittedChain>::new();
        let mut owned = Vec::<OwnedChain>::new();
        let mut used = Vec::new();
        let mut sleeps = false;
        for (number, step) in (0..).zip(steps) {
            match step {
                Step::Add(count) => {
                    let buffers = vec![segment(BUFFERS + number, 4); count.into()];
                    let Ok(id) = driver.add(&buffers[1..], &buffers[..1]) else { continue };
                    prop_assert!(driver.publish().unwrap().is_due() || !sleeps);
                    sleeps = false;
                    posted.push_back((id, buffers, None));
                }
                Step::Pop => {
                    let expected = posted.iter().filter(|chain| chain.2.is_none()).nth(owned.len());
                    let chain = queue.pop().unwrap();
                    let found = chain.as_ref().map(|c| (c.id(), c.readable(), c.writable()));
                    let expected = expected.map(|(id, all, _)| (*id, &all[1..], &all[..1]));
                    prop_assert_eq!(found, expected);
                    sleeps = chain.is_none();
                    owned.extend(chain);
                }
                Step::Complete(_, _) if owned.is_empty() => {}
                Step::Complete(which, written) => {
                    let chain = owned.remove(which % owned.len());
                    let index = posted.iter().position(|posted| posted.0 == chain.id()).unwrap();
                    queue.complete(chain, written).unwrap();
                    posted[index].2 = Some(written);
                    let index = if features.in_order { 0 } else { index };
                    while let Some(&(id, _, Some(written))) = posted.get(index) {
                        posted.remove(index);
                        used.push((id, written));
                    }
                }
                Step::Flush | Step::Migrate => {
                    prop_assert_eq!(queue.state().is_ok(), used.is_empty());
                    let _ = driver.enable_interrupts().unwrap();
                    prop_assert_eq!(queue.flush().unwrap().is_due(), !used.is_empty());
                    prop_assert_eq!(take_all(&mut driver), std::mem::take(&mut used));
                }
            }
            if matches!(step, Step::Migrate) {
                let state = queue.state().unwrap().unwrap();
                let saved = postcard::to_vec(&state).unwrap();
                let loaded: AsyncQueueState = postcard::from_bytes(&saved).unwrap();
                let ring = |config: &_| HostRing::new(config, &memory);
                queue = loaded.resume(ring, || sleeps = false).unwrap();
                prop_assert_eq!(queue.in_flight(), state.in_flight.len());
                prop_assert_eq!(queue.state(), Ok(Some(state)));
                for chain in owned.drain(..) {
                    prop_assert!(chain.is_cancelled());
                    prop_assert_eq!(queue.complete(chain, 0), Err(CompleteError::Stale));
                }
            }
        }
    }
}

/// The driver, the I/O thread and the workers never poll, so a lost notification would stall the
/// test.
#[test]
fn worker_threads_complete_chains() {
    const REQUESTS: u32 = 200;
    for config in all_configs(8).filter(|config| !config.config().features.indirect) {
        let memory = Arc::new(memory());
        let mut driver = driver(&config, &memory);
        let ring = HostRing::new(&config, Arc::clone(&memory)).unwrap();
        let queue = Arc::new(Mutex::new(AsyncQueue::new(DeviceQueue::new(&config, ring))));
        let ((kick, kicks), (interrupt, interrupts)) = (mpsc::channel(), mpsc::channel());
        let workers = [(); 3].map(|()| {
            let (memory, queue, interrupt) = (memory.clone(), queue.clone(), interrupt.clone());
            let (submit, chains) = mpsc::channel::<OwnedChain>();
            thread::spawn(move || {
                for chain in chains {
                    let mut request = [0; 4];
                    chain.reader(&*memory).read_exact(&mut request).unwrap();
                    chain
                        .writer(&*memory)
                        .write_all(&request.map(|byte| !byte))
                        .unwrap();
                    let mut queue = queue.lock().unwrap();
                    queue.complete(chain, 4).unwrap();
                    if queue.flush().unwrap().is_due() {
                        let _ = interrupt.send(());
                    }
                }
            });
            submit
        });
        drop(interrupt);
        let io_thread = thread::spawn(move || {
            let mut workers = workers.iter().cycle();
            for () in kicks {
                while let Some(chain) = queue.lock().unwrap().pop().unwrap() {
                    workers.next().unwrap().send(chain).unwrap();
                }
            }
        });
        let at = |number: u32| BUFFERS + 8 * u64::from(number);
        let (mut sent, mut numbers, mut returned) = (0, [0; 8], Vec::new());
        while returned.len() < REQUESTS as usize {
            while sent < REQUESTS && driver.free() >= 2 {
                memory.write_obj(sent, GuestAddress(at(sent))).unwrap();
                let id = driver.add(&[segment(at(sent), 4)], &[segment(at(sent) + 4, 4)]);
                numbers[usize::from(id.unwrap())] = sent;
                sent += 1;
                if driver.publish().unwrap().is_due() {
                    kick.send(()).unwrap();
                }
            }
            if driver.enable_interrupts().unwrap() == virtqueue::Pending::None {
                interrupts.recv().unwrap();
            }
            for (id, written) in take_all(&mut driver) {
                let number = numbers[usize::from(id)];
                let reply: u32 = memory.read_obj(GuestAddress(at(number) + 4)).unwrap();
                assert_eq!((reply, written), (!number, 4));
                returned.push(number);
            }
        }
        drop(kick);
        io_thread.join().unwrap();
        if !config.config().features.in_order {
            returned.sort_unstable();
        }
        assert!(returned.into_iter().eq(0..REQUESTS), "{config:?}");
    }
}

#[test]
fn reset_cancels_chains_without_writing_ring() {
    for config in all_configs(8) {
        let memory = memory();
        let (mut driver, mut queue, [unflushed, late, dropped]) = with_chains(&config, &memory);
        queue.complete(unflushed, 4).unwrap();
        driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let rings = || {
            let mut bytes = vec![0; 0x3_0000];
            memory
                .read_slice(&mut bytes, GuestAddress(DESCRIPTORS))
                .unwrap();
            bytes
        };
        let before = rings();
        assert!(!late.is_cancelled());
        let reset = queue.reset();
        assert!(late.is_cancelled() && dropped.is_cancelled());
        assert_eq!(queue.complete(late, 4), Err(CompleteError::Stale));
        let second = queue.reset();
        assert!(!reset.is_complete() && !second.is_complete());
        drop(dropped);
        assert!(reset.is_complete() && second.is_complete());
        queue.count_kick();
        assert!(queue.pop().unwrap().is_none() && queue.queue().is_none());
        assert_eq!(
            (queue.flush(), queue.state(), queue.in_flight()),
            (Ok(Notify::Idle), Ok(None), 0)
        );
        assert!(rings() == before);
    }
}

#[test]
fn reset_waits_for_chains_of_an_earlier_activation() {
    let memory = memory();
    let config = all_configs(8).next().unwrap();
    let (_, mut queue, [cancelled]) = with_chains(&config, &memory);
    drop(queue.reset());
    let ring = HostRing::new(&config, &memory).unwrap();
    queue.enable(DeviceQueue::new(&config, ring));
    assert!(queue.queue().is_some());
    let reset = queue.reset();
    assert!(!reset.is_complete());
    drop(cancelled);
    assert!(reset.is_complete());
}

#[test]
fn stale_chain_does_not_complete_its_successor_with_the_same_id() {
    let memory = memory();
    for (old, new) in all_configs(4).zip(all_configs(8)) {
        let (_, mut queue, [stale]) = with_chains(&old, &memory);
        drop(queue.reset());
        let (mut driver, mut queue, [fresh]) = with_chains(&new, &memory);
        let id = fresh.id();
        assert_eq!(stale.id(), id);
        assert_eq!(queue.complete(stale, 1), Err(CompleteError::Stale));
        assert_eq!(queue.flush(), Ok(Notify::Idle));
        queue.complete(fresh, 2).unwrap();
        assert_eq!(queue.flush(), Ok(Notify::Send));
        assert_eq!(take_all(&mut driver), [(id, 2)]);
    }
}

#[test]
fn chain_with_an_excessive_length_stays_in_flight() {
    let memory = memory();
    for config in all_configs(4) {
        let (_, mut queue, [first, second]) = with_chains(&config, &memory);
        let refused = UsedError::TooLong {
            written: 5,
            writable: 4,
        };
        assert_eq!(queue.complete(second, 5), Err(refused.into()));
        queue.complete(first, 4).unwrap();
        assert!(matches!(queue.state(), Err(Undrained { count: 1.. })));
        assert_eq!((queue.flush(), queue.in_flight()), (Ok(Notify::Send), 1));
    }
}

#[test]
fn forged_chains_in_flight_are_refused() {
    type Corruption = fn(&mut AsyncQueueState);
    let forgeries: [(Corruption, usize, &str); 8] = [
        (
            |state| state.in_flight[1].id = state.in_flight[0].id,
            1,
            "id",
        ),
        (|state| state.in_flight[0].slots = 0, 0, "slots"),
        (|state| state.in_flight[1].slots = 3, 1, "slots"),
        (
            |state| state.in_flight[0].readable[0].0 = u64::MAX,
            0,
            "readable",
        ),
        (
            |state| state.in_flight[0].writable[0].1 = u32::MAX,
            0,
            "writable",
        ),
        (
            |state| state.in_flight[0].writable = vec![(0, 1); 0xffff],
            0,
            "writable",
        ),
        (|state| state.in_flight[0].written = Some(0), 0, "written"),
        (|state| state.in_flight[1].written = Some(5), 1, "written"),
    ];
    let memory = memory();
    for config in all_configs(4) {
        let (_, queue, [_, _]) = with_chains(&config, &memory);
        let state = queue.state().unwrap().unwrap();
        let error_after = |forge: Corruption| {
            let mut state = state.clone();
            forge(&mut state);
            let ring = |config: &_| HostRing::new(config, &memory);
            state
                .resume(ring, || panic!("a refused queue is not kicked"))
                .unwrap_err()
        };
        for (forge, index, field) in forgeries {
            assert_eq!(
                error_after(forge),
                AsyncRestoreError::Chain { index, field }
            );
        }
        let QueueState {
            next_avail,
            next_used,
            ..
        } = state.queue;
        let apart = RestoreError::InFlight {
            next_avail,
            next_used,
        };
        assert_eq!(
            error_after(|state| state.in_flight.truncate(1)),
            apart.into()
        );
        assert_eq!(
            state.queue.activate(),
            Err(apart),
            "the chains cannot be left out"
        );
    }
}

/// The bytes are a `QueueState` as version 0.1.0 serialized it with postcard.
#[test]
fn version_0_1_0_state_resumes_as_async_queue() {
    let saved = [
        0, 4, 0x80, 0x80, 4, 0x80, 0x80, 8, 0x80, 0x80, 12, 0, 0, 0, 0, 0, 1, 0, 1,
    ];
    let state: QueueState = postcard::from_bytes(&saved).unwrap();
    let memory = memory();
    let config = basic_config(Layout::Split, 4);
    assert_eq!(device(&config, &memory).0.state(), Ok(state));
    let mut driver = driver(&config, &memory);
    let id = driver.add(&[segment(BUFFERS, 1)], &[]).unwrap();
    let _ = driver.publish().unwrap();
    let mut kicked = false;
    let resumed = AsyncQueueState::from(state)
        .resume(|config| HostRing::new(config, &memory), || kicked = true);
    assert!(kicked);
    assert_eq!(
        resumed.unwrap().pop().unwrap().map(|chain| chain.id()),
        Some(id)
    );
}
