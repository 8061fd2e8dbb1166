//! Reports unsupported features, once each, so that the reason for a program's failure is visible.

use syscalls::{Errno, Sysno, SysnoSet};

use super::Result;
use crate::shared::Shared;

static REPORTED: Shared<SysnoSet> = Shared::new(SysnoSet::empty());

/// Fails an unimplemented system call with `ENOSYS`, and reports its first use.
pub(super) fn reject_syscall(number: Option<Sysno>, arguments: &[usize; 6]) -> Result {
    if let Some(number) = number
        && REPORTED.with(|reported| reported.insert(number))
    {
        println!("unikernel: there is no system call {number}{arguments:x?}");
    }
    Err(Errno::ENOSYS)
}

/// Fails a `fork` of a non-PIE program with `ENOSYS`, and prints a warning the first time.
pub(super) fn reject_non_pie_fork() -> Result<()> {
    if REPORTED.with(|reported| reported.insert(Sysno::fork)) {
        println!(
            "unikernel: the program wants another process, and is linked for one address: there is one of it"
        );
    }
    Err(Errno::ENOSYS)
}
