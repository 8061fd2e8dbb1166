//! Threads, locks, clocks and the allocator, as a program for `std` would use them.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use unikernel::heap::Pools;
use unikernel::sync::{Arc, Mutex};
use unikernel::thread;
use unikernel::time::{Duration, Instant};
use unikernel::{command_line, println};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() {
    if command_line() == "overflow" {
        let _ = thread::spawn(|| overflow_stack(1)).join();
    }
    let words = Arc::new(Mutex::new(BTreeMap::<String, usize>::new()));
    let counters: Vec<_> = (0..20)
        .map(|number| {
            let words = Arc::clone(&words);
            thread::spawn(move || {
                for round in 0..50 {
                    let mut words = words.lock().unwrap();
                    // Yield with the lock held, to force contention.
                    thread::yield_now();
                    *words.entry((round % 7).to_string()).or_default() += 1;
                }
                number
            })
        })
        .collect();
    let sum: usize = counters
        .into_iter()
        .map(|counter| counter.join().unwrap())
        .sum();
    let words = words.lock().unwrap();
    println!(
        "threads: {sum}, words: {}, {:?}",
        words.values().sum::<usize>(),
        words.get("6")
    );

    let began = Instant::now();
    let order = Arc::new(Mutex::new(Vec::new()));
    let sleepers: Vec<_> = [30, 10, 20]
        .into_iter()
        .map(|ms| {
            let order = Arc::clone(&order);
            thread::spawn(move || {
                thread::sleep(Duration::from_millis(ms));
                order.lock().unwrap().push(ms);
            })
        })
        .collect();
    for sleeper in sleepers {
        sleeper.join().unwrap();
    }
    let slept = began.elapsed().as_millis();
    println!("woken: {:?} after {slept} ms", order.lock().unwrap());

    // Allocate far more than the available memory in total, to check that freed blocks are reused.
    let mut largest = 0;
    for size in (1..2_000_000).step_by(40_000) {
        let block = alloc::vec![7_u8; size];
        largest = largest.max(block.iter().map(|&byte| usize::from(byte)).sum());
    }
    println!("largest: {}", largest / 7);
}

/// Recurses without end, to overflow the thread's stack.
fn overflow_stack(number: u64) -> u64 {
    let kept = core::hint::black_box([number; 64]);
    overflow_stack(number + 1) + kept[63]
}
