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
    for change in [thread::yield_now as fn(), yield_with_fpu_state] {
        let other = thread::spawn(move || switch_repeatedly(change));
        println!("begin");
        switch_repeatedly(change);
        println!("end");
        other.join().unwrap();
    }
}

fn switch_repeatedly(change: fn()) {
    for _ in 0..100_000 {
        change();
    }
}

/// Also saves the floating-point state, as a general-purpose kernel must.
fn yield_with_fpu_state() {
    #[repr(align(16))]
    struct State([u8; 512]);
    let mut state = State([0; 512]);
    // SAFETY: the buffer has 512 bytes and is aligned to 16, and every 64-bit processor has FXSAVE.
    unsafe { _fxsave64(state.0.as_mut_ptr()) };
    thread::yield_now();
    // SAFETY: the buffer holds the state that FXSAVE stored above.
    unsafe { _fxrstor64(state.0.as_ptr()) };
}
