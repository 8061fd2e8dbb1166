//! Why a run ended early.

use crate::cpu::exception::Vector;

/// Why a [run](crate::Cpu::run) ended although the guest would have continued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StopReason {
    /// The next instruction is at this linear address, one of
    /// [`Cpu::set_stops`](crate::Cpu::set_stops).
    Address(u64),
    /// The guest has accessed memory that is [watched](crate::Cpu::watch).
    Watch {
        /// The linear address of the access, as far as it lies on one page.
        linear: u64,
        /// The guest-physical address of the access.
        gpa: u64,
        /// Length of the access in bytes.
        length: u64,
        /// Whether the access was a write.
        write: bool,
    },
    /// A device has written to watched guest-physical memory, as
    /// [`Mmio::take_written`](crate::Mmio::take_written) reported.
    DeviceWrite {
        /// The guest-physical start address of the write.
        gpa: u64,
        /// Length of the write in bytes.
        length: u64,
    },
    /// The next instruction raises an exception, one of
    /// [`Cpu::set_exception_stops`](crate::Cpu::set_exception_stops).
    Exception {
        /// The exception vector.
        vector: Vector,
        /// The error code, for the vectors that push one.
        error: Option<u16>,
        /// The linear address that could not be accessed, for page faults.
        address: Option<u64>,
    },
    /// The next instruction is a system call: see
    /// [`Cpu::set_system_call_stops`](crate::Cpu::set_system_call_stops).
    SystemCall {
        /// The vector of INT n; `None` for SYSCALL and SYSENTER.
        vector: Option<u8>,
    },
    /// The guest has executed CPUID with the leaf of
    /// [`Cpu::set_marker_stops`](crate::Cpu::set_marker_stops).
    Marker {
        /// ECX before the instruction.
        subleaf: u32,
    },
    /// User code has read the time-stamp counter: see
    /// [`Cpu::set_clock_stops`](crate::Cpu::set_clock_stops).
    Clock,
}
