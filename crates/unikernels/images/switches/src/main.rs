//! Measures context switches between two threads: first saving only callee-saved registers, then
//! also the unused floating-point state.
#![no_std]
#![no_main]

extern crate alloc;

use core::arch::x86_64::{_fxrstor64, _fxsave64};

use unikernel::heap::Pools;
use unikernel::{println, thread};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() {
    for change in [thread::yield_now as fn(), save_everything] {
        let other = thread::spawn(move || turns(change));
        println!("begin");
        turns(change);
        println!("end");
        other.join().unwrap();
    }
}

fn turns(change: fn()) {
    for _ in 0..100_000 {
        change();
    }
}

/// Also saves the floating-point state, as a general-purpose kernel must.
fn save_everything() {
    #[repr(align(16))]
    struct State([u8; 512]);
    let mut state = State([0; 512]);
    // SAFETY: 512 bytes, aligned to 16; every 64-bit processor has the instruction.
    unsafe { _fxsave64(state.0.as_mut_ptr()) };
    thread::yield_now();
    // SAFETY: what was saved above.
    unsafe { _fxrstor64(state.0.as_ptr()) };
}
