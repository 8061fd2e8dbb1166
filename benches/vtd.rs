//! Measures the cost of a translation that hits the IOTLB, compared with vm-memory's own IOTLB, and
//! how it grows with the number of entries. Also measures misses, invalidations and remapped
//! interrupts, DMA beside plain memory, and the update of a `Shadow`.
//!
//! Pages come in an order that hardware prefetchers cannot predict. The limit is one load at a
//! random position of an array that is as large as the entries. The peer needs `--features iommu`.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::RefCell;
use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};

use benches::Pages;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
#[cfg(feature = "iommu")]
use vm_memory::{Permissions, iommu::Iotlb as Peer};
use vtd::internal::{Entry, Iotlb, Kind, Rights, Space};
use vtd::shadow::{Mapping, MappingObserver, Shadow};
use vtd::{AccessKind, Capabilities, DomainId, Iova, Request, Scope, SourceId, Unit, registers};

/// Counts allocations.
struct Counting;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

// SAFETY: all calls are forwarded to the system allocator; the counter has no effect on it.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller's guarantees are passed on unchanged.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: `at` came from `alloc` above, which is the system's.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Number of lookups per measurement.
const LOOKUPS: u64 = 4096;
const SPACE: Space = Space {
    domain: 1,
    pasid: 0,
    kind: Kind::Second,
};
const NIC: SourceId = SourceId::new(0, 2, 0);

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    lookups(&mut criterion);
    unit(&mut criterion);
    shadow(&mut criterion);
    #[cfg(feature = "iommu")]
    dma(&mut criterion);
    criterion.final_summary();
}

/// The address that a page is mapped to: never next to that of its neighbour, or vm-memory would
/// merge the two.
fn target(page: u64) -> u64 {
    (page ^ 1) << 12 | 1 << 40
}

fn lookups(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("vtd/lookup");
    group.throughput(Throughput::Elements(LOOKUPS));
    for pages in [64, 4096, 32_768, 262_144_u64] {
        let mut ours = Iotlb::new(1 << 18, 16);
        if pages <= 2048 {
            ours = Iotlb::new(4096, 16);
        }
        for page in 0..pages {
            let entry = Entry {
                page: target(page),
                inside_bits: 12,
                rights: Rights::READ | Rights::WRITE,
            };
            ours.insert(SPACE, page << 12, entry);
        }
        let words: Vec<[u64; 2]> = vec![[black_box(1); 2]; usize::try_from(pages).unwrap()];
        let id = |name| BenchmarkId::new(name, pages);
        group.bench_function(id("limit"), |b| b.iter(|| floor(&words, pages)));
        group.bench_function(id("ours"), |b| b.iter(|| independent(&mut ours, pages)));
        group.bench_function(id("ours, serial"), |b| b.iter(|| serial(&mut ours, pages)));
        #[cfg(feature = "iommu")]
        {
            let peer = peer(pages);
            group.bench_function(id("vm-memory"), |b| b.iter(|| through_peer(&peer, pages)));
        }
    }
}

fn floor(words: &[[u64; 2]], pages: u64) -> u64 {
    let mut order = Pages::new(pages);
    let mut sum = 0_u64;
    for _ in 0..LOOKUPS {
        let [tag, value] = words[usize::try_from(order.draw()).unwrap()];
        sum = sum.wrapping_add(tag ^ value);
    }
    sum
}

fn independent(iotlb: &mut Iotlb, pages: u64) -> u64 {
    let mut order = Pages::new(pages);
    let mut sum = 0_u64;
    for _ in 0..LOOKUPS {
        let iova = order.draw() << 12;
        let found = iotlb.lookup(SPACE, iova);
        sum = sum.wrapping_add(found.map_or(0, |entry| entry.translate(iova)));
    }
    sum
}

/// Each address depends on the previous result.
fn serial(iotlb: &mut Iotlb, pages: u64) -> u64 {
    let mut order = Pages::new(pages);
    let mut last = 0;
    for _ in 0..LOOKUPS {
        let iova = (order.draw() << 12) + (last >> 63);
        let found = iotlb.lookup(SPACE, iova);
        last = found.map_or(0, |entry| entry.translate(iova));
    }
    last
}

#[cfg(feature = "iommu")]
fn peer(pages: u64) -> Peer {
    let mut peer = Peer::new();
    for page in 0..pages {
        let (iova, to) = (GuestAddress(page << 12), GuestAddress(target(page)));
        peer.set_mapping(iova, to, 0x1000, Permissions::ReadWrite)
            .unwrap();
    }
    peer
}

#[cfg(feature = "iommu")]
fn through_peer(iotlb: &Peer, pages: u64) -> u64 {
    let mut order = Pages::new(pages);
    let mut sum = 0_u64;
    for _ in 0..LOOKUPS {
        let iova = GuestAddress(order.draw() << 12);
        let found = Peer::lookup(iotlb, iova, 64, Permissions::Read);
        let first = found.ok().and_then(|mut ranges| ranges.next());
        sum = sum.wrapping_add(first.map_or(0, |range| range.base.0));
    }
    sum
}

/// An IOMMU with 4-level tables for `PAGES` pages.
struct Machine {
    unit: Unit,
    memory: GuestMemoryMmap,
}

const PAGES: u64 = 1024;

impl Machine {
    fn new() -> Self {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x10_0000)]).unwrap();
        let poke = |at, word: u64| memory.write_obj(word, GuestAddress(at)).unwrap();
        for (at, word) in [(0x1000, 0x2001), (0x2100, 0x3001), (0x2108, 0x102)] {
            poke(at, word);
        }
        for (at, word) in [
            (0x3000, 0x4003),
            (0x4000, 0x5003),
            (0x5000, 0x6003),
            (0x5008, 0x7003),
        ] {
            poke(at, word);
        }
        for page in 0..PAGES {
            poke(0x6000 + 8 * page, page << 12 | 3);
        }
        // Interrupt-remapping entries: vector 0x41, for 00:02.0 only; and a posted one.
        for (at, word) in [(0x8000, 0x41_0001), (0x8008, 1 << 18 | 0x10)] {
            poke(at, word);
        }
        for (at, word) in [(0x8010, 0x9000 << 32 | 0x41_8001), (0x8018, 0)] {
            poke(at, word);
        }
        let mut unit = Unit::new(Capabilities::scalable());
        unit.write(&memory, registers::RTADDR, &0x1000_u64.to_le_bytes());
        unit.write(&memory, registers::GCMD, &registers::SRTP.to_le_bytes());
        unit.write(&memory, registers::IRTA, &0x8807_u64.to_le_bytes());
        unit.write(&memory, registers::GCMD, &registers::SIRTP.to_le_bytes());
        let on = registers::TE | registers::IRE;
        unit.write(&memory, registers::GCMD, &on.to_le_bytes());
        Self { unit, memory }
    }

    fn translate(&mut self, pages: &mut Pages) -> u64 {
        let address = Iova(pages.draw() << 12);
        let request = Request::new(NIC, address, AccessKind::Read);
        self.unit.translate(&self.memory, &request).unwrap().address
    }

    fn hits(&mut self) -> u64 {
        let mut pages = Pages::new(PAGES);
        (0..LOOKUPS).fold(0, |sum, _| sum ^ self.translate(&mut pages))
    }

    /// Every lookup walks the tables, because everything was invalidated before.
    fn misses(&mut self) -> u64 {
        let mut pages = Pages::new(PAGES);
        let invalidate = (registers::IVT | 1 << 60).to_le_bytes();
        (0..LOOKUPS).fold(0, |sum, _| {
            self.unit.write(&self.memory, registers::IOTLB, &invalidate);
            sum ^ self.translate(&mut pages)
        })
    }

    /// Page-selective, for 2^`mask` pages.
    fn invalidations(&mut self, mask: u64) -> u64 {
        let mut pages = Pages::new(PAGES);
        let invalidate = (registers::IVT | 3 << 60 | 1 << 32).to_le_bytes();
        for _ in 0..LOOKUPS {
            let address = (pages.draw() << 12 | mask).to_le_bytes();
            self.unit.write(&self.memory, registers::IVA, &address);
            self.unit.write(&self.memory, registers::IOTLB, &invalidate);
        }
        0
    }

    /// The first one removes all pages; the time does not depend on their number.
    fn domain_invalidations(&mut self) -> u64 {
        let invalidate = (registers::IVT | 2 << 60 | 1 << 32).to_le_bytes();
        for _ in 0..LOOKUPS {
            self.unit.write(&self.memory, registers::IOTLB, &invalidate);
        }
        0
    }

    fn interrupts(&mut self, index: u64) -> u64 {
        for _ in 0..LOOKUPS {
            let remapped = self
                .unit
                .remap(&self.memory, NIC, 0xfee0_0010 | index << 5, 0);
            black_box(remapped).unwrap();
        }
        0
    }
}

fn unit(criterion: &mut Criterion) {
    let mut machine = Machine::new();
    machine.hits();
    machine.interrupts(0);
    let before = ALLOCATIONS.load(Ordering::Relaxed);
    machine.misses();
    machine.interrupts(1);
    machine.invalidations(3);
    let allocations = ALLOCATIONS.load(Ordering::Relaxed) - before;
    assert_eq!(allocations, 0);
    type Run = fn(&mut Machine) -> u64;
    let runs: [(&str, Run); 8] = [
        ("translation, cached", Machine::hits),
        ("translation, invalidated and walked", Machine::misses),
        (
            "domain invalidation by register",
            Machine::domain_invalidations,
        ),
        ("invalidation of 1 page by register", |machine| {
            machine.invalidations(0)
        }),
        ("invalidation of 8 pages by register", |machine| {
            machine.invalidations(3)
        }),
        ("invalidation of 1,024 pages", |machine| {
            machine.invalidations(10)
        }),
        ("interrupt, remapped", |machine| machine.interrupts(0)),
        ("interrupt, posted", |machine| machine.interrupts(1)),
    ];
    let mut group = criterion.benchmark_group("vtd/unit");
    group.throughput(Throughput::Elements(LOOKUPS));
    let machine = RefCell::new(machine);
    for (name, run) in runs {
        group.bench_function(name, |b| {
            let fill_iotlb = || machine.borrow_mut().hits();
            b.iter_batched(
                fill_iotlb,
                |_| run(&mut machine.borrow_mut()),
                BatchSize::PerIteration,
            );
        });
    }
}

struct NoHardware;

impl MappingObserver for NoHardware {
    fn map(&mut self, _: Iova, _: Mapping) {}
    fn unmap(&mut self, _: Iova, _: Mapping) {}
}

/// The invalidation of one page, by the number of mappings.
fn shadow(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("vtd/shadow");
    for pages in [512, 65_536] {
        let Machine { mut unit, memory } = Machine::new();
        for table in 0..128 {
            let entry: u64 = if table < pages / 512 { 0x6003 } else { 0 };
            memory
                .write_obj(entry, GuestAddress(0x5000 + 8 * table))
                .unwrap();
        }
        let mut shadow = Shadow::new(NIC, 1 << 20);
        shadow
            .update(&mut unit, &memory, Scope::All, &mut NoHardware)
            .unwrap();
        assert_eq!(shadow.mappings().count() as u64, pages);
        let mut order = Pages::new(pages);
        group.bench_function(BenchmarkId::from_parameter(pages), |b| {
            b.iter(|| {
                let scope = Scope::Pages {
                    domain: DomainId(1),
                    address: Iova(order.draw() << 12),
                    bytes: 4096,
                };
                shadow
                    .update(&mut unit, &memory, scope, &mut NoHardware)
                    .unwrap();
            });
        });
    }
}

/// Cached writes by the threads of one device. The time is that of one write on each thread.
#[cfg(feature = "iommu")]
fn dma(criterion: &mut Criterion) {
    fn write(
        memory: &(impl vm_memory::GuestMemory + Sync),
        data: &[u8],
        threads: u64,
        count: u64,
    ) -> std::time::Duration {
        let start = std::time::Instant::now();
        std::thread::scope(|scope| {
            for thread in 1..=threads {
                scope.spawn(move || {
                    let mut order = Pages::new(64);
                    for _ in 0..count {
                        let address = GuestAddress((64 * thread + order.draw()) << 12);
                        black_box(memory).write_slice(data, address).unwrap();
                    }
                });
            }
        });
        start.elapsed()
    }

    let Machine { unit, memory } = Machine::new();
    let dma = vtd::SharedUnit::polled(unit, memory.clone()).dma_memory(NIC);
    let mut group = criterion.benchmark_group("vtd/dma");
    for (bytes, threads) in [(4, 1), (4, 2), (1500, 1), (1500, 2)] {
        let data = vec![1; bytes];
        let id = |name| BenchmarkId::new(name, format!("{bytes} bytes, {threads} threads"));
        group.bench_function(id("plain"), |b| {
            b.iter_custom(|count| write(&memory, &data, threads, count));
        });
        group.bench_function(id("IOMMU"), |b| {
            b.iter_custom(|count| write(&dma, &data, threads, count));
        });
    }
}
