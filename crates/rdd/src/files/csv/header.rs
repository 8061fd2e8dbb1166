//! Finds the delimiter and the header of a CSV file.

use std::io::{self, BufRead, Read};
use std::ops::ControlFlow;

use memchr::{memchr, memchr_iter, memrchr};

use super::CsvFormat;
use super::reader::cells_of;
use super::tokenizer::{Quoting, Record, STRAY_QUOTE_ERROR, ScanError, Tokenizer};
use crate::files::file_system::invalid_data;
use crate::files::layout::{Form, Layout, ROOT};
use crate::files::text_input::{NOT_UTF8_ERROR, TextInput};

/// The delimiters that are detected, in order of preference.
pub(super) const DELIMITERS: &[u8] = b",;\t|";
const DEFAULT_MAX_ROW_BYTES: usize = 2 << 20;
/// The number of rows in which the header is searched.
const SEARCHED_ROWS: usize = 100;
const ROW_ABOVE_HEADER_ERROR: &str =
    "this row is above the header, but could be data: move it, or set CsvFormat::skip_lines";

/// Returns whether a record is a valid row under a header with these names.
pub(super) type IsRow<'a> = &'a dyn Fn(&[String], &Record<'_>) -> bool;

/// The header, or the first row of a file that has none.
pub(super) struct FirstRow {
    pub(super) tokenizer: Tokenizer,
    pub(super) cells: Vec<String>,
    pub(super) data_start: u64,
    pub(super) title_lines: usize,
    offset: u64,
    /// Whether a space follows each delimiter, as in `town, cents`.
    has_space_after_delimiter: bool,
}

/// Returns `None` if the file has no rows.
pub(super) fn find(
    text: &TextInput<'_>,
    format: &CsvFormat,
    layout: &Layout,
    is_row: IsRow<'_>,
) -> Result<Option<FirstRow>, ScanError> {
    let (start, declared) = skip_preamble(text, format).map_err(ScanError::Io)?;
    let known = format.delimiter.or(declared);
    let search = Search {
        format,
        layout,
        is_row,
        delimiters: known.as_ref().map_or(DELIMITERS, std::slice::from_ref),
    };
    let first = search.best_delimiter(&|tokenizer| {
        let mut input = text.read_from(start).map_err(ScanError::Io)?;
        first_row(&mut input, start, tokenizer, format.header)
    });
    let is_final = match &first {
        Ok(Some(row)) => search.is_complete(row),
        Err(ScanError::Syntax(..)) => layout.fields().is_empty(),
        _ => true,
    };
    if is_final || !format.header {
        return first;
    }
    let (mut head, is_whole) = text.peek(start).map_err(ScanError::Io)?;
    if !is_whole {
        head.truncate(memrchr(b'\n', &head).map_or(0, |end| end + 1));
    }
    match search.below_titles(&head) {
        Some(row) if !matches!(&first, Ok(Some(first)) if first.offset == start + row.offset) => {
            let titles = &head[..index(row.offset)];
            if let Some(offset) = search.find_data(&row, titles) {
                return Err(ScanError::Syntax(start + offset, ROW_ABOVE_HEADER_ERROR));
            }
            Ok(Some(FirstRow {
                title_lines: memchr_iter(b'\n', titles).count(),
                data_start: start + row.data_start,
                ..row
            }))
        }
        _ => first,
    }
}

pub(super) fn header_error(cells: &[String], message: &str) -> io::Error {
    let cells = format!("{cells:?}");
    invalid_data(format!(
        "{message}; the first row is {cells:.300}: adapt the type, or set \
         CsvFormat::delimiter, header or skip_lines"
    ))
}

struct Search<'a> {
    format: &'a CsvFormat,
    layout: &'a Layout,
    is_row: IsRow<'a>,
    delimiters: &'a [u8],
}

impl Search<'_> {
    /// Reads one row with each delimiter, and returns the result that suits the row type best.
    fn best_delimiter(
        &self,
        read: &dyn Fn(Tokenizer) -> Result<Option<FirstRow>, ScanError>,
    ) -> Result<Option<FirstRow>, ScanError> {
        let format = self.format;
        let delimiters = self
            .delimiters
            .iter()
            .filter(|byte| !format.is_quote_or_escape(**byte));
        let candidates = delimiters.map(|&delimiter| {
            let tokenizer = Tokenizer {
                delimiter,
                quote: format.quote,
                escape: format.escape,
                skips_spaces: false,
                max_row_bytes: format.max_row_bytes.unwrap_or(DEFAULT_MAX_ROW_BYTES),
            };
            match read(tokenizer)? {
                Some(row) if format.header && row.has_space_after_delimiter => read(Tokenizer {
                    skips_spaces: true,
                    ..tokenizer
                }),
                row => Ok(row),
            }
        });
        // `max_by_key` returns the last maximum, so reverse the order to let the preferred
        // delimiter win a tie.
        let best = candidates.rev().max_by_key(|row| match row {
            Err(ScanError::Syntax(..)) => (0, None),
            Ok(row) => (
                1,
                row.as_ref()
                    .map(|row| score_delimiter(&row.cells, format, self.layout)),
            ),
            Err(ScanError::Io(_)) => (2, None),
        });
        best.expect("a declared delimiter is not the quote")
    }

    /// Returns the first row of `head` that names all fields, or that names more fields than any
    /// row above it and has a valid row below it. Offsets are relative to `head`.
    fn below_titles(&self, head: &[u8]) -> Option<FirstRow> {
        let (mut best, mut at) = (None, 0);
        for _ in 0..SEARCHED_ROWS {
            let rest = head.get(at..)?;
            if best
                .as_ref()
                .is_some_and(|best| self.starts_with_data(best, rest))
            {
                return best;
            }
            let read = |tokenizer| first_row(&mut &*rest, at as u64, tokenizer, true);
            // A title need not be valid CSV.
            let Ok(row) = self.best_delimiter(&read) else {
                at += memchr(b'\n', rest)? + 1;
                continue;
            };
            let row = row?;
            at = index(row.data_start);
            if self.is_complete(&row) {
                return Some(row);
            } else if self.named(&row) > best.as_ref().map_or(0, |best| self.named(best)) {
                best = Some(row);
            }
        }
        None
    }

    /// Returns the offset of a line of `titles` that starts a valid row.
    fn find_data(&self, header: &FirstRow, titles: &[u8]) -> Option<u64> {
        let mut offset = 0;
        for line in titles.split_inclusive(|byte| *byte == b'\n') {
            // Blank lines are passed here, or each would scan all the following ones.
            let is_blank = |byte: &u8| byte.is_ascii_whitespace() || DELIMITERS.contains(byte);
            if !line.iter().all(is_blank) && self.starts_with_data(header, &titles[offset..]) {
                return Some(offset as u64);
            }
            offset += line.len();
        }
        None
    }

    fn starts_with_data(&self, header: &FirstRow, mut text: &[u8]) -> bool {
        let result = header.tokenizer.scan(&mut text, 0, |record| {
            if record.is_blank() {
                return ControlFlow::Continue(());
            }
            ControlFlow::Break((self.is_row)(&header.cells, record))
        });
        matches!(result, Ok(Some(true)))
    }

    fn named(&self, row: &FirstRow) -> usize {
        score_delimiter(&row.cells, self.format, self.layout).0
    }

    fn is_complete(&self, row: &FirstRow) -> bool {
        self.named(row) >= self.layout.fields().len()
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("an offset in memory")
}

/// Skips `skip_lines` lines and an optional Excel line such as `sep=;`. Returns the offset after
/// them, and the delimiter that the `sep=` line declares.
fn skip_preamble(text: &TextInput<'_>, format: &CsvFormat) -> io::Result<(u64, Option<u8>)> {
    let (mut reader, mut offset) = text.lines_from(0)?;
    for _ in 0..format.skip_lines {
        match reader.skip_until(b'\n')? {
            0 => break,
            length => offset += length as u64,
        }
    }
    let mut line = Vec::new();
    reader.take(8).read_until(b'\n', &mut line)?;
    Ok(match line.strip_prefix(b"sep=") {
        Some(&([byte, b'\n'] | [byte, b'\r', b'\n']))
            if format.header && DELIMITERS.contains(&byte) && !format.is_quote_or_escape(byte) =>
        {
            (offset + line.len() as u64, Some(byte))
        }
        _ => (offset, None),
    })
}

/// Returns the first row that is not blank.
pub(super) fn first_row(
    input: &mut dyn Read,
    start: u64,
    tokenizer: Tokenizer,
    is_header: bool,
) -> Result<Option<FirstRow>, ScanError> {
    let cells = |record: &Record<'_>| {
        if !is_header {
            // Without a header only the number of cells matters, so tolerate invalid UTF-8.
            let cells = record
                .fields
                .iter()
                .map(|field| &record.bytes[field.start..field.end]);
            return Ok(cells
                .map(|cell| String::from_utf8_lossy(cell).into_owned())
                .collect());
        } else if record.has_stray_quote {
            return Err(STRAY_QUOTE_ERROR);
        }
        let (text, mut scratch) = (record.text.ok_or(NOT_UTF8_ERROR)?, String::new());
        let names = record
            .fields
            .iter()
            .map(|field| match field.text(text, &mut scratch) {
                name if field.quoting == Quoting::None && name.contains('\r') => {
                    Err("some lines end in CR alone: convert them, as by `tr '\\r' '\\n'`")
                }
                name => Ok(name.trim_start_matches('\u{feff}').trim().to_owned()),
            });
        names.collect()
    };
    let row = tokenizer.scan(input, start, |record| {
        if record.is_blank() && (is_header || matches!(record.bytes, b"\n" | b"\r\n")) {
            return ControlFlow::Continue(());
        }
        let cells = cells(record).map_err(|message| ScanError::Syntax(record.offset, message));
        let has_space_after_delimiter = record.fields.len() > 1
            && record.fields[1..].iter().all(|field| {
                field.quoting == Quoting::None
                    && record.bytes[field.start..field.end].starts_with(b" ")
            });
        ControlFlow::Break(cells.map(|cells| FirstRow {
            cells,
            tokenizer,
            data_start: if is_header { record.end() } else { start },
            title_lines: 0,
            offset: record.offset,
            has_space_after_delimiter,
        }))
    });
    row?.transpose()
}

/// Scores a candidate delimiter by how well its first row matches the row type. Higher is better.
fn score_delimiter(cells: &[String], format: &CsvFormat, layout: &Layout) -> (usize, bool, usize) {
    let named = cells
        .iter()
        .filter(|cell| format.header && layout.field_for(cell).is_some());
    let form = layout[ROOT].form;
    let is_positional = form == Form::Tuple || (form == Form::Struct && !format.header);
    let has_width =
        is_positional && cells_of(layout, ROOT).is_ok_and(|own| own.len() == cells.len());
    // Data cells may contain many characters that look like delimiters. Without a header, cap the
    // width so that the comma wins if it occurs at all.
    let width = match form {
        Form::Leaf(_) | Form::Enum | Form::Foreign => 1,
        _ if format.header => cells.len(),
        _ => cells.len().min(2),
    };
    (named.count(), has_width, width)
}
