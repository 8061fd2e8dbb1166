//! Handles CPU exceptions by reporting where they occurred and shutting the guest down.
#![expect(unsafe_code, reason = "where the processor enters")]

use core::arch::global_asm;

use crate::descriptors::install_handlers;
use crate::exit::{ExitCode, exit};
use crate::processor::fault_address;

/// Installs the exception handlers.
pub(crate) fn install() {
    // SAFETY: the entry points below are consecutive.
    unsafe { install_handlers(0, EXCEPTIONS, &raw const unikernel_exceptions) };
}

/// The stack frame that the CPU and the entry stub push for an exception.
#[repr(C)]
#[derive(Debug)]
struct Frame {
    vector: u64,
    error: u64,
    rip: u64,
    cs: u64,
    rflags: u64,
    rsp: u64,
    ss: u64,
}

extern "C" fn report(frame: &Frame) -> ! {
    let Frame {
        rip, error, rsp, ..
    } = *frame;
    let vector = frame.vector as usize;
    let name = NAMES.get(vector).copied().unwrap_or("exception");
    if vector == PAGE_FAULT {
        let address = fault_address();
        // Guess the cause from the address. The main stack lies just above the unmapped low 2 MiB,
        // so a stack overflow faults in that range.
        let hint = match address {
            0..0x1000 => ", a null pointer",
            _ if address < UNMAPPED_END && rsp < UNMAPPED_END + 0x1000 => ", the stack is full",
            #[cfg(feature = "threads")]
            _ if crate::guard::is_guard(address) => {
                ", a thread's stack is full: `thread::Builder` gives more"
            }
            _ => "",
        };
        println!("\n{name} at {rip:#x}: address {address:#x}{hint}, error {error:#x}");
    } else {
        println!("\n{name} (vector {vector}) at {rip:#x}, error {error:#x}");
    }
    exit(ExitCode::FAULT)
}

// One entry for each vector. Some exceptions push an error code (SDM volume 3, table 7-1); for the
// others the entry point pushes a zero.
global_asm!(
    r#"
    .pushsection .text.unikernel_exceptions, "ax", @progbits
    .balign 16
    .globl unikernel_exceptions
    unikernel_exceptions:
    .irp vector, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
    .balign 16
    .if (0x60227d00 >> \vector) & 1
    .else
    push 0
    .endif
    push \vector
    jmp 1f
    .endr
    1:
    cld
    mov rdi, rsp
    and rsp, -16
    call {report}
    .popsection
    "#,
    report = sym report,
);

unsafe extern "C" {
    /// The first of the consecutive exception entry stubs.
    static unikernel_exceptions: u8;
}

const EXCEPTIONS: usize = 32;
const PAGE_FAULT: usize = 14;
/// No address below this is mapped.
const UNMAPPED_END: u64 = 0x20_0000;

const NAMES: [&str; 20] = [
    "division by zero",
    "debug exception",
    "non-maskable interrupt",
    "breakpoint",
    "overflow",
    "out of bounds",
    "invalid instruction",
    "no floating-point unit",
    "double fault",
    "coprocessor overrun",
    "invalid task state",
    "segment not present",
    "stack fault",
    "general protection fault",
    "page fault",
    "reserved exception",
    "floating-point error",
    "misaligned access",
    "machine check",
    "SIMD floating-point error",
];
