//! The commands with which the VMM makes a stub map or unmap memory, or trap CPUID and RDTSC.

use crate::stubs::context::Rights;
use crate::stubs::layout::{FIRST_RAM, PAGE, REACH, USER_END, WINDOW};

/// A mapping to create or remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) at: u64,
    pub(crate) length: u64,
    /// The file index, file offset and `PROT_` flags of the new mapping, or `None` to unmap the
    /// range.
    pub(crate) from: Option<(usize, u64, i32)>,
}

/// A system call, its arguments, and the required result.
pub(crate) type Call = (i64, [u64; 6], u64);

/// The `arch_prctl` option that makes CPUID fault (argument 0) or execute normally (argument 1).
pub(crate) const ARCH_SET_CPUID: u32 = 0x1012;

/// Returns the system call that enables or disables the trap for CPUID.
pub(crate) fn cpuid_trap_syscall(is_trapped: bool) -> Call {
    let arguments = [ARCH_SET_CPUID.into(), (!is_trapped).into(), 0, 0, 0, 0];
    (libc::SYS_arch_prctl, arguments, 0)
}

/// Returns the system call that enables or disables the trap for RDTSC and RDTSCP.
pub(crate) fn rdtsc_trap_syscall(is_trapped: bool) -> Call {
    let mode = match is_trapped {
        true => libc::PR_TSC_SIGSEGV,
        false => libc::PR_TSC_ENABLE,
    };
    let [option, mode] = [libc::PR_SET_TSC, mode].map(|value| value.unsigned_abs().into());
    (libc::SYS_prctl, [option, mode, 0, 0, 0, 0], 0)
}

/// Mappings up to this length are prefaulted, so that their first use causes no page fault on the
/// host. The limit is the size of a guest's huge page, which could otherwise take 512 host page
/// faults to map.
const FILLED_MAX: u64 = 512 * PAGE;

/// Returns whether guest code may have mappings in `[at, at + length)`.
pub(crate) fn is_outside_reserved_area(at: u64, length: u64) -> bool {
    let end = at.checked_add(length);
    end.is_some_and(|end| end <= USER_END && (end <= WINDOW - REACH || at >= WINDOW + REACH))
}

/// The `PROT_` flags of a readable mapping.
pub(crate) fn protection(rights: Rights) -> i32 {
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    libc::PROT_READ | flag(rights.write, libc::PROT_WRITE) | flag(rights.execute, libc::PROT_EXEC)
}

impl Command {
    /// Merges `next` into this command if their ranges are contiguous.
    pub(crate) fn try_merge(&mut self, next: &Self) -> bool {
        let goes_on = match (self.from, next.from) {
            (None, None) => true,
            (Some((file, offset, protection)), Some(next)) => {
                next == (file, offset + self.length, protection)
            }
            _ => false,
        };
        let length = self.length + next.length;
        let extends = goes_on && self.at + self.length == next.at && length < REACH;
        if extends {
            self.length = length;
        }
        extends
    }

    pub(crate) fn to_syscall(self) -> Call {
        let Some((file, offset, protection)) = self.from else {
            return (libc::SYS_munmap, [self.at, self.length, 0, 0, 0, 0], 0);
        };
        let mut flags = libc::MAP_SHARED | libc::MAP_FIXED;
        if self.length <= FILLED_MAX {
            flags |= libc::MAP_POPULATE;
        }
        let file = u64::from(FIRST_RAM.unsigned_abs()) + file as u64;
        let [protection, flags] = [protection, flags].map(|bits| u64::from(bits.unsigned_abs()));
        let arguments = [self.at, self.length, protection, flags, file, offset];
        (libc::SYS_mmap, arguments, self.at)
    }
}
