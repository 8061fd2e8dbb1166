//! The smallest image: it prints a line.
#![no_std]
#![no_main]

use unikernel::println;

unikernel::image!(main);

fn main() {
    println!("hello from a unikernel");
}
