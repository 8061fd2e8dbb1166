//! The error type for stub operations.

use std::io;

/// Why a stub cannot be created, or has ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StubError {
    /// The host does not support stubs.
    #[error("the host does not let a stub process {step}")]
    Unsupported {
        /// The operation that the host rejected.
        step: &'static str,
    },
    /// The host could not provide a file or a process.
    #[error("a stub process cannot be started or reached")]
    Host(#[from] io::Error),
    /// The host refused a mapping (`vm.max_map_count`), or guest code attempted to create a mapping
    /// itself.
    #[error("a stub process could not map memory")]
    Refused,
    /// Guest code has entered the stub's own pages.
    #[error("a program accessed its stub's own pages")]
    Trespass,
    /// The stub process was killed, or failed to stop when it should have.
    #[error("a stub process has ended")]
    Ended,
}

impl StubError {
    /// Builds the error for a failed `step`. It names the step if the host forbids it, or the
    /// process limit if that was reached.
    pub(crate) fn for_failed_step(step: &'static str, error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES | libc::ENOSYS) => Self::Unsupported { step },
            Some(libc::EAGAIN) => {
                let reason = "the limit on processes is reached (pids.max, or ulimit -u)";
                Self::Host(io::Error::new(error.kind(), reason))
            }
            _ => Self::Host(error),
        }
    }
}
