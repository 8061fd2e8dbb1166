//! Tests that the device accepts unusual descriptor chains.

use testing::{make_available, used_elements, write_descriptors};
use virtqueue::internal::descriptor::{
    AVAIL, INDIRECT, NEXT, PackedDescriptor, SplitDescriptor, USED, WRITE,
};
use virtqueue::ring::RawDescriptor;
use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{ActiveConfig, Chain, Layout, QueueError, Ring, features, testing};

use crate::common::{BUFFERS, device, memory, segment};

const RING: u64 = 0x10_0000;
const TABLE: u64 = 0x1000;
const LAYOUTS: [u64; 2] = [0, features::RING_PACKED];

/// Encodes `(address, length, flags)` tuples as one descriptor chain that starts at index 0.
fn encode_chain(config: &ActiveConfig, buffers: &[(u64, u32, u16)]) -> Vec<RawDescriptor> {
    let encode = |(next, &(address, length, flags)): (u16, _)| {
        let flags = flags
            | if usize::from(next) < buffers.len() {
                NEXT
            } else {
                0
            };
        match config.config().layout {
            Layout::Split => SplitDescriptor {
                address,
                length,
                flags,
                next,
            }
            .encode(),
            Layout::Packed => PackedDescriptor {
                address,
                length,
                id: 0,
                flags: flags | AVAIL,
            }
            .encode(),
        }
    };
    (1..).zip(buffers).map(encode).collect()
}

/// Builds and pops a chain made of the `direct` descriptors, followed by an indirect descriptor for
/// `table` if `table` is not empty.
fn pop(config: &ActiveConfig, direct: &[(u64, u32, u16)], table: &[(u64, u32, u16)]) -> Chain {
    let memory: GuestMemoryMmap = memory();
    let mut direct = direct.to_vec();
    if !table.is_empty() {
        // The device must ignore the `WRITE` flag on an indirect descriptor.
        direct.push((
            TABLE,
            16 * u32::try_from(table.len()).unwrap(),
            INDIRECT | WRITE,
        ));
        write_descriptors(&memory, TABLE, &encode_chain(config, table));
    }
    write_descriptors(&memory, RING, &encode_chain(config, &direct));
    if config.config().layout == Layout::Split {
        make_available(&memory, config, 0);
    }
    let (mut queue, mut chain) = device(config, &memory);
    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    queue.complete(head, 0).unwrap();
    assert!(queue.flush().unwrap().is_due());
    if config.config().layout == Layout::Split {
        assert_eq!(used_elements(&memory, config), [(0, 0)]);
    }
    chain
}

fn config(layout: u64, size: u16) -> ActiveConfig {
    testing::config(layout | features::INDIRECT_DESC, size, RING)
}

#[test]
fn direct_descriptors_may_precede_an_indirect_one() {
    let table = [(0x8010, 2, 0), (0x9000, 512, WRITE), (0xa000, 1, WRITE)];
    for direct in 0..8 {
        let chain = pop(&config(0, 8), &vec![(0x8000, 16, 0); direct], &table);
        let mut readable = vec![segment(0x8000, 16); direct];
        readable.push(segment(0x8010, 2));
        assert_eq!(chain.readable(), readable);
        assert_eq!(chain.writable(), [segment(0x9000, 512), segment(0xa000, 1)]);
    }
}

#[test]
fn empty_buffers_are_skipped_at_any_position() {
    for layout in LAYOUTS {
        for present in 0..16 {
            let buffers = [0, 1, 2, 3].map(|index: u32| {
                let flags = if index < 2 { 0 } else { WRITE };
                (BUFFERS, (present >> index & 1) << index, flags)
            });
            let config = config(layout, 4);
            for chain in [pop(&config, &buffers, &[]), pop(&config, &[], &buffers)] {
                let bytes = (chain.readable_bytes(), chain.writable_bytes());
                assert_eq!(bytes, ((present & 3).into(), (present & 12).into()));
                let count = chain.readable().len() + chain.writable().len();
                assert_eq!(count, present.count_ones() as usize);
            }
        }
    }
}

#[test]
fn indirect_tables_may_be_longer_than_the_queue() {
    for layout in LAYOUTS {
        for entries in [3, 257, Chain::MAX_TABLE_ENTRIES] {
            let table: Vec<_> = (0..entries.into()).map(|index| (index, 1, WRITE)).collect();
            let chain = pop(&config(layout, 2), &[], &table);
            let expected: Vec<_> = (0..entries.into()).map(|index| segment(index, 1)).collect();
            assert_eq!(chain.writable(), expected);
        }
    }
}

#[test]
fn longest_possible_chain_is_counted_correctly() {
    let buffers = vec![(BUFFERS, 1, 0); 0x8000];
    let chain = pop(&config(0, 0x8000), &buffers[1..], &buffers);
    assert_eq!(
        (chain.readable().len(), chain.writable().len()),
        (0xffff, 0)
    );
}

#[test]
fn packed_buffer_ids_may_exceed_the_queue_size() {
    let memory = memory();
    let config = config(features::RING_PACKED, 4);
    let descriptor = |id, length, flags| PackedDescriptor {
        address: BUFFERS,
        length,
        id,
        flags,
    };
    let ids = [1, 4, u16::MAX, 1];
    write_descriptors(
        &memory,
        RING,
        &ids.map(|id| descriptor(id, 8, AVAIL | WRITE).encode()),
    );
    let (mut queue, mut chain) = device(&config, &memory);
    let heads = [(); 3].map(|()| queue.pop(&mut chain).unwrap().unwrap());
    assert_eq!(
        queue.pop(&mut chain),
        Err(QueueError::HeadInFlight { head: 1 })
    );
    for head in heads.into_iter().rev() {
        queue.complete(head, 2).unwrap();
    }
    let _ = queue.flush().unwrap();
    let used =
        [0, 1, 2].map(|slot| PackedDescriptor::decode(queue.ring().load_descriptor(slot).unwrap()));
    assert_eq!(
        used,
        [u16::MAX, 4, 1].map(|id| descriptor(id, 2, AVAIL | USED | WRITE))
    );
}

#[test]
fn write_flags_in_packed_tables_are_ignored_on_request() {
    use virtqueue::features::{INDIRECT_DESC, RING_PACKED};
    use virtqueue::internal::descriptor::{INDIRECT, PackedDescriptor, WRITE};
    const AVAILABLE: u16 = 1 << 7;

    let descriptor = |address, length, flags| {
        let id = 0;
        PackedDescriptor {
            address,
            length,
            id,
            flags,
        }
        .encode()
    };
    for is_requested in [false, true] {
        let memory = testing::memory(0x1_0000);
        let features = RING_PACKED | INDIRECT_DESC;
        let (_, mut queue) = testing::driver_and_device(&memory, features, 8, 0x1000);
        let table = [descriptor(0x8000, 12, WRITE), descriptor(0x9000, 60, 0)];
        write_descriptors(&memory, 0x4000, &table);
        let head = [descriptor(0x4000, 32, INDIRECT | AVAILABLE)];
        write_descriptors(&memory, 0x1000, &head);
        if is_requested {
            queue.treat_tables_as_readable();
        }
        let mut chain = Chain::new(queue.config());
        let readable = queue.pop(&mut chain).map(|_| chain.readable_bytes());
        assert_eq!(readable.ok(), is_requested.then_some(72));
    }
}
