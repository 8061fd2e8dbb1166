//! Measures the cost of a page walk, compared with the loads that it cannot avoid.
//!
//! A 4-level walk is four loads, each of which depends on the previous one. The lower bound is a
//! pointer chase with as many dependent loads in memory of the same layout. Both are measured in
//! turns in one run, and their ratio is the result; criterion's own results follow for the record.
//! A second chase also does the arithmetic that every entry requires, but no checks: the difference
//! between it and a walk is what the walk could still save.
#![expect(clippy::print_stdout, reason = "a bench reports")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use benches::{Call, Pages};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};
use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{
    self, Access, AccessKind, Context, Privilege, Processor, Registers, Vendor,
};
use guest_paging::{Gva, Observer, PinnedMemory, Reference, SearchedMemory, TableMemory};

criterion_group!(benches, walks);

fn main() {
    let call = Call::read();
    if call.chooses("table") {
        report(call.rounds(101));
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
}

/// Numbers of mapped 4 KiB pages: one page of page tables, 512 KiB of them, and 64 MiB of them.
const PAGES: [u64; 3] = [512, 1 << 16, 1 << 23];

/// The address bits of an entry.
const ADDRESS: usize = 0x000f_ffff_ffff_f000;

/// Number of walks per measurement.
const WALKS: u64 = 4096;

/// Identity-mapped pages with all flags set, so that a walk has nothing to write.
struct Tables {
    memory: GuestMemoryMmap,
    context: Context,
    pages: u64,
}

impl Tables {
    /// The same in a region that starts at `base`.
    fn new(pages: u64, base: u64) -> Self {
        let table_count = |entries: u64| entries.div_ceil(512);
        let (tables, directories) = (table_count(pages), table_count(table_count(pages)));
        let pml4 = base + 0x1000;
        let pdpt = pml4 + 0x1000;
        let directory = pdpt + 0x1000;
        let table = directory + directories * 0x1000;
        let size = usize::try_from(table - base + tables * 0x1000).unwrap();
        // If the base is above 0, the larger regions are empty: pinned memory searches them first.
        let other = if base == 0 { 1 << 40 } else { 0 };
        let ranges = [
            (GuestAddress(base.min(other)), size + 0x1000),
            (GuestAddress(base.max(other)), size),
        ];
        let memory = GuestMemoryMmap::from_ranges(&ranges).unwrap();
        fill(&memory, pml4, 1, pdpt);
        fill(&memory, pdpt, directories, directory);
        fill(&memory, directory, tables, table);
        fill(&memory, table, pages, 0);
        let registers = Registers {
            cr0: 1 << 31 | 1 << 16,
            cr3: pml4,
            cr4: 1 << 5 | 1 << 7 | 1 << 20 | 1 << 21 | 1 << 22,
            efer: 1 << 10 | 1 << 11,
            pkru: 0x5555_5554,
            ..Registers::default()
        };
        let processor = Processor {
            vendor: Vendor::Intel,
            maxphyaddr: 46,
            gib_pages: true,
            pse36: true,
        };
        Self {
            memory,
            context: Context::new(&processor, &registers),
            pages,
        }
    }

    fn pinned(&self) -> PinnedMemory<'_> {
        PinnedMemory::new(&self.memory).unwrap()
    }

    /// Size of the level 1 page tables in bytes.
    fn bytes(&self) -> u64 {
        self.pages * 8
    }
}

/// Writes `count` entries at `at` that reference consecutive pages, starting with `target`.
fn fill(memory: &GuestMemoryMmap, at: u64, count: u64, target: u64) {
    for index in 0..count {
        let entry = (target + index * 0x1000) | 0x67;
        memory
            .write_obj(entry, GuestAddress(at + 8 * index))
            .unwrap();
    }
}

/// The lower bound: arrays of zeros with the same layout as the tables.
struct Chase {
    levels: [Vec<usize>; 4],
    pages: u64,
}

impl Chase {
    fn new(pages: u64) -> Self {
        let entries = |pages_each: u64| {
            // Written, so that the pages are allocated and not all the same zero page.
            (0..pages.div_ceil(pages_each).next_multiple_of(512))
                .map(|_| black_box(0))
                .collect()
        };
        Self {
            levels: [
                entries(1),
                entries(1 << 9),
                entries(1 << 18),
                entries(1 << 27),
            ],
            pages,
        }
    }

    /// Four loads, where each index depends on the previous load. The start of the sequence is
    /// known in advance.
    fn run(&self, count: u64) -> u64 {
        let mut pages = Pages::new(self.pages);
        let mut x = 0;
        for _ in 0..count {
            let page = pages.draw();
            for (level, shift) in [(3, 27), (2, 18), (1, 9), (0, 0)] {
                let first = usize::try_from(page >> shift).unwrap();
                x = self.levels[level][first..][x];
            }
        }
        x as u64
    }

    /// The same, with each entry's flags masked off, and with each address computed from the last
    /// entry: a chain of walks without checks.
    fn run_as_walk(&self, count: u64) -> u64 {
        let mut pages = Pages::new(self.pages);
        let mut last = 0;
        for _ in 0..count {
            let gva = (pages.draw() << 12) + (last >> 51);
            let mut entry = 0;
            for (level, shift) in [(3, 39), (2, 30), (1, 21), (0, 12)] {
                let row = usize::try_from(gva >> shift).unwrap();
                entry = self.levels[level][(entry & ADDRESS) + row];
            }
            last = (entry & ADDRESS) as u64 | gva & 0xfff;
        }
        last
    }
}

/// Walks with addresses known in advance, so that a processor can overlap them.
fn independent<M: TableMemory>(memory: &M, tables: &Tables, count: u64) -> u64 {
    let mut pages = Pages::new(tables.pages);
    let mut sum = 0_u64;
    for _ in 0..count {
        sum = sum.wrapping_add(walk(memory, tables, pages.draw() << 12, &mut ()));
    }
    sum
}

/// Walks whose addresses depend on the result of the previous one.
fn serial<M: TableMemory>(memory: &M, tables: &Tables, count: u64) -> u64 {
    let mut pages = Pages::new(tables.pages);
    let mut last = 0;
    for _ in 0..count {
        // Always zero, because no page has such a high address, but the processor knows this only
        // after the walk.
        let nothing = last >> 51;
        last = walk(memory, tables, (pages.draw() << 12) + nothing, &mut ());
    }
    last
}

fn walk<M: TableMemory, O: Observer>(memory: &M, tables: &Tables, gva: u64, seen: &mut O) -> u64 {
    let access = Access::new(AccessKind::Read, Privilege::User);
    match x86::walk(memory, &tables.context, Gva(gva), access, seen) {
        Ok(translation) => translation.gpa.0,
        Err(_) => panic!("every page is mapped"),
    }
}

/// Counts the references.
struct Count(u64);

impl Observer for Count {
    fn reference(&mut self, _: Reference) {
        self.0 += 1;
    }
}

fn references_per_walk<M: TableMemory>(memory: &M, tables: &Tables) -> f64 {
    let mut pages = Pages::new(tables.pages);
    let mut count = Count(0);
    for _ in 0..WALKS {
        walk(memory, tables, pages.draw() << 12, &mut count);
    }
    count.0 as f64 / WALKS as f64
}

/// Measures chase and walks in turns, so that other load on the machine affects all of them
/// equally. Each has its own memory; otherwise they would load the caches for each other.
fn report(rounds: usize) {
    println!("ns for each walk: best (median) of {rounds} rounds; x: the chase's best and median");
    for pages in PAGES {
        let chase = Chase::new(pages);
        let [ahead, serially, searching] = [(); 3].map(|()| Tables::new(pages, 0));
        let elsewhere = Tables::new(pages, 1 << 40);
        let [pinned_ahead, pinned_serially] = [ahead.pinned(), serially.pinned()];
        let pinned_elsewhere = elsewhere.pinned();
        let searched = SearchedMemory(&searching.memory);
        let runs: [(&str, &dyn Fn() -> u64); 7] = [
            ("chase of 4 dependent loads", &|| chase.run(WALKS)),
            ("chase with a walk's arithmetic", &|| {
                chase.run_as_walk(WALKS)
            }),
            ("walk, address known ahead", &|| {
                independent(&pinned_ahead, &ahead, WALKS)
            }),
            ("walk, address from last walk", &|| {
                serial(&pinned_serially, &serially, WALKS)
            }),
            ("known ahead, other region", &|| {
                independent(&pinned_elsewhere, &elsewhere, WALKS)
            }),
            ("from last walk, other region", &|| {
                serial(&pinned_elsewhere, &elsewhere, WALKS)
            }),
            ("known ahead over GuestMemory", &|| {
                independent(&searched, &searching, WALKS)
            }),
        ];
        let mut times = runs.map(|_| Vec::new());
        for _ in 0..rounds {
            for ((_, run), times) in runs.iter().zip(&mut times) {
                times.push(nanoseconds(run));
            }
        }
        times
            .iter_mut()
            .for_each(|times| times.sort_by(f64::total_cmp));
        let references = references_per_walk(&pinned_ahead, &ahead);
        println!(
            "{} KiB of page tables, {references} references a walk",
            ahead.bytes() / 1024
        );
        let best_and_median = |times: &Vec<f64>| (times[0], times[times.len() / 2]);
        let (floor, floor_median) = best_and_median(&times[0]);
        for ((name, _), times) in runs.iter().zip(&times) {
            let (best, median) = best_and_median(times);
            let (x, x_median) = (best / floor, median / floor_median);
            println!("  {name:<30} {best:7.2} ({median:7.2})  {x:5.2} x ({x_median:5.2} x)");
        }
    }
}

fn nanoseconds(run: impl Fn() -> u64) -> f64 {
    let began = Instant::now();
    black_box(run());
    began.elapsed().as_nanos() as f64 / WALKS as f64
}

fn walks(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("4-level walk");
    group.throughput(Throughput::Elements(1)).sample_size(20);
    group
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1));
    for pages in PAGES {
        let (tables, chase) = (Tables::new(pages, 0), Chase::new(pages));
        let pinned = tables.pinned();
        let searched = SearchedMemory(&tables.memory);
        let size = format!("{} KiB", tables.bytes() / 1024);
        type Run<'a> = (&'a str, &'a dyn Fn(u64) -> u64);
        let runs: [Run<'_>; 4] = [
            ("chase", &|count| chase.run(count)),
            ("pinned", &|count| independent(&pinned, &tables, count)),
            ("pinned, serial", &|count| serial(&pinned, &tables, count)),
            ("searched", &|count| independent(&searched, &tables, count)),
        ];
        for (name, run) in runs {
            group.bench_function(BenchmarkId::new(name, &size), |bencher| {
                bencher.iter_custom(|count| {
                    let began = Instant::now();
                    black_box(run(count));
                    began.elapsed()
                });
            });
        }
    }
}
