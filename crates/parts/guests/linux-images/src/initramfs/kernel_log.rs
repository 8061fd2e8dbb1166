//! Has a supervisor send the kernel's log to the host.

use super::plan::Field::Number;
use super::plan::{Plan, code};
use super::{RamDisk, Streams};

/// The part of the kernel's log that a supervisor sends, in [`Streams::KERNEL`] lines. The console
/// gets those messages too, because the supervisor does not run during a panic or lockup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KernelLog {
    /// The kernel's warnings and errors, and the messages that follow them.
    Reports,
    /// Every message since the boot.
    All,
}

impl Streams {
    /// The prefix of a supervisor's lines about the [`KernelLog`]. Times are in microseconds.
    ///
    /// - `record RECORD` has the first line of a record of `/dev/kmsg`.
    /// - `read TIME` says that all records up to this time were sent or skipped.
    /// - `lost TIME` says that unread records before this time were overwritten.
    /// - `tainted FLAGS` follows a loss, and has the value of `/proc/sys/kernel/tainted`.
    /// - `end FLAGS` has the same value, and says that no record is left.
    /// - `stuck PID (NAME) in FUNCTION` names a process that SIGKILL has not ended.
    pub const KERNEL: &str = "kernel ";
    /// The host's request for the remaining records, and for their `end`.
    pub const FLUSH_LOG: &str = "log";
}

impl RamDisk<'_> {
    /// Makes a [supervisor](Self::with_supervisor) send the kernel's log on the control port.
    #[must_use]
    pub fn with_kernel_log(self, kernel_log: Option<KernelLog>) -> Self {
        Self { kernel_log, ..self }
    }

    pub(super) fn plan_kernel_log(&self, plan: &mut Plan) {
        match self.kernel_log {
            Some(KernelLog::All) => plan
                .step(code::RELAY_KERNEL_LOG, &[Number(1)])
                .or_fail("read the kernel's log, which needs CONFIG_PRINTK"),
            Some(KernelLog::Reports) => {
                plan.step(code::RELAY_KERNEL_LOG, &[Number(0)]);
            }
            None => {}
        }
    }
}
