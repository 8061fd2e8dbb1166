//! Tests an asynchronous virtio device whose requests stay in flight behind the IOMMU.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread;

use virtqueue::testing::{
    Forwarder, config, make_available, segment, used_elements, write_descriptors,
};
use virtqueue::{DeviceQueue, DriverQueue, GuestRing, KeptRequest, RequestMemory, Runner, Segment};
use vtd::format::{self, LARGE_PAGE, READ};
use vtd::vm_memory::{Bytes, GuestAddress as At, GuestMemory, Permissions};
use vtd::{DmaMemory, DomainId, Iova, SharedUnit};

use crate::common::registers::*;
use crate::common::{CONTEXTS, NIC, QUEUE, STATUS};
use crate::dma::{DATA, DIRECTORY, DOMAIN, PAGE_TABLE, RW, Ram, Vm, dirty_data_pages};
use crate::scalable::{PASID_7, PGTT_FIRST_STAGE, map_first, pasid_entry, scalable};

type Dma = DmaMemory<Ram>;
type Ring = GuestRing<Arc<Dma>>;

/// The IOVA and the guest-physical address of the queue.
const RING: u64 = 0x8000;
const VERSION_1: u64 = 1 << 32;
const INDIRECT_DESC: u64 = 1 << 28;

struct Machine {
    vm: Vm,
    driver: DriverQueue<Ring>,
    queue: DeviceQueue<Ring>,
    server: Runner<Forwarder<Dma>>,
    requests: Receiver<KeptRequest<Dma>>,
}

impl Machine {
    fn new() -> Self {
        let vm = Vm::new();
        vm.store(PAGE_TABLE + 8 * (RING >> 12), RING | RW);
        let config = config(VERSION_1 | INDIRECT_DESC, 8, RING);
        let ring = || GuestRing::new(&config, Arc::new(vm.dma.clone()));
        let (device, requests) = Forwarder::new(&vm.dma);
        Self {
            driver: DriverQueue::new(&config, ring(), None).unwrap(),
            queue: DeviceQueue::new(&config, ring()),
            server: Runner::new(device, ()),
            requests,
            vm,
        }
    }

    fn serve(&mut self) {
        let served = self.server.serve(0, &mut self.queue, &self.vm.dma, 0);
        let _ = served.unwrap();
    }

    /// Submits a request to fill `buffer`, and resolves its addresses as for `io_uring`.
    fn start_read(&mut self, buffer: Segment) -> KeptRequest<Dma> {
        self.driver.add(&[], &[buffer]).unwrap();
        let _ = self.driver.publish().unwrap();
        self.serve();
        let mut request = self.requests.try_recv().unwrap();
        request.map_writable(0..buffer.length.into()).unwrap();
        request
    }
}

fn invalidations() -> [[u64; 2]; 4] {
    [
        format::invalidate_pages(DOMAIN, Iova(0), 0),
        format::invalidate_pages(DOMAIN, Iova(0), 4),
        format::invalidate_domain(DOMAIN),
        format::invalidate_contexts(),
    ]
}

#[test]
fn slow_request_delays_only_the_revocation_of_its_own_pages() {
    for descriptor in invalidations() {
        for revoked in [0, DATA | 0x5000 | RW, DATA | 0x1000 | READ] {
            let mut machine = Machine::new();
            let slow = machine.start_read(segment(0x10, 8));
            machine.start_read(segment(0x1000, 8)).complete(8);
            machine.vm.store(PAGE_TABLE + 8, 0);
            machine.vm.invalidate(descriptor);
            assert!(machine.vm.is_complete());

            machine.vm.store(PAGE_TABLE, revoked);
            machine
                .vm
                .invalidate(format::invalidate_pages(DOMAIN, Iova(0x1000), 0));
            assert!(machine.vm.is_complete());
            machine.vm.invalidate(descriptor);
            assert!(!machine.vm.is_complete());
            thread::spawn(|| slow.complete(4)).join().unwrap();
            assert!(machine.vm.is_complete());

            assert_eq!(
                machine
                    .vm
                    .iommu
                    .with_unit(|unit, _| unit.counters().faults_recorded),
                0
            );
            machine.serve();
            let mut written = || machine.driver.take_used().unwrap().unwrap().written;
            assert_eq!([written(), written()], [8, 4]);
        }
    }
}

#[test]
fn register_command_waits_only_for_a_changed_translation() {
    let mut machine = Machine::new();
    let request = machine.start_read(segment(0, 8));
    let vm = &machine.vm;
    for (entry, is_pending) in [(DATA | 0x1000 | RW, 0), (0, 1)] {
        vm.store(PAGE_TABLE, entry);
        vm.iommu.write(IOTLB, &(IVT | 1 << 60).to_le_bytes());
        assert_eq!(vm.register(IOTLB) >> 63, is_pending);
    }
    request.complete(0);
    assert_eq!(vm.register(IOTLB) >> 63, 0);
}

#[test]
fn request_follows_its_device_into_another_domain_and_a_large_page() {
    let (vm, other) = (Vm::new(), DomainId(2));
    let view = vm.dma.pin();
    vm.store(PAGE_TABLE + 8 * 5, DATA | 0x5000 | RW);
    view.write_obj(1_u8, At(0x5000)).unwrap();
    vm.store(DIRECTORY, DATA | LARGE_PAGE | RW);
    let context = CONTEXTS + 16 * u64::from(NIC.devfn());
    vm.store(context + 8, format::context_entry(other, 0, 3)[1]);
    vm.invalidate(format::invalidate_contexts());
    assert!(vm.is_complete());
    vm.store(DIRECTORY, 0);
    vm.invalidate(format::invalidate_pages(other, Iova(0), 0));
    assert!(!vm.is_complete());
    drop(view);
    assert!(vm.is_complete());
}

/// A guest that has cleared a dirty flag expects that no write follows without setting it again.
#[test]
fn first_stage_invalidation_is_selective_and_sets_no_flags() {
    const DIRTY: u64 = 1 << 6;
    const HIGH: u64 = 0xffff_8000_0000_0000;
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 7, [PGTT_FIRST_STAGE | 1, 1, root]);
    map_first(&mut guest, root, HIGH, 0x5000 | 7);
    let leaf = guest.next_table - 0x1000;
    let iommu = SharedUnit::polled(guest.unit.clone(), guest.memory.clone());
    let dma = iommu.dma_memory_with_pasid(NIC, PASID_7);
    let mut tail = guest.get_u64(IQT);
    let mut invalidate = |page: u64| {
        // This is a page-selective PASID-based IOTLB invalidation, for domain 1 and PASID 7.
        let [wait, status] = format::wait(STATUS, 1);
        let words = [6 | 3 << 4 | 1 << 16 | 7 << 32, page, 0, 0, wait, status];
        guest.write_memory(STATUS, 0);
        guest.memory.write_obj(words, At(QUEUE + tail)).unwrap();
        tail += 64;
        iommu.write(IQT, &tail.to_le_bytes());
        guest.read_memory(STATUS) == 1
    };

    let slices = dma.get_slices(At(HIGH), 8, Permissions::Write).unwrap();
    assert!(invalidate(HIGH + 0x1000));
    assert!(!invalidate(HIGH));
    drop(slices);

    let view = dma.pin();
    view.write_obj(1_u8, At(HIGH)).unwrap();
    assert!(invalidate(HIGH));
    let entry = guest.read_memory(leaf);
    assert_ne!(entry & DIRTY, 0);
    guest.write_memory(leaf, entry & !DIRTY);
    assert!(!invalidate(HIGH));
    drop(view);
    assert_eq!(
        [STATUS, leaf].map(|at| guest.read_memory(at)),
        [1, entry & !DIRTY]
    );
}

#[test]
fn completion_marks_the_resolved_pages_in_the_current_memory() {
    let mut machine = Machine::new();
    let request = machine.start_read(segment(0, 8));
    request.memory().read_obj::<u8>(At(0x1000)).unwrap();
    // A second translation would now yield the other page.
    machine.vm.store(PAGE_TABLE, DATA | RW);
    machine.vm.invalidate(format::invalidate_domain(DOMAIN));
    let new = machine.vm.hotplug();
    assert_eq!(dirty_data_pages(&new), [false, false]);
    request.complete(8);
    assert_eq!(dirty_data_pages(&new), [false, true]);
}

#[test]
fn finished_request_keeps_no_replaced_memory() {
    use vtd::vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

    let vm = Vm::new();
    let replaced = vm.hotplug();
    vm.dma.pin().read_obj::<u8>(At(0)).unwrap();
    vm.hotplug();
    let length = replaced.iter().next().unwrap().len();
    let (rest, region) = replaced.remove_region(At(0), length).unwrap();
    drop((replaced, rest));
    assert_eq!(Arc::strong_count(&region), 1);
}

#[test]
fn running_queue_uses_an_indirect_table_in_hotplugged_memory() {
    const PLUGGED: u64 = 8 << 20;
    const FLAG_WRITE: u64 = 2 << 32;
    const FLAG_INDIRECT: u64 = 4 << 32;
    let mut machine = Machine::new();
    machine.start_read(segment(0, 8)).complete(8);
    machine.serve();
    machine.vm.store(PAGE_TABLE + 8 * 2, PLUGGED | RW);
    let new = machine.vm.hotplug();
    write_descriptors(&new, PLUGGED, &[[0x2100, 4 | FLAG_WRITE]]);
    write_descriptors(&new, RING, &[[0x2000, 16 | FLAG_INDIRECT]]);
    make_available(&new, machine.queue.config(), 0);
    machine.serve();
    let request = machine.requests.try_recv().unwrap();
    assert_eq!(request.write(request.memory(), 0, b"data").unwrap(), 4);
    request.complete(4);
    machine.serve();
    assert_eq!(
        &new.read_obj::<[u8; 4]>(At(PLUGGED + 0x100)).unwrap(),
        b"data"
    );
    assert_eq!(
        used_elements(&new, machine.queue.config()),
        [(0, 8), (0, 4)]
    );
}

#[test]
fn view_merges_its_ranges_and_limits_their_number() {
    let vm = Vm::new();
    vm.store(DIRECTORY, DATA | LARGE_PAGE | RW);
    let view = vm.dma.pin();
    let resolve = |at, length| view.get_slices(At(at), length, Permissions::Read).is_ok();
    assert!((0..1 << 16).all(|range| resolve(2 * range, 1)));
    assert!(!resolve(1 << 20, 1));
    assert!(resolve(0, 1) && !resolve(1 << 20, 1));
    assert!(resolve(1, 1) && resolve(1 << 20, 1));
}
