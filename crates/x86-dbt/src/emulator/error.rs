//! Errors of the emulator's methods.

use std::io;

use super::{Exit, MemoryFault};
use crate::cpu::exception::Vector;

/// An error from the emulator: a request was rejected, or a called function did not return. A
/// rejected request changes nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The host could not allocate a resource.
    #[error("the host refused to create the emulator: {0}; {advice}", advice = advice(.0))]
    Host(#[source] io::Error),
    /// The memory limit is not supported.
    #[error("invalid memory limit {0:#x}; use a multiple of 4 KiB, up to 512 GiB")]
    InvalidLimit(u64),
    /// A range is empty, or does not consist of whole pages.
    #[error("{size:#x} bytes at {address:#x} are not whole pages; round both to 4 KiB")]
    Unaligned {
        /// The first address.
        address: u64,
        /// The size in bytes.
        size: u64,
    },
    /// A range is outside the guest's address space.
    #[error(
        "{size:#x} bytes at {address:#x} are not addressable; use addresses below 4 GiB in 32-bit \
         mode, and canonical 48-bit ones in 64-bit mode"
    )]
    OutOfRange {
        /// The first address.
        address: u64,
        /// The size in bytes.
        size: u64,
    },
    /// The range contains this address, which is already mapped.
    #[error("{0:#x} is already mapped; unmap it first")]
    AlreadyMapped(u64),
    /// The range contains this address, which is not mapped.
    #[error("{0:#x} is not mapped; map it first")]
    Unmapped(u64),
    /// Mapping this many bytes would exceed the memory limit, or no free address range is large
    /// enough.
    #[error("no room for {0:#x} more bytes; unmap memory, or raise the memory limit")]
    OutOfMemory(u64),
    /// There is not enough mapped memory below this stack pointer to set up a call.
    #[error("no stack is mapped below {0:#x}; call `map_stack`, or set RSP")]
    NoStack(u64),
    /// This address or argument does not fit in the guest's registers.
    #[error("{0:#x} does not fit in a register; pass a wider argument as two, low half first")]
    TooWide(u64),
    /// The snapshot belongs to another emulator.
    #[error("the snapshot is another emulator's; restore it there")]
    InvalidSnapshot,
    /// The run ended before the [called](super::Emulator::call) function returned.
    #[error("the function did not return: {exit}, with RIP at {rip:#x}")]
    NoReturn {
        /// Why the run ended.
        exit: Exit,
        /// The address of the next instruction.
        rip: u64,
    },
    /// The range contains this address, which is MMIO and has no contents.
    #[error("{0:#x} is mapped as MMIO; access your device directly")]
    Mmio(u64),
    /// The host memory at this address is null, or is not aligned to 16 bytes.
    #[error("the host memory at {0:#x} is null or unaligned; align it to 16 bytes")]
    UnalignedHostMemory(usize),
    /// The user modes have no system state of their own.
    #[error("the guest has no access to ring 0; use `Mode::Kernel32` or `Mode::Kernel64`")]
    UserMode,
    /// The processor would raise this exception for the request.
    #[error("the processor refuses this with {0:?}; check the value and the guest's tables")]
    Exception(Vector),
    /// The processor cannot access a table or a stack that the request needs.
    #[error("the processor failed at a {0}; map it with that permission")]
    Fault(MemoryFault),
    /// A hook took the snapshot after a write, or within a far transfer or a nested ENTER. That
    /// instruction cannot be restarted, so only the same hook call can restore the snapshot.
    #[error("the snapshot holds a partly executed instruction; stop the run, and take it then")]
    PartialInstruction,
    /// A stack cannot be placed anywhere, because SS has this base.
    #[error("the stack segment starts at {0:#x}; map a stack inside it, and set RSP")]
    StackSegment(u64),
}

fn advice(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => "close files, or raise the limit with `ulimit -n`",
        Some(libc::EPERM | libc::EACCES) => "allow this process to map executable memory",
        _ => "try a lower memory limit",
    }
}
