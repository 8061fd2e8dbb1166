//! The error codes of the interface.

use std::ffi::CStr;

use x86_dbt::emulator::{AccessKind, Error};

pub(crate) type Result<T = ()> = std::result::Result<T, Status>;

macro_rules! statuses {
    ($($variant:ident = $code:literal, $name:literal, $text:literal;)*) => {
        /// The result of a function: `uc_err` in C.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[repr(u32)]
        pub enum Status {
            #[default]
            $(#[doc = concat!($text, ".")] $variant = $code,)*
        }

        /// Describes an error code.
        pub(crate) fn message(code: u32) -> &'static CStr {
            let text = match code {
                $($code => concat!($text, " (UC_ERR_", $name, ")\0"),)*
                _ => "Not an error code\0",
            };
            CStr::from_bytes_with_nul(text.as_bytes()).unwrap_or_default()
        }
    };
}

statuses! {
    Ok = 0, "OK", "Success";
    NoMemory = 1, "NOMEM", "Memory is exhausted, or the range is not mapped";
    Architecture = 2, "ARCH", "This library is x86-dbt, which emulates only x86";
    Handle = 3, "HANDLE", "The engine is null, in use, or has failed";
    Mode = 4, "MODE", "The mode is not 16, 32 or 64 bits";
    Version = 5, "VERSION", "The binding needs another version of the library";
    ReadUnmapped = 6, "READ_UNMAPPED", "Read of unmapped memory";
    WriteUnmapped = 7, "WRITE_UNMAPPED", "Write to unmapped memory";
    FetchUnmapped = 8, "FETCH_UNMAPPED", "Execution of unmapped memory";
    Hook = 9, "HOOK", "The hook type is not supported";
    InvalidInstruction = 10, "INSN_INVALID", "The opcode is undefined";
    Map = 11, "MAP", "The range is already mapped, or a fault hook did not map it";
    WriteProtected = 12, "WRITE_PROT", "Write to protected memory";
    ReadProtected = 13, "READ_PROT", "Read of protected memory";
    FetchProtected = 14, "FETCH_PROT", "Execution of protected memory";
    Argument = 15, "ARG", "An argument is invalid or not supported";
    ReadUnaligned = 16, "READ_UNALIGNED", "Misaligned read";
    WriteUnaligned = 17, "WRITE_UNALIGNED", "Misaligned write";
    FetchUnaligned = 18, "FETCH_UNALIGNED", "Misaligned instruction";
    HookExists = 19, "HOOK_EXIST", "The event already has a hook";
    Resource = 20, "RESOURCE", "Runs are nested too deeply, or the host or the library failed";
    Exception = 21, "EXCEPTION", "The processor raised an exception that no hook handled";
    Overflow = 22, "OVERFLOW", "The register does not fit in the buffer";
}

impl Status {
    /// Returns the error for an access to a page that is protected or unmapped.
    pub(crate) fn of_access(kind: AccessKind, is_mapped: bool) -> Self {
        match (kind, is_mapped) {
            (AccessKind::Read, false) => Self::ReadUnmapped,
            (AccessKind::Write, false) => Self::WriteUnmapped,
            (AccessKind::Fetch, false) => Self::FetchUnmapped,
            (AccessKind::Read, true) => Self::ReadProtected,
            (AccessKind::Write, true) => Self::WriteProtected,
            (AccessKind::Fetch, true) => Self::FetchProtected,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Host(_) | Error::OutOfMemory(_) | Error::Unmapped(_) => Self::NoMemory,
            Error::AlreadyMapped(_) => Self::Map,
            Error::Exception(_) => Self::Exception,
            _ => Self::Argument,
        }
    }
}

/// Fails with `error` unless `condition` holds.
pub(crate) fn require(condition: bool, error: Status) -> Result {
    if condition { Ok(()) } else { Err(error) }
}
