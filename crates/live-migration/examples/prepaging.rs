//! Counts how often a guest waits for a page during post-copy migration, for each prepaging order
//! and for programs with different memory access patterns.
//!
//! The programs run here, on an array that records the accessed pages. The link, the guest's speed
//! and the cost of a fault are the constants below. Each cell is the share of accessed pages that
//! the guest had to request.
//!
//! ```console
//! cargo run --release -p live-migration --example prepaging
//! ```
#![expect(clippy::print_stdout, reason = "its purpose")]

use std::cell::RefCell;

use live_migration::{PageSet, Prepager, Prepaging};

/// The array's size in pages: 32 MiB of 8-byte numbers.
const PAGES: u64 = (LEN / WORDS) as u64;
const WORDS: usize = 512;
const LEN: usize = 8192 * WORDS;

/// Costs in nanoseconds: accessing one number, sending a page at 1 Gbit/s, and fetching a requested
/// page.
const WORK: u64 = 10;
const PAGE: u64 = 33_000;
const FAULT: u64 = 100_000;

/// An array that records which pages are accessed, in order, and for how long.
struct Memory {
    numbers: Vec<u64>,
    trace: RefCell<Vec<(u64, u64)>>,
}

impl Memory {
    fn new() -> Self {
        let mut random = 1_u64;
        let numbers = (0..LEN).map(|_| seeded_rng::xorshift64(&mut random));
        Self {
            numbers: numbers.collect(),
            trace: RefCell::default(),
        }
    }

    fn record_access(&self, index: usize) {
        let page = (index / WORDS) as u64;
        let mut trace = self.trace.borrow_mut();
        match trace.last_mut() {
            Some((last, time)) if *last == page => *time += WORK,
            _ => trace.push((page, WORK)),
        }
    }

    fn get(&self, index: usize) -> u64 {
        self.record_access(index);
        self.numbers[index]
    }

    fn set(&mut self, index: usize, number: u64) {
        self.record_access(index);
        self.numbers[index] = number;
    }
}

/// Sums three quarters of the array, from the end.
fn scan_down(memory: &mut Memory) {
    let sum = (LEN / 4..LEN)
        .rev()
        .fold(0, |sum: u64, index| sum.wrapping_add(memory.get(index)));
    memory.set(LEN - 1, sum);
}

/// Merges two sorted runs into the other half.
fn merge(memory: &mut Memory) {
    let (quarter, half) = (LEN / 4, LEN / 2);
    memory.numbers[..quarter].sort_unstable();
    memory.numbers[quarter..half].sort_unstable();
    let (mut a, mut b) = (0, quarter);
    for out in half..LEN {
        let first = b == half || a < quarter && memory.get(a) <= memory.get(b);
        let from = if first { &mut a } else { &mut b };
        let number = memory.get(*from);
        *from += 1;
        memory.set(out, number);
    }
}

/// Quicksort, which partitions from both ends. The recursion stops at about page granularity.
fn quicksort(memory: &mut Memory) {
    let mut ranges = vec![(0, LEN)];
    while let Some((start, end)) = ranges.pop().filter(|(start, end)| end - start > WORDS) {
        let pivot = memory.get(start.midpoint(end));
        let (mut low, mut high) = (start, end - 1);
        loop {
            while memory.get(low) < pivot {
                low += 1;
            }
            while memory.get(high) > pivot {
                high -= 1;
            }
            if low >= high {
                break;
            }
            let (a, b) = (memory.get(low), memory.get(high));
            memory.set(low, b);
            memory.set(high, a);
            (low, high) = (low + 1, high - 1);
        }
        ranges.extend([(high + 1, end), (start, high + 1)]);
    }
}

/// Multiplies some matrix rows by all columns, so one operand has a stride of one row.
fn multiply_matrix(memory: &mut Memory) {
    let (size, out) = (1024, LEN / 2);
    for row in 0..2 {
        for column in 0..size {
            let products = (0..size).map(|k| {
                memory
                    .get(row * size + k)
                    .wrapping_mul(memory.get((k + 2) * size + column))
            });
            let sum = products.fold(0, u64::wrapping_add);
            memory.set(out + row * size + column, sum);
        }
    }
}

/// Pops the smallest numbers from a binary heap.
fn pop_heap(memory: &mut Memory) {
    memory.numbers.sort_unstable();
    for end in (LEN - 60_000..LEN).rev() {
        let (last, mut at) = (memory.get(end), 0);
        loop {
            let child = 2 * at + 1;
            if child + 1 >= end {
                break;
            }
            let right = memory.get(child + 1) < memory.get(child);
            let child = child + usize::from(right);
            if memory.get(child) >= last {
                break;
            }
            let number = memory.get(child);
            memory.set(at, number);
            at = child;
        }
        memory.set(at, last);
    }
}

/// Performs a hash join, which reads the input sequentially and the hash table randomly.
fn hash_join(memory: &mut Memory) {
    for index in 0..LEN / 8 {
        let key = memory.get(index);
        let bucket = LEN / 2 + usize::try_from(key % (LEN as u64 / 2)).unwrap_or(0);
        let found = memory.get(bucket);
        memory.set(LEN / 8 + index, found);
    }
}

/// Simulates post-copy for `trace`, and returns the number of page requests divided by the number
/// of distinct pages accessed.
fn simulate_fault_ratio(trace: &[(u64, u64)], policy: Prepaging, around: u32) -> f64 {
    let (mut left, mut here) = (PageSet::full(PAGES), PageSet::new(PAGES));
    let mut touched = PageSet::new(PAGES);
    let mut prepager = Prepager::new(policy, around);
    let (mut now, mut asked) = (0, 0_u64);
    // The pages in transit, and the time of arrival.
    let (mut coming, mut arrives) = (Vec::new(), 0);
    for &(page, work) in trace {
        touched.insert(page);
        loop {
            while arrives <= now && !(left.is_empty() && coming.is_empty()) {
                coming.drain(..).for_each(|range| here.insert_range(range));
                coming = prepager.take(&mut left, 16);
                arrives += coming
                    .iter()
                    .map(|range| u64::from(range.count))
                    .sum::<u64>()
                    * PAGE;
            }
            if here.contains(page) {
                break;
            }
            asked += 1;
            let pages = prepager.ask(page, &mut left);
            if pages.is_empty() {
                // The page is already in transit.
                now = arrives;
            } else {
                let count = pages
                    .iter()
                    .map(|range| u64::from(range.count))
                    .sum::<u64>();
                now += FAULT + count * PAGE;
                arrives += count * PAGE;
                pages.into_iter().for_each(|range| here.insert_range(range));
            }
        }
        now += work;
    }
    asked as f64 / touched.len() as f64
}

fn main() {
    type Program = fn(&mut Memory);
    let programs: [(&str, Program); 6] = [
        ("scan down", scan_down),
        ("merge", merge),
        ("quicksort", quicksort),
        ("matrix", multiply_matrix),
        ("heap", pop_heap),
        ("hash join", hash_join),
    ];
    let bubble = |pivots| Prepaging::Bubble { pivots };
    let policies = [
        ("forward", Prepaging::ForwardFrom, 0),
        ("sequential", Prepaging::Sequential, 0),
        ("forward, 15 around", Prepaging::ForwardFrom, 15),
        ("1 pivot, 15 around", bubble(1), 15),
        ("2 pivots", bubble(2), 0),
        ("8 pivots", bubble(8), 0),
        ("8 pivots, 15 around", bubble(8), 15),
        ("16 pivots, 15 around", bubble(16), 15),
    ];
    let traces = programs.map(|(name, run)| {
        let mut memory = Memory::new();
        run(&mut memory);
        (name, memory.trace.into_inner())
    });
    print!("{:22}", "waits, % of pages");
    traces.iter().for_each(|(name, _)| print!("{name:>10}"));
    println!("{:>12}", "of forward");
    let rows = policies.map(|(name, policy, around)| {
        let shares = traces
            .each_ref()
            .map(|(_, trace)| simulate_fault_ratio(trace, policy.clone(), around));
        (name, shares)
    });
    for (name, shares) in &rows {
        print!("{name:22}");
        shares
            .iter()
            .for_each(|share| print!("{:>10.1}", share * 100.0));
        let logs = shares
            .iter()
            .zip(&rows[0].1)
            .map(|(share, forward)| (share / forward).ln());
        println!("{:>12.2}", (logs.sum::<f64>() / shares.len() as f64).exp());
    }
    println!(
        "Published for post-copy: 17 to 57 % of page faults wait for the network, and fewer with \
         several pivots.\nThe programs here are single loops, most of which access \
         their pages in order."
    );
}
