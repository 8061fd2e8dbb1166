//! Tests of queues behind an IOMMU, using `IommuMemory` from `vm-memory`.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{RwLock, RwLockReadGuard};

use virtqueue::iovec::IoVecs;
use virtqueue::vm_memory::iommu::{Error, IotlbIterator, IovaRange};
use virtqueue::vm_memory::{
    Bytes, GuestAddress, GuestMemoryMmap, Iommu, IommuMemory, Iotlb, Permissions,
};
use virtqueue::{ActiveConfig, Chain, DeviceQueue, GuestRing, QueueError, features, testing};

use crate::common::owner::Requests;
use crate::common::{BUFFERS, DESCRIPTORS, DEVICE_AREA, all_configs, driver, memory, segment};

/// Base address of three IOMMU-mapped pages. The first is read-only, and the other two map to guest
/// pages in reverse order.
const IOVA: u64 = 0x1_0000_0000;

#[derive(Debug, Default)]
struct Mappings {
    iotlb: RwLock<Iotlb>,
    translations: AtomicU32,
}

impl Iommu for Mappings {
    type IotlbGuard<'a> = RwLockReadGuard<'a, Iotlb>;

    fn translate(
        &self,
        base: GuestAddress,
        length: usize,
        access: Permissions,
    ) -> Result<IotlbIterator<Self::IotlbGuard<'_>>, Error> {
        self.translations.fetch_add(1, Relaxed);
        let found = Iotlb::lookup(self.iotlb.read().unwrap(), base, length, access);
        found.map_err(|_| Error::CannotResolve {
            iova_range: IovaRange { base, length },
            reason: "not mapped".to_owned(),
        })
    }
}

type TranslatedMemory = IommuMemory<GuestMemoryMmap, Mappings>;

fn translated_memory(memory: &GuestMemoryMmap) -> TranslatedMemory {
    let mappings = Mappings::default();
    for (iova, address, length, access) in [
        (0, 0, 0x4_0000, Permissions::ReadWrite),
        (IOVA, BUFFERS, 0x1000, Permissions::Read),
        (IOVA + 0x1000, BUFFERS + 0x2000, 0x1000, Permissions::Write),
        (IOVA + 0x2000, BUFFERS + 0x1000, 0x1000, Permissions::Write),
    ] {
        let mut iotlb = mappings.iotlb.write().unwrap();
        iotlb
            .set_mapping(GuestAddress(iova), GuestAddress(address), length, access)
            .unwrap();
    }
    IommuMemory::new(memory.clone(), mappings, true, ())
}

fn device<'m>(
    config: &ActiveConfig,
    memory: &'m TranslatedMemory,
) -> DeviceQueue<GuestRing<&'m TranslatedMemory>> {
    DeviceQueue::new(config, GuestRing::new(config, memory))
}

#[test]
fn chain_io_obeys_iommu_mappings() {
    let memory = memory();
    let translated = translated_memory(&memory);
    let config = testing::config(0, 8, 0x1000);
    let mut driver = driver(&config, &memory);
    let writable = [segment(IOVA + 0x1ffe, 4), segment(IOVA, 4)];
    driver.add(&[segment(IOVA, 4)], &writable).unwrap();
    let _ = driver.publish().unwrap();
    let mut chain = Chain::new(&config);
    let _head = device(&config, &translated)
        .pop(&mut chain)
        .unwrap()
        .unwrap();
    memory.write_slice(b"ping", GuestAddress(BUFFERS)).unwrap();

    let mut request = [0; 4];
    chain.reader(&translated).read_exact(&mut request).unwrap();
    let mut writer = chain.writer(&translated);
    let mut read_only = writer.split_off(4).unwrap();
    let mut iovecs = IoVecs::default();
    writer.map(&mut iovecs).unwrap();
    assert!(read_only.map(&mut iovecs).is_err() && read_only.write(b"x").is_err());
    assert!(
        iovecs
            .as_slice()
            .iter()
            .map(|iovec| iovec.length)
            .eq([2, 2])
    );
    writer.write_all(&request).unwrap();
    let half = |at| {
        memory
            .read_obj::<[u8; 2]>(GuestAddress(BUFFERS + at))
            .unwrap()
    };
    assert_eq!([half(0x2ffe), half(0x1000)], [*b"pi", *b"ng"]);
}

/// Expects one IOMMU translation per ring access, and one for the data.
#[test]
fn request_costs_one_translation_for_each_access() {
    // A split queue makes ten accesses: `avail.idx`, the available entry, the descriptor, the data,
    // the used element, `avail.idx` for a late chain, `avail_event`, `used.idx`, `used_event`, and
    // `avail.idx` after the fence.
    //
    // A packed queue makes nine. It disables kicks, reads the flags and the address, writes
    // the data, polls the next descriptor, enables kicks, polls again, writes the used descriptor,
    // and reads the driver's event suppression.
    for (layout, accesses) in [(0, 10), (features::RING_PACKED, 9)] {
        let memory = memory();
        let translated = translated_memory(&memory);
        let config = testing::config(layout | features::EVENT_IDX, 8, 0x1000);
        let mut driver = driver(&config, &memory);
        driver.add(&[], &[segment(IOVA + 0x1000, 4)]).unwrap();
        let _ = driver.publish().unwrap();
        let served = testing::serve(&mut device(&config, &translated), |chain| {
            chain.writer(&translated).write_all(b"pong").unwrap();
            4
        });
        assert!(served.unwrap().is_due());
        assert_eq!(translated.iommu().translations.load(Relaxed), accesses);
    }
}

/// If writing a used entry fails, the queue must not publish a later chain in its place.
#[test]
fn asynchronous_device_stops_when_its_ring_is_unmapped() {
    for config in all_configs(4) {
        let memory = memory();
        let translated = translated_memory(&memory);
        let mut driver = driver(&config, &memory);
        let mut queue = device(&config, &translated);
        let mut requests = Requests::new(&memory);
        let [first, second, last] = [(); 3].map(|()| {
            driver.add(&[], &[segment(IOVA, 4)]).unwrap();
            let _ = driver.publish().unwrap();
            let _ = requests.serve(&mut queue).unwrap();
            requests.pop().unwrap()
        });
        let iotlb = || translated.iommu().iotlb.write().unwrap();
        for area in [DESCRIPTORS, DEVICE_AREA] {
            iotlb().invalidate_mapping(GuestAddress(area), 0x1000);
        }
        first.complete(1);
        second.complete(1);
        let error = requests.serve(&mut queue).unwrap_err();
        assert!(matches!(error, QueueError::Ring(_)), "{error:?}");
        let start = GuestAddress(0);
        iotlb()
            .set_mapping(start, start, 0x4_0000, Permissions::ReadWrite)
            .unwrap();
        last.complete(1);
        assert_eq!(requests.serve(&mut queue), Err(error));
        assert!(queue.state().is_err());
        assert_eq!(driver.take_used(), Ok(None));
    }
}
