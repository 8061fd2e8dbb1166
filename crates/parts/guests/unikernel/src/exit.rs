//! Shuts the guest down with an exit code, in the way that a process exits.
#![expect(unsafe_code, reason = "port accesses that end the guest")]

use core::fmt::Debug;
use core::panic::PanicInfo;

use crate::processor::{halt, out8, out32};

/// The exit code of the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitCode(u8);

impl ExitCode {
    /// The guest succeeded.
    pub const SUCCESS: Self = Self(0);
    /// The guest failed.
    pub const FAILURE: Self = Self(1);
    /// The guest panicked. `std` uses the same exit code.
    pub(crate) const PANIC: Self = Self(101);
    /// The CPU raised an exception. A shell reports the same exit code for SIGSEGV.
    pub(crate) const FAULT: Self = Self(139);
}

impl From<u8> for ExitCode {
    fn from(code: u8) -> Self {
        Self(code)
    }
}

impl From<()> for ExitCode {
    fn from((): ()) -> Self {
        Self::SUCCESS
    }
}

/// Converts `Ok` to `SUCCESS`. For `Err`, prints the error and returns `FAILURE`.
impl<E: Debug> From<Result<(), E>> for ExitCode {
    fn from(result: Result<(), E>) -> Self {
        match result {
            Ok(()) => Self::SUCCESS,
            Err(error) => {
                println!("Error: {error:?}");
                Self::FAILURE
            }
        }
    }
}

/// Shuts the guest down. The `machine` crate passes `code` on to the host. So does QEMU's
/// `isa-debug-exit` device at port 0xf4, which exits with `code * 2 + 1`. On other VMMs, the
/// machine is reset.
pub fn exit(code: ExitCode) -> ! {
    // SAFETY: a write to the debug exit port does not modify memory.
    unsafe { out32(DEBUG_EXIT, code.0.into()) };
    // SAFETY: the keyboard controller's reset command does not modify memory.
    unsafe { out8(KEYBOARD_CONTROLLER, PULSE_RESET) };
    halt()
}

/// Prints the location of the panic, and ends the guest.
pub fn panicked(panic: &PanicInfo<'_>) -> ! {
    println!("\n{panic}");
    exit(ExitCode::PANIC)
}

const DEBUG_EXIT: u16 = 0xf4;
const KEYBOARD_CONTROLLER: u16 = 0x64;
const PULSE_RESET: u8 = 0xfe;
