//! The ways in which an intercepted system call fails.

use std::ffi::{c_int, c_long};
use std::{fmt, io};

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Error {
    /// The call returns this errno.
    Errno(c_int),
    /// The call is valid for KVM, but the server does not support it. The message is printed, and
    /// the call returns `EINVAL`.
    Refused(String),
    /// The VM cannot continue. The message is printed, and the VMM is killed.
    Fatal(String),
}

impl Error {
    pub(crate) fn errno(&self) -> c_int {
        match self {
            Self::Errno(errno) => *errno,
            Self::Refused(_) => libc::EINVAL,
            Self::Fatal(_) => libc::EIO,
        }
    }

    pub(crate) fn unsupported(feature: &str) -> Self {
        Self::Refused(format!(
            "the server does not support {feature}: configure the VMM without it, or run a \
             dynamically linked VMM with SOFT_KVM_TRANSPORT=preload"
        ))
    }

    pub(crate) fn invalid_reply() -> Self {
        Self::Fatal("the VM's process has sent an invalid reply".into())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Errno(errno) => io::Error::from_raw_os_error(*errno).fmt(f),
            Self::Refused(text) | Self::Fatal(text) => text.fmt(f),
        }
    }
}

impl From<c_int> for Error {
    fn from(errno: c_int) -> Self {
        Self::Errno(errno)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Errno(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Errno(errno.raw_os_error())
    }
}

/// Converts the result of a libc function.
pub(crate) fn check_libc_result(result: impl Into<c_long>) -> Result<u64> {
    u64::try_from(result.into()).map_err(|_| io::Error::last_os_error().into())
}

/// Encodes a result as the kernel does: an errno is negative.
pub(crate) fn to_register(result: &Result<u64>) -> u64 {
    match result {
        Ok(value) => *value,
        Err(error) => (-i64::from(error.errno())).cast_unsigned(),
    }
}

pub(crate) fn from_register(value: u64) -> Result<u64> {
    match value.cast_signed() {
        negative @ -4095..0 => Err(Error::Errno(-negative as c_int)),
        _ => Ok(value),
    }
}
