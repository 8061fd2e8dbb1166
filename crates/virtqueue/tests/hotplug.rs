//! Tests hotplugging memory while a queue is running.

use std::sync::Arc;

use virtqueue::ring::PluggableMemory;
use virtqueue::vm_memory::bitmap::{AtomicBitmap, Bitmap};
use virtqueue::vm_memory::{
    Bytes, GuestAddress, GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend, GuestMemoryMmap,
    GuestRegionMmap,
};
use virtqueue::{Chain, Config, DeviceQueue, HostRing, Layout, RingFeatures, Segment, testing};

#[test]
fn indirect_table_works_in_hotplugged_memory() {
    let first: GuestMemoryMmap =
        GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x10000)]).unwrap();
    let space = GuestMemoryAtomic::new(first);
    let config = Config {
        layout: Layout::Split,
        size: 8,
        descriptors: 0x1000,
        driver: 0x2000,
        device: 0x3000,
        features: RingFeatures {
            indirect: true,
            ..RingFeatures::default()
        },
    };
    let config = config.activate().unwrap();
    let ring = HostRing::new(&config, PluggableMemory::new(space.clone())).unwrap();
    let mut queue = DeviceQueue::new(&config, ring);
    let mut chain = Chain::new(&config);

    let region = GuestRegionMmap::from_range(GuestAddress(0x10_0000), 0x10000, None).unwrap();
    let more = space.memory().insert_region(Arc::new(region)).unwrap();
    space.lock().unwrap().replace(more);

    // Write an indirect table at 0x10_0000. Its only entry points to a 16-byte buffer at 0x10_8000.
    let memory = space.memory();
    let table = [0x10_8000_u64, 16 | 2 << 32];
    memory.write_obj(table, GuestAddress(0x10_0000)).unwrap();
    let indirect = [0x10_0000_u64, 16 | 4 << 32];
    memory.write_obj(indirect, GuestAddress(0x1000)).unwrap();
    memory.write_obj(1_u16, GuestAddress(0x2002)).unwrap();

    let head = queue.pop(&mut chain).unwrap().expect("a chain");
    let buffer = Segment {
        address: GuestAddress(0x10_8000),
        length: 16,
    };
    assert_eq!(chain.writable(), [buffer]);
    chain.write(&*memory, 0, b"pong").unwrap();
    queue.complete(head, 4).unwrap();
    let _ = queue.flush().unwrap();
    assert_eq!(memory.read_obj::<u16>(GuestAddress(0x3002)).unwrap(), 1);
}

#[test]
fn used_ring_is_marked_in_the_bitmap_of_the_current_map() {
    let map = || GuestMemoryMmap::<AtomicBitmap>::from_ranges(&[(GuestAddress(0), 0x10000)]);
    let (space, config) = (
        GuestMemoryAtomic::new(map().unwrap()),
        testing::config(0, 8, 0x1000),
    );
    let ring = HostRing::new(&config, PluggableMemory::new(space.clone())).unwrap();
    space.lock().unwrap().replace(map().unwrap());
    DeviceQueue::new(&config, ring).disable_kicks().unwrap();
    let memory = space.memory();
    assert!((**memory.iter().next().unwrap()).bitmap().dirty_at(0x1000));
}
