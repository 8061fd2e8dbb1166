//! Shows that preemption schedules threads that never yield.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::vec::Vec;
use core::hint::{black_box, spin_loop};
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use unikernel::heap::Pools;
use unikernel::{println, thread};

#[global_allocator]
static HEAP: Pools = Pools::new();

static ROUNDS: [AtomicU32; 3] = [const { AtomicU32::new(0) }; 3];
static STOP: AtomicBool = AtomicBool::new(false);

unikernel::image!(main);

fn main() {
    let threads: Vec<_> = ROUNDS
        .iter()
        .enumerate()
        .map(|(number, rounds)| thread::spawn(move || compute(number as u32, rounds)))
        .collect();
    while ROUNDS
        .iter()
        .any(|rounds| rounds.load(Ordering::Relaxed) < 3)
    {
        spin_loop();
    }
    STOP.store(true, Ordering::Relaxed);
    for thread in threads {
        let sum = thread.join().unwrap();
        println!("{sum}");
    }
}

/// Sums in floating-point registers and allocates, while others do the same with other numbers.
fn compute(number: u32, rounds: &AtomicU32) -> f64 {
    let expected = f64::from(number + 1) * 100_000.0;
    while !STOP.load(Ordering::Relaxed) {
        let mut sum = 0.0;
        for _ in 0..100_000 {
            sum += black_box(f64::from(number + 1));
        }
        let texts: Vec<_> = (0..10).map(|_| alloc::format!("{sum}")).collect();
        assert!(sum == expected && texts.iter().all(|text| text == &texts[0]));
        rounds.store(rounds.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
    expected
}
