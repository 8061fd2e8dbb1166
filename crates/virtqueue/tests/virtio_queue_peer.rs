//! Interoperability tests with the `virtio-queue` crate. They run our driver against its device,
//! convert saved states, and check that both crates parse the same rings identically.

use crate::common::{
    BUFFERS, DESCRIPTORS, MEMORY_BYTES, TABLES, config, device, driver, indirect_driver, memory,
    segment,
};
use proptest::prelude::*;
use virtio_queue::{Queue, QueueT};
use virtqueue::internal::descriptor::{INDIRECT, NEXT, SplitDescriptor, WRITE};
use virtqueue::vm_memory::{GuestAddress, GuestMemoryMmap};
use virtqueue::{DriverQueue, GuestRing, HostRing, Layout, RingFeatures, Segment, testing};

const SIZE: u16 = 16;

fn peer(event_idx: bool) -> Queue {
    let mut queue = Queue::new(SIZE).unwrap();
    queue.set_size(SIZE);
    queue
        .try_set_desc_table_address(GuestAddress(DESCRIPTORS))
        .unwrap();
    queue
        .try_set_avail_ring_address(GuestAddress(crate::common::DRIVER_AREA))
        .unwrap();
    queue
        .try_set_used_ring_address(GuestAddress(crate::common::DEVICE_AREA))
        .unwrap();
    queue.set_event_idx(event_idx);
    queue.set_ready(true);
    queue
}

/// Sends all chains through virtio-queue's device side, and checks what it received.
fn check_with_virtio_queue<R: virtqueue::Ring>(
    memory: &GuestMemoryMmap,
    driver: &mut DriverQueue<R>,
    chains: &[(u8, u8)],
    event_idx: bool,
) {
    let mut queue = peer(event_idx);
    for (index, &(readable, writable)) in (0_u64..).zip(chains) {
        let at = BUFFERS + 0x100 * (index % 64);
        let buffers = |count: u8, at: u64| -> Vec<Segment> {
            (0..u64::from(count))
                .map(|i| segment(at + 4 * i, 4))
                .collect()
        };
        let (readable, writable) = (buffers(readable, at), buffers(writable, at + 0x40));
        let id = driver.add(&readable, &writable).unwrap();
        assert!(
            driver.publish().unwrap().is_due(),
            "virtio-queue holds no kick back"
        );
        let chain = queue.pop_descriptor_chain(memory).expect("a chain");
        assert_eq!(chain.head_index(), id);
        let seen: Vec<_> = chain
            .map(|d| (d.addr().0, d.len(), d.is_write_only()))
            .collect();
        let sent = readable.iter().map(|s| (s.address.0, s.length, false));
        let sent = sent.chain(writable.iter().map(|s| (s.address.0, s.length, true)));
        assert_eq!(seen, sent.collect::<Vec<_>>());
        let written = 4 * u32::try_from(writable.len()).unwrap();
        queue.add_used(memory, id, written).unwrap();
        assert!(queue.needs_notification(memory).unwrap());
        if event_idx {
            queue.enable_notification(memory).unwrap();
            let _ = driver.enable_interrupts().unwrap();
        }
        let used = driver.take_used().unwrap().expect("it was used");
        assert_eq!((used.id, used.written), (id, written));
        if event_idx {
            let _ = driver.enable_interrupts().unwrap();
        }
    }
}

fn chains() -> impl Strategy<Value = Vec<(u8, u8)>> {
    let chain = (0..8_u8, 0..8_u8).prop_filter("a chain has a buffer", |(r, w)| r + w > 0);
    proptest::collection::vec(chain, 1..100)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn peer_device_accepts_our_chains(chains in chains(), event_idx: bool, indirect: bool) {
        let memory = memory();
        let features = RingFeatures { event_idx, indirect, in_order: false };
        let config = config(Layout::Split, SIZE, features).activate().unwrap();
        if indirect {
            check_with_virtio_queue(&memory, &mut indirect_driver(&config, &memory), &chains, event_idx);
        } else {
            check_with_virtio_queue(&memory, &mut driver(&config, &memory), &chains, event_idx);
        }
        let ring = GuestRing::new(&config, &memory);
        let mut driver = DriverQueue::new(&config, ring, None).unwrap();
        check_with_virtio_queue(&memory, &mut driver, &chains, event_idx);
    }
}

/// A VMM may move a running queue between the crates in both directions.
#[cfg(feature = "virtio-queue")]
#[test]
fn queue_state_converts_between_crates() {
    use virtqueue::{Chain, QueueState};

    let memory = memory();
    let features = RingFeatures {
        event_idx: true,
        indirect: true,
        in_order: false,
    };
    let config = config(Layout::Split, SIZE, features).activate().unwrap();
    let mut driver = driver(&config, &memory);
    let mut theirs = peer(true);
    for round in 0..40 {
        let id = driver.add(&[segment(BUFFERS + round, 1)], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let chain = theirs.pop_descriptor_chain(&memory).expect("a chain");
        assert_eq!(chain.head_index(), id);
        theirs.add_used(&memory, id, 0).unwrap();
        assert!(driver.take_used().unwrap().is_some());

        let state = QueueState::from(&theirs.state());
        let mut ours = state
            .restore(|config| HostRing::new(config, &memory))
            .unwrap();
        let id = driver.add(&[segment(BUFFERS + round, 2)], &[]).unwrap();
        let _ = driver.publish().unwrap();
        let mut chain = Chain::new(ours.config());
        let head = ours.pop(&mut chain).unwrap().expect("a chain");
        assert_eq!(
            (head.id(), chain.readable()),
            (id, &[segment(BUFFERS + round, 2)][..])
        );
        ours.complete(head, 0).unwrap();
        let _ = ours.flush().unwrap();
        assert!(driver.take_used().unwrap().is_some());
        let state = virtio_queue::QueueState::try_from(&ours.state().unwrap()).unwrap();
        theirs = Queue::try_from(state).unwrap();
    }
}

/// `GuestRing` and `HostRing` agree even if guest memory has two regions.
#[test]
fn guest_ring_matches_host_ring() {
    let ranges = [
        (GuestAddress(0), 0x2_0000),
        (GuestAddress(0x2_0000), MEMORY_BYTES - 0x2_0000),
    ];
    let memory = GuestMemoryMmap::from_ranges(&ranges).unwrap();
    for layout in [Layout::Split, Layout::Packed] {
        let config = config(layout, SIZE, RingFeatures::default())
            .activate()
            .unwrap();
        let ring = GuestRing::new(&config, &memory);
        let mut driver = DriverQueue::new(&config, ring, None).unwrap();
        let (mut device, mut chain) = device(&config, &memory);
        for round in 0..100 {
            let id = driver.add(&[], &[segment(BUFFERS + round, 3)]).unwrap();
            let _ = driver.publish().unwrap();
            let head = device.pop(&mut chain).unwrap().expect("a chain");
            assert_eq!(chain.writable(), [segment(BUFFERS + round, 3)]);
            device.complete(head, 3).unwrap();
            let _ = device.flush().unwrap();
            assert_eq!(driver.take_used().unwrap().map(|used| used.id), Some(id));
        }
    }
}

/// A buffer's address, length and direction.
type Buffer = (u64, u32, bool);

/// Writes `buffers`, followed by `last`, as one chain that uses the descriptor indexes in `order`.
/// Returns the head index.
fn link(
    memory: &GuestMemoryMmap,
    table: u64,
    order: &[u16],
    buffers: &[Buffer],
    last: Option<SplitDescriptor>,
) -> u16 {
    let descriptors = buffers
        .iter()
        .map(|&(address, length, write)| SplitDescriptor {
            address,
            length,
            flags: if write { WRITE } else { 0 },
            next: u16::MAX,
        });
    let descriptors: Vec<_> = descriptors.chain(last).collect();
    for (position, mut descriptor) in descriptors.iter().copied().enumerate() {
        if position + 1 < descriptors.len() {
            descriptor.flags |= NEXT;
            descriptor.next = order[position + 1];
        }
        let at = table + 16 * u64::from(order[position]);
        testing::write_descriptors(memory, at, &[descriptor.encode()]);
    }
    order[0]
}

/// Pops the chain at `head` with both crates. Returns the buffers that we found and the buffers
/// that `virtio-queue` found.
fn pop_with_both(memory: &GuestMemoryMmap, head: u16) -> (Option<Vec<Buffer>>, Vec<Buffer>) {
    let features = RingFeatures {
        indirect: true,
        ..RingFeatures::default()
    };
    let config = config(Layout::Split, SIZE, features).activate().unwrap();
    testing::make_available(memory, &config, head);
    let (mut queue, mut chain) = device(&config, memory);
    let ours = queue.pop(&mut chain).ok().map(|popped| {
        assert_eq!(popped.unwrap().id(), head);
        let readable = chain
            .readable()
            .iter()
            .map(|s| (s.address.0, s.length, false));
        let writable = chain
            .writable()
            .iter()
            .map(|s| (s.address.0, s.length, true));
        readable.chain(writable).collect()
    });
    let theirs = peer(false).pop_descriptor_chain(memory).expect("a chain");
    let theirs = theirs.map(|d| (d.addr().0, d.len(), d.is_write_only()));
    // Our chains omit empty buffers, so filter them out here too.
    (ours, theirs.filter(|buffer| buffer.1 > 0).collect())
}

fn shuffled(count: u16) -> impl Strategy<Value = Vec<u16>> {
    Just((0..count).collect::<Vec<_>>()).prop_shuffle()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(2000)))]

    /// Tries random descriptor orders and mixes of direct and indirect descriptors, with indirect
    /// tables of up to four times the queue size.
    #[test]
    fn seeded_chains_have_the_same_buffers_as_in_virtio_queue(
        lengths in proptest::collection::vec(prop_oneof![Just(0), 1..0x2_0000_u32], 1..=64),
        (readable, direct) in (0..64_usize, 0..usize::from(SIZE)),
        (order, mut table_order) in (shuffled(SIZE), shuffled(64)),
        (misalignment, table_flags) in (0..16_u64, prop_oneof![Just(0), Just(WRITE)]),
    ) {
        let memory = memory();
        let buffers = lengths.iter().enumerate();
        let buffers: Vec<Buffer> = buffers
            .map(|(index, &length)| (BUFFERS + 3 * index as u64, length, index >= readable))
            .collect();
        let (first, rest) = buffers.split_at(direct.min(buffers.len()));
        let table = (!rest.is_empty()).then(|| {
            table_order.retain(|&index| index != 0);
            table_order.insert(0, 0);
            let address = TABLES + misalignment;
            link(&memory, address, &table_order, rest, None);
            let entries = table_order[..rest.len()].iter().max().unwrap() + 1;
            let (length, flags) = (16 * u32::from(entries), INDIRECT | table_flags);
            SplitDescriptor { address, length, flags, next: 0 }
        });
        let head = link(&memory, DESCRIPTORS, &order, first, table);
        let (ours, theirs) = pop_with_both(&memory, head);
        prop_assert!(buffers.iter().filter(|buffer| buffer.1 > 0).eq(&theirs));
        prop_assert_eq!(ours, Some(theirs));
    }

    /// Only chains that we accept are compared, because virtio-queue silently truncates malformed
    /// ones.
    #[test]
    fn arbitrary_descriptors_are_refused_or_read_as_in_virtio_queue(
        fields in proptest::collection::vec((0..5_u32, 0..6_u16, 0..5_u16), 8),
    ) {
        let memory = memory();
        let descriptors = fields.into_iter().map(|(entries, flags, next)| {
            SplitDescriptor { address: TABLES, length: 16 * entries, flags, next }.encode()
        });
        let descriptors: Vec<_> = descriptors.collect();
        testing::write_descriptors(&memory, DESCRIPTORS, &descriptors[..4]);
        testing::write_descriptors(&memory, TABLES, &descriptors[4..]);
        if let (Some(ours), theirs) = pop_with_both(&memory, 0) {
            prop_assert_eq!(ours, theirs);
        }
    }
}
