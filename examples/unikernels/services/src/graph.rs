//! Graph workloads; the caller stores the edges.

use alloc::vec;
use core::mem::swap;

/// The targets of a vertex's outgoing edges.
pub type Neighbours = [u32; 16];

/// Propagates ranks along all edges for several iterations. Ranks stay in memory.
pub fn passes(vertices: usize, neighbours: &dyn Fn(usize) -> Neighbours) -> u64 {
    let mut ranks = vec![1_u32; vertices].into_boxed_slice();
    let mut next = ranks.clone();
    for _ in 0..8 {
        next.fill(1);
        for (vertex, rank) in ranks.iter().enumerate() {
            for neighbour in neighbours(vertex) {
                let place = &mut next[neighbour as usize];
                *place = place.wrapping_add(rank / EDGES);
            }
        }
        swap(&mut ranks, &mut next);
    }
    ranks.iter().map(|&rank| u64::from(rank)).sum()
}

/// A random walk with occasional jumps.
pub fn random_walk(vertices: usize, neighbours: &dyn Fn(usize) -> Neighbours) -> u64 {
    let (mut random, mut vertex, mut sum) = (1_u64, 0, 0);
    for _ in 0..20_000 {
        // A linear congruential generator with Knuth's constants.
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let choice = (random >> 33) as usize;
        vertex = match choice % 8 {
            0 => choice / 8 % vertices,
            _ => neighbours(vertex)[choice / 8 % EDGES as usize] as usize,
        };
        sum += vertex as u64;
    }
    sum
}

/// The number of outgoing edges of each vertex.
const EDGES: u32 = 16;
