#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(feature = "unpack")]
extern crate std;

mod format;
#[cfg(feature = "unpack")]
mod unpack;

use alloc::borrow::Cow;
use alloc::string::String;
use alloc::vec::Vec;

pub use format::Format;
#[cfg(feature = "unpack")]
pub use unpack::Unpacked;

/// The number of leading bytes of a file to pass to [`opening`]. This is enough to contain the
/// first line of nearly every file, even if that line is a progress bar.
pub const HEAD_BYTES: usize = 64 << 10;

/// Why the input cannot be read as text. The message suggests a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// Unicode, but not UTF-8.
    #[error(
        "the text is {encoding}, not UTF-8: convert it first, as by `iconv -f {encoding} -t UTF-8`"
    )]
    Encoding {
        /// The encoding's name in `iconv`.
        encoding: &'static str,
    },
    /// A compressed file.
    #[error("the file is compressed: unpack it first, as by `{unpack}`")]
    Compressed {
        /// The command that unpacks it.
        unpack: &'static str,
    },
    /// An archive of other files.
    #[error("the file is an archive: unpack it first, as by `{unpack}`, and read a file from it")]
    Archive {
        /// The command that unpacks it.
        unpack: &'static str,
    },
    /// A binary file that its application can export as text.
    #[error("the file is {kind}, not text: {export}")]
    Binary {
        /// The kind of file.
        kind: &'static str,
        /// Instructions for exporting the file as text.
        export: &'static str,
    },
    /// CR line endings (Mac OS 9).
    #[error("lines end in a carriage return alone: convert them first, as by `tr '\\r' '\\n'`")]
    CarriageReturns,
    /// Invalid UTF-8, which is probably text in a single-byte encoding.
    #[error(
        "byte {offset} is not UTF-8: convert the text first, as by `iconv -f ISO-8859-1 -t UTF-8`"
    )]
    NotUtf8 {
        /// Offset of the first invalid byte in the input.
        offset: u64,
    },
}

/// Returns the offset at which the text begins in a file whose first bytes are `head`. This is
/// after the byte-order mark, if there is one.
///
/// `head` is the whole file or at least its first [`HEAD_BYTES`]. If a growing file is still
/// shorter, call this again when it has more data.
///
/// # Errors
///
/// If the first bytes show that [`line()`] could not read the file, because it has another
/// encoding, is compressed, or has CR line endings.
pub fn opening(head: &[u8]) -> Result<usize, TextError> {
    reject_binary_or_compressed(head)?;
    if let Some((encoding, _)) = detect_utf16_or_utf32(head) {
        return Err(TextError::Encoding { encoding });
    }
    if has_cr_line_endings(head) {
        return Err(TextError::CarriageReturns);
    }
    Ok(if head.starts_with(UTF8_MARK) {
        UTF8_MARK.len()
    } else {
        0
    })
}

/// Decodes one line, and strips its terminator (LF or CRLF) if it has one.
///
/// # Errors
///
/// [`TextError::NotUtf8`] with the position of the invalid byte, given that the line begins at
/// `offset`.
pub fn line(bytes: &[u8], offset: u64) -> Result<&str, TextError> {
    let bytes = bytes
        .strip_suffix(b"\n")
        .map_or(bytes, |bytes| bytes.strip_suffix(b"\r").unwrap_or(bytes));
    decode_utf8(bytes, offset)
}

/// Decodes a whole text. Removes the byte-order mark, and converts CR-only line endings to LF.
///
/// # Errors
///
/// If the input is neither UTF-8 nor UTF-16 with a byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    reject_binary_or_compressed(bytes)?;
    let text = match detect_utf16_or_utf32(bytes) {
        Some((encoding, Some(order))) => {
            Cow::Owned(decode_utf16(&bytes[2..], order).ok_or(TextError::Encoding { encoding })?)
        }
        Some((encoding, None)) => return Err(TextError::Encoding { encoding }),
        None => {
            let begin = if bytes.starts_with(UTF8_MARK) {
                UTF8_MARK.len()
            } else {
                0
            };
            Cow::Borrowed(decode_utf8(&bytes[begin..], begin as u64)?)
        }
    };
    Ok(if has_cr_line_endings(text.as_bytes()) {
        Cow::Owned(text.replace('\r', "\n"))
    } else {
        text
    })
}

/// Like [`decode`], but replaces invalid UTF-8, so that one character in another encoding does not
/// make the whole text unreadable.
///
/// # Errors
///
/// If the input is not text, or is in a Unicode encoding that [`decode`] does not support.
pub fn decode_lossy(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    match decode(bytes) {
        Err(TextError::NotUtf8 { .. }) => {
            let text = String::from_utf8_lossy(bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes));
            Ok(if has_cr_line_endings(bytes) {
                Cow::Owned(text.replace('\r', "\n"))
            } else {
                text
            })
        }
        decoded => decoded,
    }
}

fn decode_utf8(bytes: &[u8], offset: u64) -> Result<&str, TextError> {
    core::str::from_utf8(bytes).map_err(|error| TextError::NotUtf8 {
        offset: offset + error.valid_up_to() as u64,
    })
}

/// Decodes a UTF-16 code unit in one byte order.
type Order = fn([u8; 2]) -> u16;

fn decode_utf16(bytes: &[u8], order: Order) -> Option<String> {
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().map(|pair| order(*pair)).collect();
    String::from_utf16(&units).ok().filter(|_| rest.is_empty())
}

/// Detects UTF-16 or UTF-32. Returns the name, and the byte order for UTF-16 with a BOM.
fn detect_utf16_or_utf32(head: &[u8]) -> Option<(&'static str, Option<Order>)> {
    match head {
        [0xff, 0xfe, 0, 0, ..] => Some(("UTF-32LE", None)),
        [0, 0, 0xfe, 0xff, ..] => Some(("UTF-32BE", None)),
        [0xff, 0xfe, ..] => Some(("UTF-16", Some(u16::from_le_bytes))),
        [0xfe, 0xff, ..] => Some(("UTF-16", Some(u16::from_be_bytes))),
        // Without a BOM, alternating zero bytes indicate UTF-16.
        [a, 0, b, 0, ..] if *a > 0 && *b > 0 => Some(("UTF-16LE", None)),
        [0, a, 0, b, ..] if *a > 0 && *b > 0 => Some(("UTF-16BE", None)),
        _ => None,
    }
}

fn has_cr_line_endings(head: &[u8]) -> bool {
    let inside = head.strip_suffix(b"\r").unwrap_or(head);
    inside.contains(&b'\r') && !head.contains(&b'\n')
}

fn reject_binary_or_compressed(head: &[u8]) -> Result<(), TextError> {
    if let Some(why) = detect_binary_file(head) {
        return Err(why);
    }
    let unpack = match head {
        [0x1f, 0x8b, 8, ..] => "gunzip",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "unzstd",
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => "unxz",
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => "bunzip2",
        [4, 0x22, 0x4d, 0x18, ..] => "unlz4",
        [b'P', b'K', 3, 4, ..] => "unzip",
        _ => return Ok(()),
    };
    Err(TextError::Compressed { unpack })
}

/// Detects files that are neither text nor compressed text, such as archives and spreadsheets.
fn detect_binary_file(head: &[u8]) -> Option<TextError> {
    const SPREADSHEET: TextError = TextError::Binary {
        kind: "a spreadsheet",
        export: "save it as CSV",
    };
    let archive = |unpack| TextError::Archive { unpack };
    Some(match head {
        // A spreadsheet is recognized by the name of its first ZIP entry.
        [b'P', b'K', 3, 4, rest @ ..] if is_spreadsheet(rest) => SPREADSHEET,
        [0xd0, 0xcf, 0x11, 0xe0, ..] => SPREADSHEET,
        [b'7', b'z', 0xbc, 0xaf, ..] => archive("7z x"),
        [b'R', b'a', b'r', b'!', 0x1a, ..] => archive("unrar x"),
        _ if head.get(257..262) == Some(b"ustar") => archive("tar -xf"),
        _ if head.starts_with(b"LPKSHHRH") => TextError::Binary {
            kind: "a journal of systemd",
            export: "export it, as by `journalctl --file`",
        },
        _ => return None,
    })
}

fn is_spreadsheet(archive: &[u8]) -> bool {
    let names: [&[u8]; 3] = [b"xl/", b"[Content_Types].xml", b"opendocument.spreadsheet"];
    // The entry's name follows the 30-byte ZIP header.
    let start = &archive[..archive.len().min(128)];
    names
        .iter()
        .any(|name| start.windows(name.len()).any(|part| part == *name))
}

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
