//! Shows that preemption schedules threads that never yield, and loses no wake-up.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::vec::Vec;
use core::hint::{black_box, spin_loop};
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use unikernel::heap::Pools;
use unikernel::sync::Mutex;
use unikernel::time::Duration;
use unikernel::{command_line, println, thread};

#[global_allocator]
static HEAP: Pools = Pools::new();

static ROUNDS: [AtomicU32; 3] = [const { AtomicU32::new(0) }; 3];
static STOP: AtomicBool = AtomicBool::new(false);

unikernel::image!(main);

fn main() {
    match command_line() {
        "wake-before-park" => wake_before_park(),
        "spurious-wake" => spurious_wake(),
        _ => run_busy_threads(),
    }
}

/// Tests that a wake-up is not lost if it arrives while the thread is preempted, just before it
/// parks.
fn wake_before_park() {
    let waker = thread::waker();
    let other = thread::spawn(move || waker.wake());
    while !other.is_finished() {
        spin_loop();
    }
    thread::park();
    println!("woken");
}

/// Tests a spurious wake-up: the first of two threads that wait for a mutex is woken while the
/// mutex is still locked.
fn spurious_wake() {
    static COUNT: Mutex<u32> = Mutex::new(0);
    let guard = COUNT.lock().unwrap();
    let waiters = [true, false].map(|wakes_itself| {
        let waiter = thread::spawn(move || {
            if wakes_itself {
                thread::waker().wake();
            }
            *COUNT.lock().unwrap() += 1;
        });
        thread::sleep(Duration::from_millis(1));
        waiter
    });
    drop(guard);
    for waiter in waiters {
        waiter.join().unwrap();
    }
    println!("locked {} times", *COUNT.lock().unwrap());
}

fn run_busy_threads() {
    let threads: Vec<_> = ROUNDS
        .iter()
        .enumerate()
        .map(|(number, rounds)| thread::spawn(move || compute_until_stopped(number as u32, rounds)))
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

/// Sums in floating-point registers and allocates, while other threads do the same with different
/// values.
fn compute_until_stopped(number: u32, rounds: &AtomicU32) -> f64 {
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
