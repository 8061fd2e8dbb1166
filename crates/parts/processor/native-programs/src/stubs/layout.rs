//! The memory layout of a stub process's own pages. Initially nothing else is mapped.
//!
//! ```text
//! WINDOW  image: ELF header, script, data | code        read and executed
//!         header | orders                               only read: the monitor writes them
//!         what the stub tells | stack of its signals    written
//! ```

/// Start address of the stub's pages. Address sanitizers, Go and Linux's own layouts do not use
/// this area.
pub(crate) const WINDOW: u64 = 0x4242_0000_0000;
/// The minimum distance between guest mappings and the stub's pages. It lets the seccomp filter
/// check only the upper 32 bits of an address, since a range of up to 4 GiB cannot span the gap.
pub(crate) const REACH: u64 = 1 << 32;

/// The offset of the script. This and the following offsets are relative to [`WINDOW`], where the
/// executable image starts.
pub(crate) const SCRIPT: u64 = 0x100;
pub(crate) const DATA: u64 = 0xa00;
pub(crate) const CODE: u64 = 0x1000;
pub(crate) const IMAGE_END: u64 = 0x2000;

/// The offset of the header that the VMM writes. Its words are, in order: whether to run guest
/// code, the FS and GS bases, the stack pointer for `rt_sigreturn`, the flags that the signal frame
/// does not restore, and whether the host has protection keys.
pub(crate) const HEADER: u64 = 0x13000;
/// The offset of the words that the VMM publishes for guest code to read.
pub(crate) const WORDS: u64 = HEADER + 64;
pub(crate) const ORDERS: u64 = 0x14000;
pub(crate) const ORDERS_END: u64 = 0x18000;
/// The offset of the status that the stub writes at each stop. Its words are, in order: the signal,
/// the address of the signal frame, the FS and GS bases, the DS, ES, FS and GS selectors, and the
/// last byte of an INT3 or INTO instruction.
pub(crate) const SHARED: u64 = 0x20000;
pub(crate) const STACK: u64 = 0x21000;
pub(crate) const SHARED_END: u64 = 0x30000;

/// The size in bytes of an encoded system call in the script or the command list. It consists of
/// the call's number, six arguments, and the required result.
pub(crate) const CALL: u64 = 64;
/// The mask that reduces any value to the offset of a slot in the command list.
pub(crate) const ORDERS_MASK: u64 = ORDERS_END - ORDERS - CALL;
/// One slot is reserved for the end marker.
pub(crate) const ORDERS_MAX: usize = ((ORDERS_END - ORDERS) / CALL) as usize - 1;
const _: () = assert!((WINDOW + ORDERS).is_multiple_of(ORDERS_END - ORDERS));

/// The status that replaces the signal number in [`SHARED`] if the stub made a system call that the
/// VMM had not requested, or if the host rejected a requested call.
pub(crate) const REFUSED: u64 = 255;
/// Status in [`SHARED`], instead of a signal number: all of the VMM's commands were executed.
pub(crate) const OBEYED: u64 = 254;
/// The value in [`SHARED`] while the stub runs, until its next stop.
pub(crate) const NO_STATUS: u64 = 0;

/// The system call with which a stub stops. It is answered by the VMM instead of the host's kernel.
pub(crate) const STOP: i64 = libc::SYS_getppid;

/// The length of the control file, which both the VMM and the stub map. `SHARED_IN_CONTROL` is the
/// offset of [`SHARED`] in that file.
pub(crate) const CONTROL_BYTES: u64 = ORDERS_END - HEADER + SHARED_END - SHARED;
pub(crate) const SHARED_IN_CONTROL: u64 = ORDERS_END - HEADER;

/// The file descriptor numbers in a stub. `SOCKET` and `CONTROL` are closed before it runs guest
/// code.
pub(crate) const SOCKET: i32 = 0;
pub(crate) const CONTROL: i32 = 1;
pub(crate) const FIRST_RAM: i32 = 2;
/// The seccomp notification descriptor, which the stub sends to the VMM: the lowest free number
/// once [`CONTROL`] is closed.
pub(crate) const STOPS: i32 = CONTROL;

/// End of the address space for programs, with four levels of paging.
pub(crate) const USER_END: u64 = 0x7fff_ffff_f000;
pub(crate) const PAGE: u64 = 4096;
