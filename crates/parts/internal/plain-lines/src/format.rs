//! Detection of a file's encoding and line endings.

use alloc::borrow::Cow;
use alloc::string::String;

use crate::{
    HEAD_BYTES, TextError, UTF8_MARK, decode_utf8, has_cr_line_endings, reject_binary_or_compressed,
};

/// A file's encoding and line endings, detected from its first bytes, for line-by-line readers that
/// track byte offsets.
///
/// The default is UTF-8 in lines that end in LF or CRLF.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Format {
    mark: usize,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    Utf8,
    /// UTF-8 with CR line endings (Mac OS 9).
    CarriageReturns,
    Utf16Little,
    Utf16Big,
}

impl Format {
    /// The format of a file whose first bytes are `head`: the whole file, or at least its first
    /// [`HEAD_BYTES`].
    ///
    /// # Errors
    ///
    /// A compressed file, UTF-32, and UTF-16 without a byte-order mark.
    pub fn of(head: &[u8]) -> Result<Self, TextError> {
        Self::detect_encoding(head).map(|format| match format.kind {
            Kind::Utf8 if has_cr_line_endings(head) => Self {
                kind: Kind::CarriageReturns,
                ..format
            },
            _ => format,
        })
    }

    /// Like [`of`](Self::of), for a file that is still growing. CR line endings are not inferred
    /// from fewer than [`HEAD_BYTES`], because a progress bar may yet be followed by LF.
    ///
    /// # Errors
    ///
    /// As for [`of`](Self::of).
    pub fn of_growing(head: &[u8]) -> Result<Self, TextError> {
        if head.len() < HEAD_BYTES {
            Self::detect_encoding(head)
        } else {
            Self::of(head)
        }
    }

    fn detect_encoding(head: &[u8]) -> Result<Self, TextError> {
        reject_binary_or_compressed(head)?;
        let (mark, kind) = match crate::detect_utf16_or_utf32(head) {
            Some((_, Some(_))) if head[0] == 0xff => (2, Kind::Utf16Little),
            Some((_, Some(_))) => (2, Kind::Utf16Big),
            Some((encoding, None)) => return Err(TextError::Encoding { encoding }),
            None if head.starts_with(UTF8_MARK) => (UTF8_MARK.len(), Kind::Utf8),
            None => (0, Kind::Utf8),
        };
        Ok(Self { mark, kind })
    }

    /// Whether a reader can begin in the middle of the file, after any LF.
    #[must_use]
    pub fn is_plain(self) -> bool {
        self.kind == Kind::Utf8
    }

    /// Where the first line begins: after the byte-order mark, if there is one.
    #[must_use]
    pub fn begin(self) -> usize {
        self.mark
    }

    /// The last byte of the line terminator. This byte may also occur inside other characters, so
    /// confirm the end of a line with [`has_ended`](Self::has_ended).
    #[must_use]
    pub fn last_byte(self) -> u8 {
        match self.kind {
            Kind::Utf8 | Kind::Utf16Big => b'\n',
            Kind::CarriageReturns => b'\r',
            Kind::Utf16Little => 0,
        }
    }

    /// Whether `line` ends with a line terminator. It must start at the beginning of a line or of
    /// the file.
    #[must_use]
    pub fn has_ended(self, line: &[u8]) -> bool {
        match self.kind {
            Kind::Utf8 => line.ends_with(b"\n"),
            Kind::CarriageReturns => line.ends_with(b"\r"),
            Kind::Utf16Little => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            Kind::Utf16Big => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
        }
    }

    /// Decodes the line that begins at `offset`, and strips its terminator.
    ///
    /// # Errors
    ///
    /// If the bytes are invalid in this encoding; includes the offset if known.
    pub fn line(self, bytes: &[u8], offset: u64) -> Result<Cow<'_, str>, TextError> {
        let Some(order) = self.utf16_byte_order() else {
            return decode_utf8(self.strip_line_ending(bytes), offset).map(Cow::Borrowed);
        };
        let text =
            crate::decode_utf16(bytes, order).ok_or(TextError::Encoding { encoding: "UTF-16" })?;
        Ok(Cow::Owned(strip_decoded_line_ending(text)))
    }

    /// Like [`line`](Self::line), but replaces invalid sequences.
    #[must_use]
    pub fn line_lossy(self, bytes: &[u8]) -> Cow<'_, str> {
        let Some(order) = self.utf16_byte_order() else {
            return String::from_utf8_lossy(self.strip_line_ending(bytes));
        };
        let (pairs, rest) = bytes.as_chunks();
        let units = pairs.iter().map(|pair| order(*pair));
        let letters =
            char::decode_utf16(units).map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER));
        let mut text: String = letters.collect();
        text.extend(rest.iter().map(|_| char::REPLACEMENT_CHARACTER));
        Cow::Owned(strip_decoded_line_ending(text))
    }

    fn utf16_byte_order(self) -> Option<crate::Order> {
        match self.kind {
            Kind::Utf16Little => Some(u16::from_le_bytes),
            Kind::Utf16Big => Some(u16::from_be_bytes),
            Kind::Utf8 | Kind::CarriageReturns => None,
        }
    }

    fn strip_line_ending(self, line: &[u8]) -> &[u8] {
        match (line, self.kind) {
            ([line @ .., b'\r', b'\n'] | [line @ .., b'\n'], Kind::Utf8) => line,
            ([line @ .., b'\r'], Kind::CarriageReturns) => line,
            _ => line,
        }
    }
}

fn strip_decoded_line_ending(mut text: String) -> String {
    if text.ends_with('\n') {
        text.pop();
        if text.ends_with('\r') {
            text.pop();
        }
    }
    text
}
