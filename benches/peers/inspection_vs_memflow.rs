//! Compares `AddressSpace` with memflow, on 4-level tables in the shape of a Linux process. A
//! listing is also compared with a plain recursion, over guest memory and over a slice that nobody
//! can change. A read is also compared with its copy alone.

use std::hint::black_box;

use cpu_time::{median, thread_time};
use guest_paging::x86::{ControlRegisters, Efer};
use guest_paging::{AddressSpace, Gpa, Gva, PinnedMemory, Rights, TableMemory};
use memflow::architecture::x86::x64;
use memflow::connector::MappedPhysicalMemory;
use memflow::mem::{MemoryMap, MemoryView, VirtualDma, VirtualTranslate};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const ROUNDS: usize = 21;
const MEMORY: usize = 64 << 20;
/// Tables lie below this address, and data above it.
const DATA: u64 = 8 << 20;
const ADDRESS: u64 = 0x000f_ffff_ffff_f000;
const ROOT: u64 = 0x1000;
const HEAP: u64 = 0x5555_0000_0000;
const HEAP_PAGES: u64 = 8192;
const LOOKUPS: u64 = 4096;

fn main() {
    println!("ns per address, read or listed page, medians of {ROUNDS} alternating rounds");
    for (shape, image) in [("dense", dense_process()), ("sparse", sparse_process())] {
        compare(shape, &image.bytes);
    }
}

struct Image {
    bytes: Vec<u8>,
    next_table: u64,
}

impl Image {
    /// Has a heap of scattered frames, and a kernel that maps all memory with large pages.
    fn new() -> Self {
        let mut image = Self {
            bytes: vec![0; MEMORY],
            next_table: ROOT + 0x1000,
        };
        for (at, byte) in image.bytes.iter_mut().enumerate().skip(DATA as usize) {
            *byte = (at >> 12) as u8;
        }
        for page in 0..HEAP_PAGES {
            image.map(HEAP + (page << 12), 1, frame(page) | 0x67);
        }
        for gpa in (0..MEMORY as u64).step_by(2 << 20) {
            image.map(0xffff_8880_0000_0000 + gpa, 2, gpa | 0xe3);
        }
        image
    }

    fn map(&mut self, gva: u64, leaf_level: u32, leaf: u64) {
        let slot = |table: u64, level: u32| table + (gva >> (9 * level) & 0xff8);
        let mut table = ROOT;
        for level in (leaf_level + 1..=4).rev() {
            if load(&self.bytes, slot(table, level)) == 0 {
                self.store(slot(table, level), self.next_table | 0x67);
                self.next_table += 0x1000;
            }
            table = load(&self.bytes, slot(table, level)) & ADDRESS;
        }
        self.store(slot(table, leaf_level), leaf);
    }

    fn store(&mut self, at: u64, entry: u64) {
        self.bytes[at as usize..][..8].copy_from_slice(&entry.to_le_bytes());
    }
}

/// A further 256 MiB, of which every page is present.
fn dense_process() -> Image {
    let mut image = Image::new();
    for page in 0..1 << 16 {
        image.map(0x7f00_0000_0000 + (page << 12), 1, frame(page) | 0x67);
    }
    image
}

/// A further 200 libraries, of which a scattered tenth is present.
fn sparse_process() -> Image {
    let mut image = Image::new();
    for page in (0..200 * 512).filter(|&page| scatter(page).is_multiple_of(10)) {
        image.map(0x7f00_0000_0000 + (page << 12), 1, frame(page) | 0x25);
    }
    image
}

fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24
}

fn frame(page: u64) -> u64 {
    DATA + ((page * 7919 % 8192) << 12)
}

fn load(memory: &[u8], at: u64) -> u64 {
    u64::from_le_bytes(memory[at as usize..][..8].try_into().unwrap())
}

/// What a listing keeps of each page.
#[derive(Debug, PartialEq)]
struct Page {
    gva: u64,
    gpa: u64,
    size: u64,
    is_writable: bool,
}

/// A table that a recursion has reached.
#[derive(Clone, Copy)]
struct Visit {
    table: u64,
    level: u32,
    base: u64,
    flags: u64,
}

const FROM_ROOT: Visit = Visit {
    table: ROOT,
    level: 4,
    base: 0,
    flags: !0,
};

/// `entries` returns the entries of the table at an address.
fn recurse<E: Iterator<Item = u64>>(
    entries: &impl Fn(u64) -> E,
    visit: Visit,
    pages: &mut Vec<Page>,
) {
    let size = 1 << (3 + 9 * visit.level);
    for (index, entry) in (0..).zip(entries(visit.table)) {
        if entry & 1 == 0 {
            continue;
        }
        let base = visit.base + index * size;
        let flags = entry & visit.flags;
        if visit.level == 1 || entry & 0x80 != 0 {
            pages.push(Page {
                gva: ((base << 16).cast_signed() >> 16).cast_unsigned(),
                gpa: entry & ADDRESS & !(size - 1),
                size,
                is_writable: flags & 2 != 0,
            });
        } else {
            let child = Visit {
                table: entry & ADDRESS,
                level: visit.level - 1,
                base,
                flags,
            };
            recurse(entries, child, pages);
        }
    }
}

fn guest_memory(image: &[u8]) -> GuestMemoryMmap {
    let ram = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY)]).unwrap();
    ram.write_slice(image, GuestAddress(0)).unwrap();
    ram
}

/// Each engine has its own copy of the memory, so that none warms the caches for another.
fn compare(shape: &str, image: &[u8]) {
    let ram = guest_memory(image);
    let registers = ControlRegisters {
        cr0: 1 << 31 | 1,
        cr3: ROOT,
        cr4: 1 << 5,
        efer: Efer::LongMode,
    };
    // A debugger learns the paging mode at run time.
    let ours = black_box(AddressSpace::x86(&ram, &registers));

    let copy = image.to_vec();
    let mut map = MemoryMap::new();
    map.push(0.into(), &copy[..]);
    let physical = MappedPhysicalMemory::with_info(map);
    let mut peer = VirtualDma::new(physical, x64::ARCH, x64::new_translator(ROOT.into()));

    let recursions_ram = guest_memory(image);
    let pinned = &PinnedMemory::new(&recursions_ram).unwrap();
    let guests_entries =
        |table| (0..512).map(move |index| pinned.load_u64(Gpa(table + 8 * index)).unwrap());
    let slices_entries = |table| {
        let (entries, _) = image[table as usize..][..4096].as_chunks();
        entries.iter().copied().map(u64::from_le_bytes)
    };

    let mut listed = Vec::new();
    let mut recursed_in_slice = Vec::new();
    let mut recursed = Vec::new();
    let mut peers_bytes = 0;
    let [our_time, peers_time, plain_time, slice_time] = alternate([
        &mut || {
            listed.clear();
            for page in ours.mappings(..) {
                let page = page.unwrap();
                listed.push(Page {
                    gva: page.address.0,
                    gpa: page.gpa.0,
                    size: page.page_size,
                    is_writable: page.rights.contains(Rights::KERNEL_WRITE),
                });
            }
        },
        &mut || {
            peers_bytes = peer
                .virt_translation_map_vec()
                .iter()
                .map(|run| run.size)
                .sum()
        },
        &mut || {
            recursed.clear();
            recurse(&guests_entries, FROM_ROOT, &mut recursed);
        },
        &mut || {
            recursed_in_slice.clear();
            recurse(&slices_entries, FROM_ROOT, &mut recursed_in_slice);
        },
    ]);
    assert!(listed == recursed && listed == recursed_in_slice);
    assert_eq!(
        peers_bytes,
        listed.iter().map(|page| page.size).sum::<u64>()
    );
    let count = listed.len() as f64;
    println!(
        "list a {shape} process: ours {:.2}, memflow {:.2}, recursion {:.2}, slice {:.2}",
        our_time / count,
        peers_time / count,
        plain_time / count,
        slice_time / count
    );
    // The other cases use only the heap, which both shapes have.
    if shape != "dense" {
        return;
    }

    let pages = |among: u64| (0..LOOKUPS).map(move |lookup| scatter(lookup) % among);
    let per_lookup = |time: f64| time / LOOKUPS as f64;
    let times = alternate([
        &mut || {
            for page in pages(HEAP_PAGES - 16) {
                let found = ours.translate(Gva(HEAP + (page << 12))).unwrap();
                assert_eq!(found.gpa.0, frame(page));
            }
        },
        &mut || {
            for page in pages(HEAP_PAGES - 16) {
                let found = peer.virt_to_phys((HEAP + (page << 12)).into()).unwrap();
                assert_eq!(found.address().to_umem(), frame(page));
            }
        },
    ]);
    let [our_time, peers_time] = times.map(per_lookup);
    println!("translate: ours {our_time:.1}, memflow {peers_time:.1}");

    // Scattered reads wait for memory. Those within a few pages hit the processor's caches.
    for (spread, among) in [("scattered", HEAP_PAGES - 16), ("cached", 16)] {
        for (size, len) in [("64 bytes", 64), ("4 KiB", 4096), ("64 KiB", 65536)] {
            let [mut our_bytes, mut peers_bytes, mut copied] = [(); 3].map(|()| vec![0; len]);
            let addresses = || pages(among).map(|page| HEAP + (page << 12));
            let times = alternate([
                &mut || addresses().for_each(|at| ours.read(Gva(at), &mut our_bytes).unwrap()),
                &mut || {
                    for at in addresses() {
                        peer.read_raw_into(at.into(), &mut peers_bytes).unwrap();
                    }
                },
                &mut || {
                    for first in pages(among) {
                        for (page, part) in (first..).zip(copied.chunks_mut(4096)) {
                            part.copy_from_slice(&image[frame(page) as usize..][..part.len()]);
                        }
                        black_box(&mut copied);
                    }
                },
            ]);
            assert!(our_bytes == copied && peers_bytes == copied);
            let [ours, peer, copy] = times.map(per_lookup);
            println!("read {size}, {spread}: ours {ours:.1}, memflow {peer:.1}, copy {copy:.1}");
        }
    }
}

/// Returns the median time of each engine in nanoseconds.
fn alternate<const N: usize>(mut engines: [&mut dyn FnMut(); N]) -> [f64; N] {
    let mut times = [const { Vec::new() }; N];
    for _ in 0..ROUNDS {
        for (engine, times) in engines.iter_mut().zip(&mut times) {
            let start = thread_time();
            engine();
            times.push((thread_time() - start) * 1e9);
        }
    }
    times.map(|mut times| median(&mut times))
}
