//! Splits what a command line has. Names of files may be any bytes, and `OsStr` has no such
//! methods.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// What is before the last such byte, and behind it.
pub(crate) fn rsplit_once(text: &OsStr, byte: u8) -> Option<(&OsStr, &OsStr)> {
    let bytes = text.as_bytes();
    let at = bytes.iter().rposition(|&other| other == byte)?;
    Some((
        OsStr::from_bytes(&bytes[..at]),
        OsStr::from_bytes(&bytes[at + 1..]),
    ))
}

pub(crate) fn strip_suffix<'a>(text: &'a OsStr, suffix: &str) -> Option<&'a OsStr> {
    let rest = text.as_bytes().strip_suffix(suffix.as_bytes());
    rest.map(OsStr::from_bytes)
}
