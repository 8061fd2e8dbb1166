//! The stub's machine code, assembled from `stub.s`, and the call sites from which seccomp allows
//! system calls.

use std::arch::global_asm;

use crate::stubs::frame::{RIP, TRAP};
use crate::stubs::layout::{
    CODE, HEADER, OBEYED, ORDERS, ORDERS_MASK, REFUSED, SCRIPT, SHARED, STOP, WINDOW,
};

global_asm!(
    include_str!("stub.s"),
    CODE = const CODE,
    SCRIPT = const SCRIPT,
    HEADER = const HEADER,
    ORDERS = const ORDERS,
    ORDERS_MASK = const ORDERS_MASK,
    SHARED = const SHARED,
    REFUSED = const REFUSED,
    OBEYED = const OBEYED,
    STOP = const STOP,
    SIGSYS = const libc::SIGSYS,
    SIGALRM = const libc::SIGALRM,
    TRAP = const TRAP,
    RIP = const RIP,
    EXIT_GROUP = const libc::SYS_exit_group,
    RT_SIGRETURN = const libc::SYS_rt_sigreturn,
);

unsafe extern "C" {
    static stubs_code: u8;
    static stubs_handler: u8;
    static stubs_told: u8;
    static stubs_ordered: u8;
    static stubs_returned: u8;
    static stubs_end: u8;
}

/// The address to which the stub jumps at each signal.
pub(crate) fn signal_handler_address() -> u64 {
    label_address(&raw const stubs_handler)
}

/// The address after each `syscall` instruction in the stub. Each site may make only its own system
/// calls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sites {
    /// The call site of [`STOP`], with which the stub reports a stop and waits for the VMM.
    /// [`STOP`]: the stub has stopped, and waits.
    pub(crate) told: u64,
    /// The call site of the VMM's commands: `mmap`, `munmap`, `arch_prctl` for the CPUID trap, and
    /// `prctl` for the RDTSC trap.
    pub(crate) ordered: u64,
    /// `rt_sigreturn`.
    pub(crate) returned: u64,
}

pub(crate) fn sites() -> Sites {
    Sites {
        told: label_address(&raw const stubs_told),
        ordered: label_address(&raw const stubs_ordered),
        returned: label_address(&raw const stubs_returned),
    }
}

/// Returns the address of a label in a stub process.
fn label_address(label: *const u8) -> u64 {
    let start = &raw const stubs_code;
    WINDOW + CODE + (label.addr() - start.addr()) as u64
}

/// Returns the stub's complete machine code.
pub(crate) fn stub_code_bytes() -> &'static [u8] {
    let start = &raw const stubs_code;
    let length = (&raw const stubs_end).addr() - start.addr();
    // SAFETY: the two labels mark the start and end of contiguous constant data.
    unsafe { std::slice::from_raw_parts(start, length) }
}
