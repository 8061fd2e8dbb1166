//! Splits what a command line has. Names of files may be any bytes, and `OsStr` has no such
//! methods.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// What is before the first such byte, and behind it.
pub(crate) fn split_once(text: &OsStr, byte: u8) -> Option<(&OsStr, &OsStr)> {
    let mut all = text.as_bytes().iter();
    around(text, all.position(|own| *own == byte)?)
}

/// What is before the last such byte, and behind it.
pub(crate) fn rsplit_once(text: &OsStr, byte: u8) -> Option<(&OsStr, &OsStr)> {
    let mut all = text.as_bytes().iter();
    around(text, all.rposition(|own| *own == byte)?)
}

pub(crate) fn strip_prefix<'a>(text: &'a OsStr, prefix: &str) -> Option<&'a OsStr> {
    let rest = text.as_bytes().strip_prefix(prefix.as_bytes());
    rest.map(OsStr::from_bytes)
}

pub(crate) fn strip_suffix<'a>(text: &'a OsStr, suffix: &str) -> Option<&'a OsStr> {
    let rest = text.as_bytes().strip_suffix(suffix.as_bytes());
    rest.map(OsStr::from_bytes)
}

fn around(text: &OsStr, at: usize) -> Option<(&OsStr, &OsStr)> {
    let (before, rest) = text.as_bytes().split_at(at);
    let behind = rest.get(1..)?;
    Some((OsStr::from_bytes(before), OsStr::from_bytes(behind)))
}
