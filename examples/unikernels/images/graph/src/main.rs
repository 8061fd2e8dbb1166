//! Traverses a graph whose edges are on the machine's disk and do not fit into memory: once with
//! the default page eviction policy, and once with an application-specific one.
//!
//! Each page has 64 vertices with 16 neighbours. Vertices with many incoming edges come first.
#![no_std]
#![no_main]

use example_unikernels_services::graph::{Neighbours, passes, random_walk};
use unikernel::heap::Pools;
use unikernel::paging::{self, PAGE, Paged, Pager, Resident};
use unikernel::virtio::VirtioError;
use unikernel::virtio::block::Disk;
use unikernel::{command_line, println};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() -> Result<(), VirtioError> {
    let frames = command_line()
        .split_whitespace()
        .find_map(|word| word.strip_prefix("frames="));
    let frames = frames.and_then(|frames| frames.parse().ok()).unwrap_or(256);
    let mut disk = Some(Disk::find(0)?);
    let walks = [passes, random_walk];
    for (walk, own) in walks
        .into_iter()
        .zip([Policy::LastLoaded, Policy::LeastPopular])
    {
        for policy in [Policy::Usual, own] {
            let edges = Edges {
                disk: disk.take().map_or_else(|| Disk::find(0), Ok)?,
                policy,
                last: 0,
            };
            let pages = edges.disk.sectors() as usize * 512 / PAGE;
            let graph = Graph(paging::map(pages, frames, edges));
            let result = walk(graph.vertices(), &|vertex| graph.neighbours(vertex));
            println!("{policy:?} {} {result}", graph.0.faults());
        }
    }
    Ok(())
}

/// The page eviction policy.
#[derive(Clone, Copy, Debug)]
enum Policy {
    /// Evicts a page that was not used recently.
    Usual,
    /// Evicts the page loaded last, which a cyclic scan will need last.
    LastLoaded,
    /// Evicts the page whose vertices have the fewest incoming edges.
    LeastPopular,
}

struct Edges {
    disk: Disk,
    policy: Policy,
    last: usize,
}

impl Pager for Edges {
    fn load(&mut self, page: usize, into: &mut [u8; PAGE]) {
        let read = self.disk.read((page * PAGE / 512) as u64, into);
        read.expect("the disk has the page");
        self.last = page;
    }

    fn save(&mut self, page: usize, _: &[u8; PAGE]) {
        unreachable!("nobody writes to page {page}");
    }

    fn evict(&mut self, resident: &mut Resident<'_>) -> usize {
        let own = match self.policy {
            Policy::Usual => None,
            Policy::LastLoaded => Some(self.last),
            Policy::LeastPopular => resident.pages().max(),
        };
        own.unwrap_or_else(|| resident.not_recently_used())
    }
}

struct Graph(Paged);

impl Graph {
    fn vertices(&self) -> usize {
        self.0.size() / size_of::<Neighbours>()
    }

    fn neighbours(&self, vertex: usize) -> Neighbours {
        assert!(vertex < self.vertices());
        let edges = self.0.as_ptr().cast::<Neighbours>();
        // SAFETY: `vertex` is within the mapping, and any bit pattern is a valid integer.
        unsafe { edges.add(vertex).read_volatile() }
    }
}
