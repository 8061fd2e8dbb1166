//! Opens a CSV file, and reads the records of a split.

use std::io::Read;
use std::ops::{ControlFlow, Range};

use super::CsvFormat;
use super::header::{self, IsRow};
use super::tokenizer::{Record, ScanError, Tokenizer, UNCLOSED_QUOTE_ERROR};
use crate::files::file_system::invalid_data;
use crate::files::layout::{Layout, names_match};
use crate::files::listing::{InputFile, Listing};
use crate::files::text_input::{TextInput, verify_if_stopped};
use crate::storage::task::Halt;

/// The initial distance to look back when searching for the first record of a split.
const LOOKBACK_BYTES: u64 = 256;

pub(super) struct CsvFile<'a> {
    pub(super) text: TextInput<'a>,
    tokenizer: Tokenizer,
    /// The cells of the first row: the column names, if there is a header.
    pub(super) first_row: Vec<String>,
    /// The number of lines that the search for the header has skipped.
    pub(super) title_lines: usize,
    /// The offset of the first record with data.
    data_start: u64,
}

impl<'a> CsvFile<'a> {
    /// Opens the file and detects its delimiter. Returns `None` if the file has no rows.
    pub(super) fn open(
        file: &'a InputFile,
        format: &CsvFormat,
        layout: &Layout,
        is_row: IsRow<'_>,
    ) -> Result<Option<Self>, Halt> {
        let text = TextInput::open(file).map_err(|error| file.error(error))?;
        let row = header::find(&text, format, layout, is_row);
        let row = row.map_err(|error| scan_error(&text, error))?;
        Ok(row.map(|row| Self {
            text,
            tokenizer: row.tokenizer,
            first_row: row.cells,
            title_lines: row.title_lines,
            data_start: row.data_start,
        }))
    }

    pub(super) fn may_have_rows(&self) -> bool {
        let next = self
            .text
            .read_from(self.data_start)
            .and_then(|mut rest| rest.read(&mut [0]));
        !matches!(next, Ok(0))
    }

    /// Returns whether a record that starts with a byte-order mark is the header of an appended
    /// file. It fails if the record names columns, but not the same ones in the same order.
    #[cold]
    pub(super) fn repeats_header(&self, record: &Record<'_>) -> Result<bool, Halt> {
        let mut line = &record.bytes['\u{feff}'.len_utf8()..];
        let Ok(Some(row)) = header::first_row(&mut line, 0, self.tokenizer, true) else {
            return Ok(false);
        };
        if row.cells != self.first_row
            && row
                .cells
                .iter()
                .take(2)
                .all(|cell| self.first_row.contains(cell))
        {
            let message = "a file with other columns was appended here: read the files separately";
            return Err(self.text.error_at(record.offset, &message));
        }
        Ok(row.cells == self.first_row)
    }

    /// Checks that this file has the same header as the first file. This matters for row types that
    /// match columns by position.
    pub(super) fn check_column_order(
        &self,
        listing: &Listing,
        format: &CsvFormat,
        layout: &Layout,
    ) -> Result<(), Halt> {
        for file in listing
            .files
            .iter()
            .take_while(|file| file.path != self.text.file.path)
        {
            let Some(first) = CsvFile::open(file, format, layout, &|_, _| false)? else {
                continue;
            };
            if first
                .first_row
                .iter()
                .zip(&self.first_row)
                .all(|(a, b)| names_match(a, b))
            {
                break;
            }
            let message = format!(
                "the header differs from that of {}: read the rows into a struct, by name",
                file.path.display()
            );
            return Err(self.text.file.error(invalid_data(message)).into());
        }
        Ok(())
    }

    /// Reads the records that start in `range`.
    ///
    /// Neighbouring tasks compute the same boundary, and each task parses exactly the bytes between
    /// its two boundaries. If malformed text puts a boundary inside quotes, the preceding task
    /// fails with an unclosed quote. A job therefore either reads the same records as a single task
    /// would, or fails.
    pub(super) fn for_each_record(
        &self,
        range: &Range<u64>,
        f: &mut dyn FnMut(&Record<'_>) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        let Some(range) = self.text.text_range(range) else {
            return Ok(());
        };
        let mut scan = || {
            let (start, end) = (
                self.next_record_start(range.start)?,
                self.next_record_start(range.end)?,
            );
            let length = end
                .checked_sub(start)
                .ok_or(ScanError::Syntax(end, UNCLOSED_QUOTE_ERROR))?;
            let mut input = self
                .text
                .read_from(start)
                .map_err(ScanError::Io)?
                .take(length);
            self.tokenizer.scan(&mut input, start, |record| {
                f(record).map_or_else(ControlFlow::Break, ControlFlow::Continue)
            })
        };
        scan()
            .map_err(|error| scan_error(&self.text, error))?
            .map_or(Ok(()), |halt| Err(verify_if_stopped(self.text.file, halt)))
    }

    /// Returns the start of the first record at or after `offset`.
    ///
    /// The search begins at an earlier line, which either starts a record or continues a quoted
    /// field. Both interpretations are tried. Usually they agree, or one of them leads to a syntax
    /// error. Otherwise the search restarts further back, in the worst case at the first record.
    fn next_record_start(&self, offset: u64) -> Result<u64, ScanError> {
        if offset <= self.data_start || offset == u64::MAX {
            return Ok(offset.max(self.data_start));
        }
        let mut lookback = LOOKBACK_BYTES;
        while lookback < offset - self.data_start {
            let (_, line) = self
                .text
                .lines_from(offset - lookback)
                .map_err(ScanError::Io)?;
            lookback = lookback.saturating_mul(16);
            if line >= offset {
                continue;
            }
            let outside = self.scan_to(offset, line, &[]);
            let Some(quote) = self.tokenizer.quote else {
                return outside;
            };
            match (outside, self.scan_to(offset, line, &[quote, b'\n'])) {
                (Err(error @ ScanError::Io(_)), _) | (_, Err(error @ ScanError::Io(_))) => {
                    return Err(error);
                }
                (Ok(a), Ok(b)) if a == b => return Ok(a),
                (Ok(only), Err(_)) | (Err(_), Ok(only)) => return Ok(only),
                _ => {}
            }
        }
        self.scan_to(offset, self.data_start, &[])
    }

    /// Parses from `start` as if the text were preceded by `prefix`, and returns the first record
    /// end at or after `offset`.
    fn scan_to(&self, offset: u64, start: u64, prefix: &[u8]) -> Result<u64, ScanError> {
        let mut input = prefix.chain(self.text.read_from(start).map_err(ScanError::Io)?);
        let end = self.tokenizer.scan(&mut input, start, |record| {
            match record.end() - prefix.len() as u64 {
                end if end >= offset => ControlFlow::Break(end),
                _ => ControlFlow::Continue(()),
            }
        })?;
        Ok(end.unwrap_or(offset))
    }
}

fn scan_error(text: &TextInput<'_>, error: ScanError) -> Halt {
    match error {
        ScanError::Io(error) => text.file.error(error).into(),
        ScanError::Syntax(offset, message) => text.error_at(offset, &message),
    }
}
