//! Runs a program for Linux from the machine's initial RAM disk: see `unikernel::linux`.
#![no_std]
#![no_main]

use unikernel::ExitCode;
use unikernel::heap::Pools;

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() -> ExitCode {
    unikernel::linux::run(&HEAP)
}
