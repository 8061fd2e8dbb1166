//! Triggers the fault named on the command line.
#![no_std]
#![no_main]

use core::hint::black_box;
use core::ptr::with_exposed_provenance;

use unikernel::{ExitCode, command_line, println};

unikernel::image!(main);

fn main() -> ExitCode {
    println!("told to: {}", command_line());
    match command_line() {
        "return" => return ExitCode::from(7),
        "fail" => return ExitCode::from(Err::<(), _>("no luck")),
        "panic" => panic!("on purpose"),
        "index" => println!("{}", [1, 2, 3][black_box(3)]),
        "null" => {
            // SAFETY: deliberately unsound: the address is unmapped, to demonstrate a page fault.
            let value = unsafe { black_box(with_exposed_provenance::<u64>(8)).read_volatile() };
            println!("{value}");
        }
        "stack" => println!("{}", overflow_stack(1)),
        "instruction" => {
            // SAFETY: UD2 only raises an exception, which ends the guest.
            unsafe { core::arch::asm!("ud2") };
        }
        _ => println!("nothing to do"),
    }
    ExitCode::SUCCESS
}

#[expect(unconditional_recursion, reason = "until the stack is full")]
fn overflow_stack(level: u64) -> u64 {
    black_box([level; 32])[7] + overflow_stack(black_box(level + 1))
}
