//! Reads the clock in a loop, to measure a function call that replaces a system call.
#![no_std]
#![no_main]

use core::hint::black_box;

use unikernel::println;
use unikernel::time::Instant;

unikernel::image!(main);

fn main() {
    let ask: fn() -> Instant = black_box(Instant::now);
    let mut last = ask();
    println!("begin");
    for _ in 0..2_000_000 {
        let now = ask();
        assert!(now >= last);
        last = now;
    }
    println!("end");
}
