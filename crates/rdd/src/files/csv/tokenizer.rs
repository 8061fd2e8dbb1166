//! Divides CSV text into records and fields, without copying.
//!
//! A quote is special only at the start of a field, so `5" disk` is ordinary text. Unlike the `csv`
//! crate, this tokenizer reports unclosed quotes and text after a closing quote, because both
//! mistakes can silently merge rows.

use std::io::{self, Read};
use std::ops::ControlFlow;

use memchr::{memchr, memchr2, memrchr};

use crate::files::text_input::READ_BUFFER_BYTES;

#[derive(Clone, Copy)]
pub(super) struct Tokenizer {
    pub(super) delimiter: u8,
    pub(super) quote: Option<u8>,
    /// Inside quotes, this byte makes a following quote or escape literal.
    pub(super) escape: Option<u8>,
    /// Whether to skip spaces at the start of a field.
    pub(super) skips_spaces: bool,
    pub(super) max_row_bytes: usize,
}

/// The position of a field in its record, without enclosing quotes.
#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) quoting: Quoting,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Quoting {
    None,
    Quoted,
    /// The field is quoted and contains doubled quotes or escapes.
    Escaped {
        quote: u8,
        escape: u8,
    },
}

pub(super) struct Record<'a> {
    pub(super) offset: u64,
    /// The record's bytes, including the line terminator.
    pub(super) bytes: &'a [u8],
    /// The same bytes, if they are UTF-8.
    pub(super) text: Option<&'a str>,
    pub(super) fields: &'a [Field],
    /// Whether text follows a closing quote. This is set only for single-line records. In a
    /// multi-line record it is a syntax error.
    pub(super) has_stray_quote: bool,
}

pub(super) enum ScanError {
    Io(io::Error),
    /// A syntax error in the record at this offset, after which parsing cannot resynchronize.
    Syntax(u64, &'static str),
}

pub(super) const STRAY_QUOTE_ERROR: &str = "text follows a closing quote: close each quoted cell \
    and double the quotes within it, or set CsvFormat::escape for Spark's \\\"";
pub(super) const UNCLOSED_QUOTE_ERROR: &str = "a quote is not closed: close or remove it";
const ROW_TOO_LONG_ERROR: &str =
    "the row is too long: close its quote, or raise CsvFormat::max_row_bytes";

impl Field {
    #[inline]
    pub(super) fn text<'a>(&self, record: &'a str, scratch: &'a mut String) -> &'a str {
        let text = &record[self.start..self.end];
        match self.quoting {
            Quoting::Escaped { quote, escape } => unescape(text, quote, escape, scratch),
            _ => text,
        }
    }
}

fn unescape<'a>(mut text: &str, quote: u8, escape: u8, scratch: &'a mut String) -> &'a str {
    scratch.clear();
    while let Some(at) = memchr2(quote, escape, text.as_bytes()) {
        let next = text.as_bytes().get(at + 1);
        let literal = at + usize::from(next == Some(&quote) || next == Some(&escape));
        scratch.extend([&text[..at], &text[literal..=literal]]);
        text = &text[literal + 1..];
    }
    scratch.push_str(text);
    scratch
}

impl Record<'_> {
    pub(super) fn is_blank(&self) -> bool {
        let is_blank = |field: &Field| self.bytes[field.start..field.end].trim_ascii().is_empty();
        !self.has_stray_quote && self.fields.iter().all(is_blank)
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

impl Tokenizer {
    /// Calls `f` for each record of `input` until `f` returns `Break`. `offset` is the position of
    /// `input` in the file.
    pub(super) fn scan<B>(
        self,
        input: &mut dyn Read,
        mut offset: u64,
        mut f: impl FnMut(&Record<'_>) -> ControlFlow<B>,
    ) -> Result<Option<B>, ScanError> {
        let (mut buffer, mut fields) = (Vec::new(), Vec::new());
        // Start with a small read, because many scans need only a header or a record boundary.
        let (mut filled, mut size) = (0, 512);
        loop {
            buffer.resize(size, 0);
            filled += fill(input, &mut buffer[filled..]).map_err(ScanError::Io)?;
            let is_last = filled < size;
            if is_last && filled > 0 && buffer[filled - 1] != b'\n' {
                buffer[filled] = b'\n';
                filled += 1;
            }
            let lines = &buffer[..memrchr(b'\n', &buffer[..filled]).map_or(0, |end| end + 1)];
            let (text, mut start) = (str::from_utf8(lines), 0);
            let is_plain = !self.skips_spaces
                && self
                    .quote
                    .is_none_or(|quote| memchr(quote, lines).is_none());
            let mut block = (0, self.separators(lines));
            while let Some((length, has_stray_quote)) = if is_plain {
                self.plain_record(lines, start, &mut block, &mut fields)
                    .zip(Some(false))
            } else {
                self.record(&lines[start..], &mut fields)
            } {
                let bytes = &lines[start..start + length];
                if has_stray_quote && bytes[..length - 1].contains(&b'\n') {
                    return Err(ScanError::Syntax(offset, STRAY_QUOTE_ERROR));
                } else if length > self.max_row_bytes {
                    return Err(ScanError::Syntax(offset, ROW_TOO_LONG_ERROR));
                }
                let text = match text {
                    Ok(text) => text.get(start..start + length),
                    Err(_) => str::from_utf8(bytes).ok(),
                };
                let record = Record {
                    offset,
                    bytes,
                    text,
                    fields: &fields,
                    has_stray_quote,
                };
                if let ControlFlow::Break(result) = f(&record) {
                    return Ok(Some(result));
                }
                start += length;
                offset += length as u64;
            }
            buffer.copy_within(start..filled, 0);
            filled -= start;
            match filled {
                0 if is_last => return Ok(None),
                _ if filled > self.max_row_bytes => {
                    return Err(ScanError::Syntax(offset, ROW_TOO_LONG_ERROR));
                }
                _ if is_last => return Err(ScanError::Syntax(offset, UNCLOSED_QUOTE_ERROR)),
                _ => {}
            }
            // An incomplete record is rescanned from its start, so double the buffer to keep the
            // total cost linear.
            let growth = filled.min(self.max_row_bytes - filled);
            size = filled + growth.max(READ_BUFFER_BYTES.min(4 * size));
        }
    }

    /// Stores the fields of the first record in `fields`. Returns the record's length and whether
    /// it has a stray quote, or `None` if the record is incomplete. `lines` must be empty or end in
    /// LF.
    #[inline(always)]
    fn record(self, lines: &[u8], fields: &mut Vec<Field>) -> Option<(usize, bool)> {
        fields.clear();
        let (mut start, mut has_stray_quote) = (0, false);
        // Bit `i` of `mask` is set if the byte at `base + i` is a delimiter or LF that has not been
        // consumed yet.
        let (mut base, mut mask) = (0, self.separators(lines));
        loop {
            while self.skips_spaces && lines.get(start) == Some(&b' ') {
                start += 1;
            }
            let first = *lines.get(start)?;
            let mut quoted = None;
            if Some(first) == self.quote {
                let field = quoted_field(lines, start + 1, first, self.escape.unwrap_or(first))?;
                if field.end - base < 64 {
                    mask &= u64::MAX << (field.end - base);
                } else {
                    (base, mask) = (field.end, self.separators(&lines[field.end..]));
                }
                quoted = Some(field);
            }
            while mask == 0 {
                base += 64;
                mask = self.separators(lines.get(base..)?);
            }
            let separator = base + mask.trailing_zeros() as usize;
            mask &= mask - 1;
            let is_last = lines[separator] == b'\n';
            if let Some(field) = quoted {
                has_stray_quote |= !lines[field.end + 1..separator].trim_ascii().is_empty();
                fields.push(field);
            } else {
                fields.push(unquoted_field(lines, start, separator, is_last));
            }
            start = separator + 1;
            if is_last {
                return Some((start, has_stray_quote));
            }
        }
    }

    /// Like [`Self::record`], for the record at `offset` of text without quotes or skipped spaces.
    /// `base` and `mask` carry over to the next record.
    #[inline(always)]
    fn plain_record(
        self,
        lines: &[u8],
        offset: usize,
        (base, mask): &mut (usize, u64),
        fields: &mut Vec<Field>,
    ) -> Option<usize> {
        fields.clear();
        let (record, mut start) = (&lines[offset..], 0);
        loop {
            while *mask == 0 {
                *base += 64;
                *mask = self.separators(lines.get(*base..)?);
            }
            let separator = *base + mask.trailing_zeros() as usize - offset;
            *mask &= *mask - 1;
            if record[separator] == b'\n' {
                fields.push(unquoted_field(record, start, separator, true));
                return Some(separator + 1);
            }
            fields.push(unquoted_field(record, start, separator, false));
            start = separator + 1;
        }
    }

    /// Returns a bitmask of the delimiters and LFs in the first 64 bytes.
    #[inline(always)]
    fn separators(self, bytes: &[u8]) -> u64 {
        let is_separator = |byte: u8| (byte == self.delimiter) | (byte == b'\n');
        let Some(block) = bytes.first_chunk::<64>() else {
            return bytes
                .iter()
                .rfold(0, |mask, byte| mask << 1 | u64::from(is_separator(*byte)));
        };
        // The compiler vectorizes the comparisons. The multiplication then packs eight one-byte
        // flags into the top byte of a word.
        let mut flags = [0; 64];
        for (flag, byte) in flags.iter_mut().zip(block) {
            *flag = u8::from(is_separator(*byte));
        }
        flags.as_chunks().0.iter().rfold(0, |mask, word| {
            mask << 8 | u64::from_le_bytes(*word).wrapping_mul(0x0102_0408_1020_4080) >> 56
        })
    }
}

#[inline(always)]
fn unquoted_field(record: &[u8], start: usize, mut end: usize, is_last: bool) -> Field {
    while is_last && end > start && record[end - 1] == b'\r' {
        end -= 1;
    }
    Field {
        start,
        end,
        quoting: Quoting::None,
    }
}

/// Parses a quoted field whose content begins at `start`. Returns `None` if the closing quote is
/// missing.
fn quoted_field(lines: &[u8], start: usize, quote: u8, escape: u8) -> Option<Field> {
    let (mut end, mut quoting) = (start, Quoting::Quoted);
    loop {
        end += memchr2(quote, escape, &lines[end..])?;
        let next = *lines.get(end + 1)?;
        if next == quote || next == lines[end] {
            (end, quoting) = (end + 2, Quoting::Escaped { quote, escape });
        } else if lines[end] == quote {
            return Some(Field {
                start,
                end,
                quoting,
            });
        } else {
            end += 1;
        }
    }
}

/// Reads until `buffer` is full or the input ends.
fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}
