//! Benchmarks the allocator named on the command line with a server-like workload. Prints
//! nanoseconds per operation, and the bytes in use when memory runs out.
#![no_std]
#![no_main]

use core::alloc::{GlobalAlloc, Layout};

use unikernel::heap::{Buddy, Bump, Pools};
use unikernel::time::Instant;
use unikernel::{ExitCode, command_line, println};

static BUMP: Bump = Bump::new();
static BUDDY: Buddy = Buddy::new();
#[global_allocator]
static POOLS: Pools = Pools::new();

unikernel::image!(main);

/// Maximum number of live blocks.
const PLACES: usize = 8_192;
const CHANGES: usize = 200_000;

fn main() -> ExitCode {
    let heap: &dyn GlobalAlloc = match command_line() {
        "bump" => &BUMP,
        "pools" => &POOLS,
        "buddy" => &BUDDY,
        _ => {
            println!("bump, pools or buddy?");
            return ExitCode::FAILURE;
        }
    };
    let places = Layout::new::<[Option<Block>; PLACES]>();
    // SAFETY: the layout's size is not zero.
    let memory = unsafe { heap.alloc(places) }.cast::<[Option<Block>; PLACES]>();
    // SAFETY: the allocation fits the array, whose elements are written before they are read.
    let places = unsafe {
        memory.write([const { None }; PLACES]);
        &mut *memory
    };
    let mut load = Load { heap, random: 3 };
    let began = Instant::now();
    let mut changes = 0;
    // About 2 MiB are in use during this phase.
    while changes < CHANGES && load.allocate_or_free(&mut places[..PLACES / 4]) {
        changes += 1;
    }
    let ns = began.elapsed().as_nanos() as usize / changes;
    // Fill the empty slots, without freeing, until memory runs out.
    for place in places.iter_mut().filter(|place| place.is_none()) {
        *place = load.allocate();
        if place.is_none() {
            break;
        }
    }
    let used: usize = places
        .iter()
        .flatten()
        .map(|block| block.layout.size())
        .sum();
    println!("{changes} {ns} {used}");
    ExitCode::SUCCESS
}

struct Block {
    start: *mut u8,
    layout: Layout,
}

struct Load {
    heap: &'static dyn GlobalAlloc,
    random: usize,
}

impl Load {
    fn next(&mut self) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.random >> 33
    }

    /// Allocates a block: usually a few hundred bytes, and occasionally several pages.
    fn allocate(&mut self) -> Option<Block> {
        let choice = self.next();
        let size = match choice % 32 {
            0 => 4_096 + choice / 32 % 20_000,
            _ => 16 + choice / 32 % 1_000,
        };
        let layout = Layout::from_size_align(size, 8).ok()?;
        // SAFETY: the layout's size is not zero.
        let start = unsafe { self.heap.alloc(layout) };
        (!start.is_null()).then_some(Block { start, layout })
    }

    /// Picks a random slot, and frees its block or allocates one if the slot is empty. Returns
    /// `false` if out of memory.
    fn allocate_or_free(&mut self, places: &mut [Option<Block>]) -> bool {
        let place = self.next() % places.len();
        match places[place].take() {
            Some(block) => {
                // SAFETY: the block was allocated from this heap with this layout, and is no longer
                // used.
                unsafe { self.heap.dealloc(block.start, block.layout) };
                true
            }
            None => {
                places[place] = self.allocate();
                places[place].is_some()
            }
        }
    }
}
