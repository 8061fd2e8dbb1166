#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

/// The number of leading bytes of a file to pass to [`opening`]. This is enough to contain the
/// first line of nearly every file, even if that line is a progress bar.
pub const HEAD_BYTES: usize = 64 << 10;

/// Why the input cannot be read as text. The message suggests a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// A binary file, or text in an encoding such as UTF-16.
    #[error("this is not UTF-8 text: unpack or export it, or convert it with `iconv -t UTF-8`")]
    NotText,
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
/// If the file is binary or has CR line endings. [`line()`] alone may accept such a file.
pub fn opening(head: &[u8]) -> Result<usize, TextError> {
    if is_binary(head) {
        return Err(TextError::NotText);
    }
    // A last CR may be the beginning of a CRLF.
    let inside = head.strip_suffix(b"\r").unwrap_or(head);
    if !head.contains(&b'\n') && inside.contains(&b'\r') {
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
    decode_utf8(without_ending(bytes), offset)
}

/// Strips the terminator of a line (LF or CRLF) if it has one.
#[must_use]
pub fn without_ending(line: &[u8]) -> &[u8] {
    match line {
        [line @ .., b'\r', b'\n'] | [line @ .., b'\n'] => line,
        _ => line,
    }
}

/// Decodes a whole text, and removes its byte-order mark.
///
/// # Errors
///
/// Those of [`opening`] and [`line()`].
pub fn decode(bytes: &[u8]) -> Result<&str, TextError> {
    let begin = opening(bytes)?;
    decode_utf8(&bytes[begin..], begin as u64)
}

fn decode_utf8(bytes: &[u8], offset: u64) -> Result<&str, TextError> {
    str::from_utf8(bytes).map_err(|error| TextError::NotUtf8 {
        offset: offset + error.valid_up_to() as u64,
    })
}

/// Zero bytes mark binary data, with two exceptions. A string may contain one, and a log that was
/// truncated while it was written has a run of them before a line.
fn is_binary(head: &[u8]) -> bool {
    let hole = head.iter().take_while(|byte| **byte == 0).count();
    let text = &head[hole..];
    // UTF-16 without a mark can be valid UTF-8, and so can the header of an archive.
    let first_line = text.split(|byte| *byte == b'\n').next().unwrap_or(text);
    let zeros = first_line.iter().filter(|byte| **byte == 0).count();
    if zeros > 1 && zeros * 3 > first_line.len() {
        return true;
    }
    let is_invalid = str::from_utf8(text).is_err_and(|error| error.error_len().is_some());
    let is_stray_zero = |pair: &[u8]| pair[1] == 0 && !matches!(pair[0], 0 | b'\n');
    let has_utf16_mark = matches!(text, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    has_utf16_mark || (is_invalid && text.windows(2).any(is_stray_zero))
}

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
