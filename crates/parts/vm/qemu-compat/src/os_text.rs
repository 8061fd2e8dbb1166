//! String methods that `OsStr` lacks. File names in options need not be UTF-8.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

pub(crate) fn split_once(text: &OsStr, byte: u8) -> Option<(&OsStr, &OsStr)> {
    let bytes = text.as_bytes();
    let at = bytes.iter().position(|&other| other == byte)?;
    Some((
        OsStr::from_bytes(&bytes[..at]),
        OsStr::from_bytes(&bytes[at + 1..]),
    ))
}

pub(crate) fn strip_prefix<'a>(text: &'a OsStr, prefix: &str) -> Option<&'a OsStr> {
    let rest = text.as_bytes().strip_prefix(prefix.as_bytes());
    rest.map(OsStr::from_bytes)
}
