//! Tests dirty-page tracking, caching and draining for DMA through a shared unit.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use proptest::prelude::*;
use test_support::AllocationCounter;
use vtd::format::{self, LARGE_PAGE, READ, WRITE};
use vtd::vm_memory::bitmap::{AtomicBitmap, Bitmap};
use vtd::vm_memory::{
    Bytes, GuestAddress as At, GuestMemory, GuestMemoryMmap, GuestMemoryRegion, Permissions,
};
use vtd::{Capabilities, DmaMemory, DomainId, Event, Iova, Message, SharedUnit, Unit};

use crate::common::registers::*;
use crate::common::{CONTEXTS, NIC, QUEUE, ROOT, STATUS};

pub(crate) type Ram = GuestMemoryMmap<AtomicBitmap>;

pub(crate) const DOMAIN: DomainId = DomainId(1);
const TOP_LEVEL_TABLE: u64 = 0x5000;
pub(crate) const DIRECTORY: u64 = 0x6000;
pub(crate) const PAGE_TABLE: u64 = 0x7000;
pub(crate) const DATA: u64 = 0x20_0000;
pub(crate) const RW: u64 = READ | WRITE;

pub(crate) struct Vm {
    pub(crate) ram: Ram,
    pub(crate) iommu: SharedUnit<Ram>,
    pub(crate) dma: DmaMemory<Ram>,
    events: Receiver<Event>,
}

/// Creates a unit with translation enabled. The NIC's page 0 maps to `DATA + 0x1000`, and its page
/// 1 maps to `DATA`.
fn enabled_unit(capabilities: Capabilities) -> (Unit, Ram) {
    let ram = Ram::from_ranges(&[(At(0), 8 << 20)]).unwrap();
    let context = CONTEXTS + 16 * u64::from(NIC.devfn());
    for (address, words) in [
        (ROOT, format::root_entry(CONTEXTS)),
        (context, format::context_entry(DOMAIN, TOP_LEVEL_TABLE, 3)),
        (TOP_LEVEL_TABLE, [DIRECTORY | RW, 0]),
        (DIRECTORY, [PAGE_TABLE | RW, 0]),
        (PAGE_TABLE, [DATA | 0x1000 | RW, DATA | RW]),
    ] {
        ram.write_obj(words, At(address)).unwrap();
    }
    let mut unit = Unit::new(capabilities);
    for (register, value) in [
        (RTADDR, ROOT),
        (IQA, QUEUE),
        (GCMD, (SRTP | QIE | TE).into()),
    ] {
        unit.write(&ram, register, &value.to_le_bytes());
    }
    (unit, ram)
}

impl Vm {
    pub(crate) fn new() -> Self {
        Self::with(Capabilities::legacy())
    }

    pub(crate) fn with(capabilities: Capabilities) -> Self {
        let ((unit, ram), (sender, events)) = (enabled_unit(capabilities), channel());
        let iommu = SharedUnit::new(unit, ram.clone(), move |event| sender.send(event).unwrap());
        Self {
            dma: iommu.dma_memory(NIC),
            ram,
            iommu,
            events,
        }
    }

    pub(crate) fn store(&self, address: u64, value: u64) {
        self.ram.store(value, At(address), SeqCst).unwrap();
    }

    pub(crate) fn load(&self, address: u64) -> u64 {
        self.ram.load(At(address), SeqCst).unwrap()
    }

    pub(crate) fn register(&self, offset: u64) -> u64 {
        let mut data = [0; 8];
        self.iommu.read(offset, &mut data);
        u64::from_le_bytes(data)
    }

    /// Submits `descriptor` and a wait descriptor.
    pub(crate) fn invalidate(&self, descriptor: [u64; 2]) {
        let tail = self.register(IQT);
        self.store(STATUS, 0);
        self.ram.write_obj(descriptor, At(QUEUE + tail)).unwrap();
        self.ram
            .write_obj(format::wait(STATUS, 1), At(QUEUE + tail + 16))
            .unwrap();
        self.iommu.write(IQT, &((tail + 32) % 0x1000).to_le_bytes());
    }

    /// Gives the unit a copy of the memory that has twice the size, and new dirty bitmaps.
    pub(crate) fn hotplug(&self) -> Ram {
        let new = Ram::from_ranges(&[(At(0), 8 << 20), (At(8 << 20), 8 << 20)]).unwrap();
        let mut tables = vec![0; 0x1_0000];
        self.ram.read_slice(&mut tables, At(0)).unwrap();
        new.write_slice(&tables, At(0)).unwrap();
        self.iommu.set_memory(new.clone());
        new
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.load(STATUS) == 1
    }
}

pub(crate) fn dirty_data_pages(ram: &Ram) -> [bool; 2] {
    let region = vm_memory::GuestMemoryBackend::find_region(ram, At(0)).unwrap();
    [0x20_0000, 0x20_1000].map(|address| region.bitmap().dirty_at(address))
}

#[test]
fn writes_mark_guest_physical_pages() {
    let vm = Vm::new();
    vm.dma.read_obj::<u64>(At(0xffc)).unwrap();
    assert_eq!(dirty_data_pages(&vm.ram), [false, false]);
    vm.dma.write_obj(1_u8, At(0)).unwrap();
    assert_eq!(dirty_data_pages(&vm.ram), [false, true]);
    vm.dma.write_obj([3_u64, 4], At(0xff8)).unwrap();
    assert_eq!(dirty_data_pages(&vm.ram), [true, true]);
    assert_eq!([vm.load(DATA + 0x1ff8), vm.load(DATA)], [3, 4]);
}

#[test]
fn denied_range_is_not_written_and_interrupts_the_guest() {
    let vm = Vm::new();
    vm.iommu.write(FEADDR, &0xfee0_0000_u32.to_le_bytes());
    vm.iommu.write(FECTL, &(0x31_u64 << 32).to_le_bytes());
    vm.dma.write_slice(&[1; 0x2001], At(0)).unwrap_err();
    assert_eq!(dirty_data_pages(&vm.ram), [false, false]);
    let message = Message {
        address: 0xfee0_0000,
        data: 0x31,
    };
    assert_eq!(vm.events.try_recv(), Ok(Event::Message(message)));
    assert_eq!(vm.register(FRCD), 0x2000);
}

#[test]
fn extreme_ranges_fail() {
    let vm = Vm::new();
    for _ in 0..2 {
        for (address, length) in [(u64::MAX, 2), (u64::MAX, 1), (0, usize::MAX), (0x9000, 0)] {
            let slices = vm.dma.get_slices(At(address), length, Permissions::Read);
            assert_eq!(
                slices.is_ok_and(|mut slices| slices.all(|slice| slice.is_ok())),
                length == 0
            );
            assert_eq!(
                vm.dma.check_range(At(address), length, Permissions::Read),
                length == 0
            );
        }
        vm.iommu.reset();
    }
}

#[test]
fn wait_descriptor_completes_when_earlier_accesses_end() {
    for descriptor in [
        format::invalidate_contexts(),
        format::invalidate_domain(DOMAIN),
        format::invalidate_pages(DOMAIN, Iova(0), 0),
    ] {
        let vm = Vm::new();
        let access = || vm.dma.get_slices(At(0), 8, Permissions::Write).unwrap();
        let (first, second) = (access(), access());
        vm.invalidate(descriptor);
        let _later = access();
        drop(first);
        assert!(!vm.is_complete());
        drop(second);
        assert!(vm.is_complete());
    }
}

#[test]
fn invalidation_ignores_domain_bits_that_the_unit_lacks() {
    let mut capabilities = Capabilities::legacy();
    capabilities.domain_bits = 8;
    let vm = Vm::with(capabilities);
    vm.dma.write_obj(1_u8, At(0)).unwrap();
    vm.store(PAGE_TABLE, 0);
    vm.invalidate(format::invalidate_domain(DomainId(0x100 | DOMAIN.0)));
    assert!(vm.is_complete() && vm.dma.write_obj(2_u8, At(0)).is_err());
}

#[test]
fn access_does_not_delay_other_domains() {
    let vm = Vm::new();
    let _access = vm.dma.get_slices(At(0), 8, Permissions::Write).unwrap();
    vm.invalidate(format::invalidate_domain(DomainId(2)));
    assert!(vm.is_complete());
}

#[test]
fn page_invalidation_waits_only_for_accesses_to_its_pages() {
    // With 40 other accesses, the access finds no slot.
    for others in [0, 40] {
        for (start, length, page, order, waits) in [
            (0, 0x1000, 0x1000, 0, false),
            (0, 0x1001, 0x1000, 0, true),
            (0xfff, 2, 0x1000, 0, true),
            (0x1000, 1, 0, 0, false),
            (0x1000, 1, 0, 1, true),
            (0x1fff, 1, 0x2000, 1, false),
        ] {
            let vm = Vm::new();
            vm.store(PAGE_TABLE + 8 * 9, DATA | RW);
            let access = |at, length| vm.dma.get_slices(At(at), length, Permissions::Write);
            let _others: Vec<_> = (0..others).map(|_| access(0x9000, 8).unwrap()).collect();
            let slices = access(start, length).unwrap();
            vm.invalidate(format::invalidate_pages(DOMAIN, Iova(page), order));
            assert_eq!(vm.is_complete(), !waits, "{start:#x}, {length:#x}");
            drop(slices);
            assert!(vm.is_complete());
        }
    }
}

#[test]
fn invalidating_part_of_a_large_page_waits_for_all_of_it() {
    let vm = Vm::new();
    vm.store(DIRECTORY + 16, DATA | LARGE_PAGE | RW);
    let slices = vm.dma.get_slices(At(0x40_5000), 8, Permissions::Read);
    vm.invalidate(format::invalidate_pages(DOMAIN, Iova(0), 0));
    assert!(vm.is_complete());
    vm.invalidate(format::invalidate_pages(DOMAIN, Iova(0x40_0000), 0));
    assert!(!vm.is_complete());
    drop(slices);
    assert!(vm.is_complete());
}

#[test]
fn access_of_a_gibibyte_delays_only_its_own_pages() {
    let vm = Vm::new();
    vm.store(TOP_LEVEL_TABLE + 8, LARGE_PAGE | RW);
    let slices = vm.dma.get_slices(At(1 << 30), 1 << 30, Permissions::Read);
    vm.invalidate(format::invalidate_pages(DOMAIN, Iova(2 << 30), 0));
    assert!(slices.is_ok() && vm.is_complete());
    vm.invalidate(format::invalidate_pages(
        DOMAIN,
        Iova((2 << 30) - 0x1000),
        0,
    ));
    assert!(!vm.is_complete());
    drop(slices);
    assert!(vm.is_complete());
}

#[test]
fn guard_delays_the_invalidation_of_any_page() {
    let vm = Vm::new();
    let guard = vm.dma.begin_access();
    vm.dma.write_obj(1_u8, At(0)).unwrap();
    vm.invalidate(format::invalidate_pages(DOMAIN, Iova(0x7000), 0));
    assert!(!vm.is_complete());
    drop(guard);
    assert!(vm.is_complete());
}

#[test]
fn accesses_mark_the_memory_that_is_current_when_they_end() {
    let vm = Vm::new();
    let clone = vm.dma.clone();
    for _ in 0..3 {
        let read = vm.dma.get_slices(At(0x1000), 8, Permissions::Read).unwrap();
        let write = vm.dma.get_slices(At(0), 8, Permissions::Write).unwrap();
        let new = vm.hotplug();
        drop((read, write));
        assert_eq!(dirty_data_pages(&new), [false, true]);
        clone.write_obj(7_u8, At(0x1000)).unwrap();
        assert_eq!(dirty_data_pages(&new), [true, true]);
    }
}

#[test]
fn register_commands_complete_when_accesses_end() {
    // Bit 63 of each register reads as set until DMA has drained. For GCMD, the upper half of the
    // 64-bit read is GSTS, so bit 63 is the translation enable status.
    for (register, command) in [(IOTLB, IVT | 1 << 60), (CCMD, ICC | 1 << 61), (GCMD, 0)] {
        let vm = Vm::new();
        let access = vm.dma.begin_access();
        vm.iommu.write(register, &command.to_le_bytes());
        assert_eq!(vm.register(register) >> 63, 1);
        drop(access);
        assert_eq!(vm.register(register) >> 63, 0);
    }
}

#[test]
fn restore_completes_a_stalled_invalidation() {
    let vm = Vm::new();
    let _access = vm.dma.begin_access();
    vm.invalidate(format::invalidate_contexts());
    let unit = Unit::restore(Capabilities::legacy(), &vm.iommu.state()).unwrap();
    assert!(!vm.is_complete());
    SharedUnit::polled(unit, vm.ram.clone());
    assert!(vm.is_complete());
}

#[test]
fn reset_and_restore_flush_devices() {
    let vm = Vm::new();
    vm.store(DATA + 0x1000, 7);
    let (state, read) = (vm.iommu.state(), || vm.dma.read_obj::<u64>(At(0)).unwrap());
    assert_eq!(read(), 7);
    vm.iommu.reset();
    assert_eq!(vm.iommu.state(), Unit::new(Capabilities::legacy()).state());
    assert_eq!(read(), 0);
    vm.iommu.restore(&state).unwrap();
    assert_eq!(read(), 7);
}

#[test]
#[should_panic = "use SharedUnit::restore"]
fn replacing_a_shared_unit_panics() {
    Vm::new().iommu.with_unit(|unit, _| *unit = unit.clone());
}

#[test]
fn cached_access_neither_locks_nor_allocates() {
    let vm = Vm::new();
    let access = || vm.dma.write_slice(&[1; 1500], At(0xf00)).unwrap();
    access();
    vm.invalidate(format::invalidate_pages(DOMAIN, Iova(0x2000), 1));
    let before = ALLOCATIONS.count();
    // An access that needed the unit's lock would deadlock here.
    vm.iommu.with_unit(|_, _| access());
    assert_eq!(ALLOCATIONS.count(), before);
}

#[test]
fn no_write_follows_a_completed_invalidation() {
    revoke_during_writes(test_support::cases(20_000));
}

#[test]
#[ignore = "long test"]
fn long_no_write_follows_a_million_invalidations() {
    revoke_during_writes(1_000_000);
}

/// The guest repeatedly remaps a page and reuses the old frame while a device writes to it.
fn revoke_during_writes(tries: u64) {
    let (vm, is_done, writes) = (Vm::new(), AtomicBool::new(false), AtomicU64::new(0));
    let page = |round: u64| DATA + 0x2000 + round % 256 * 0x1000;
    let mut late = 0;
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                vm.dma.write_slice(&[0xff; 0x2000], At(0)).unwrap();
                writes.fetch_add(1, SeqCst);
            }
        });
        let mut seen = 0;
        for round in 1..=tries {
            late += u64::from(vm.load(page(round) + 0xff8) != 0);
            // Only an address dependency orders the device's write after its walk, which the thread
            // sanitizer cannot see. It does see the lock that the walk takes.
            let remap = || vm.store(PAGE_TABLE + 8, page(round) | RW);
            vm.iommu.with_unit(|_, _| remap());
            vm.invalidate(format::invalidate_pages(DOMAIN, Iova(0x1000), 0));
            while !vm.is_complete() {
                thread::yield_now();
            }
            vm.store(page(round - 1) + 0xff8, 0);
            // Make sure that the device thread gets to run, even on a busy host.
            if round % 256 == 0 {
                while writes.load(SeqCst) == seen {
                    thread::yield_now();
                }
                seen = writes.load(SeqCst);
            }
        }
        is_done.store(true, SeqCst);
    });
    assert_eq!(late, 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(200)))]

    /// Slots 0 to 2 are 4 KiB pages. Slot 3 is a large page that collides with them in the device's
    /// TLB. Invalidating just the first 4 KiB of the large page must invalidate all of it.
    #[test]
    fn reads_and_writes_follow_the_current_tables(
        steps in prop::collection::vec((0..4_u8, 1..4_u64, 0..4_u64, 0..12_u8), 1..30),
    ) {
        let vm = Vm::new();
        let mut model = [None; 4];
        for (step, (slot, frame, rights, order)) in (1_u64..).zip(steps) {
            let (index, frame) = (u64::from(slot), frame << 21);
            let (entry, iova, large, offset) = match slot {
                3 => (DIRECTORY + 16, 4 << 20, LARGE_PAGE, 0x2000 + step % 2 * 0x1000),
                _ => (PAGE_TABLE + 8 * index, index << 12, 0, 0),
            };
            vm.store(entry, frame | large | rights);
            vm.invalidate(format::invalidate_pages(DOMAIN, Iova(iova), order));
            prop_assert!(vm.is_complete());
            model[usize::from(slot)] = Some((At(iova + offset), frame + offset, rights));
            for (iova, address, rights) in model.into_iter().flatten() {
                vm.store(address, step);
                let expected = (rights & READ != 0).then_some(step);
                prop_assert_eq!(vm.dma.read_obj(iova).ok(), expected);
                prop_assert_eq!(vm.dma.write_obj(0_u64, iova).is_ok(), rights & WRITE != 0);
                prop_assert_eq!(vm.load(address) == 0, rights & WRITE != 0);
            }
        }
    }
}

#[global_allocator]
static ALLOCATIONS: AllocationCounter = AllocationCounter;
