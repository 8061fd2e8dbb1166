//! Writes rows as CSV.

use serde::Serialize;

use super::CsvFormat;
use super::header::DELIMITERS;
use super::reader::cells_of;
use crate::Row;
use crate::files::layout::{Form, Layout, ROOT, Slot};
use crate::row::access::Sink;
use crate::row::value::{Result, RowError, Value};

const EMPTY_TEXT_ERROR: &str =
    "Some(\"\") would be read as None: set CsvFormat::null, or map it to None";

pub(super) struct RowWriter<'a> {
    pub(super) output: Vec<u8>,
    format: &'a CsvFormat,
    layout: &'a Layout,
    /// The slots that the file omits.
    omitted: &'a [usize],
    slot: usize,
    delimiter: u8,
    needs_quotes: [bool; 256],
    /// Whether no number or date can need quotes or an apostrophe.
    has_plain_numbers: bool,
    /// The names of the columns. If the rows are collections, the first one gives them.
    columns: Option<Vec<String>>,
    /// Whether the file's first line is being written. This is the header, or the first row if
    /// there is no header.
    is_first_line: bool,
    /// Whether the cell that is being written is the key of a map, which is not stored.
    is_key: bool,
    /// The number of cells in the current row so far.
    cells: usize,
    keys: Vec<String>,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(
        format: &'a CsvFormat,
        layout: &'a Layout,
        omitted: &'a [usize],
    ) -> Result<Self> {
        let delimiter = format.delimiter.unwrap_or(b',');
        let mut needs_quotes = [false; 256];
        for byte in [delimiter, b'\r', b'\n'].into_iter().chain(format.quote) {
            needs_quotes[usize::from(byte)] = true;
        }
        // A spreadsheet may split at several delimiters, and a formula could start after each.
        for byte in DELIMITERS {
            needs_quotes[usize::from(*byte)] |= format.escapes_formulas;
        }
        let mut writer = Self {
            output: Vec::new(),
            format,
            layout,
            omitted,
            slot: ROOT,
            delimiter,
            needs_quotes,
            has_plain_numbers: DELIMITERS.contains(&delimiter)
                && format.quote == Some(b'"')
                && format.null.is_empty()
                && !format.escapes_formulas,
            columns: None,
            is_first_line: true,
            is_key: false,
            cells: 0,
            keys: Vec::new(),
        };
        if !matches!(layout[ROOT].form, Form::List | Form::Map) {
            let cells = cells_of(layout, ROOT).map_err(RowError::schema)?;
            let is_field = |cell: &usize| {
                layout
                    .slots
                    .iter()
                    .any(|it| it.form == Form::Struct && it.members.contains(cell))
            };
            let stored = cells
                .iter()
                .filter(|cell| !omitted.contains(cell))
                .enumerate();
            let names = stored.map(|(index, cell)| match is_field(cell) {
                true => layout[*cell].name().to_owned(),
                false => format!("_c{index}"),
            });
            writer.start(names.collect())?;
        }
        Ok(writer)
    }

    /// Writes the header before the rows so far.
    fn start(&mut self, columns: Vec<String>) -> Result<()> {
        if self.format.header {
            let rows = std::mem::take(&mut self.output);
            for (index, name) in columns.iter().enumerate() {
                self.output.extend((index > 0).then_some(self.delimiter));
                self.write_text(name)?;
            }
            self.output.push(b'\n');
            self.output.extend(rows);
            self.is_first_line = false;
        }
        self.columns = Some(columns);
        Ok(())
    }

    #[inline]
    pub(super) fn write<T: Row>(&mut self, row: &T) -> Result<()> {
        let start = self.output.len();
        self.slot = ROOT;
        row.write(self)?;
        // Write an empty row as `""`, because many readers skip blank lines.
        if self.output.len() == start {
            self.write_quoted("")?;
        }
        self.output.push(b'\n');
        if matches!(self.layout[ROOT].form, Form::List | Form::Map) {
            self.check_collection()?;
        }
        self.cells = 0;
        self.is_first_line = false;
        Ok(())
    }

    fn check_collection(&mut self) -> Result<()> {
        let mut names = std::mem::take(&mut self.keys);
        names.extend((names.len()..self.cells).map(|index| format!("_c{index}")));
        match &self.columns {
            None => self.start(names),
            Some(columns) if *columns == names => Ok(()),
            Some(_) => Err(RowError::value(
                "the rows have different columns: use a struct, or a BTreeMap with the same keys",
            )),
        }
    }

    #[inline(always)]
    fn start_cell(&mut self) {
        if self.cells > 0 {
            self.output.push(self.delimiter);
        }
        self.cells += 1;
    }

    fn current(&self) -> &'a Slot {
        &self.layout[self.slot]
    }

    #[inline(always)]
    fn write_cell(&mut self, text: &str) -> Result<()> {
        if self.is_key {
            self.keys.push(text.to_owned());
            return Ok(());
        }
        if text.is_empty() && self.format.null.is_empty() && self.current().is_nullable {
            // Only its quotes tell it from a null, and a single null has quotes too.
            let is_alone = self
                .columns
                .as_ref()
                .is_some_and(|columns| columns.len() == 1);
            if is_alone || self.format.quote.is_none() {
                return Err(self.current().error(EMPTY_TEXT_ERROR));
            }
        }
        self.start_cell();
        self.write_text(text)
    }

    /// Returns the members of a collection, which must be the whole row.
    fn members_of_row(&self) -> Result<&'a [usize]> {
        match self.slot {
            ROOT => Ok(&self.current().members),
            _ => Err(self
                .current()
                .error("no cell can hold a collection: convert it to text")),
        }
    }

    #[inline(always)]
    fn write_text(&mut self, text: &str) -> Result<()> {
        if self.format.escapes_formulas && is_formula(text) {
            return self.write_formula(text);
        }
        let is_special = text.bytes().fold(false, |any, byte| {
            any | self.needs_quotes[usize::from(byte)]
        });
        if is_special
            || (self.is_first_line && self.confuses_format_detection(text))
            || (text == self.format.null && (self.format.quote.is_some() || !text.is_empty()))
        {
            return self.write_quoted(text);
        }
        self.output.extend_from_slice(text.as_bytes());
        Ok(())
    }

    #[cold]
    fn write_formula(&mut self, text: &str) -> Result<()> {
        self.write_quoted(&format!("'{text}"))
    }

    /// Returns whether `text`, if unquoted in the first line, would confuse a reader's detection of
    /// the delimiter or byte-order mark.
    #[cold]
    fn confuses_format_detection(&self, text: &str) -> bool {
        let has_delimiter = text.bytes().any(|byte| DELIMITERS.contains(&byte));
        // If quoting is off and the delimiter is explicit, a reader with the same format does no
        // detection.
        let is_explicit = self.format.quote.is_none() && self.format.delimiter.is_some();
        text.starts_with('\u{feff}') || (has_delimiter && !is_explicit)
    }

    fn write_quoted(&mut self, text: &str) -> Result<()> {
        let Some(quote) = self.format.quote else {
            return Err(RowError::value("a cell needs quotes: set CsvFormat::quote"));
        };
        self.output.push(quote);
        let (escape, bytes, mut copied) = (self.format.escape.unwrap_or(quote), text.as_bytes(), 0);
        for at in memchr::memchr2_iter(quote, escape, bytes) {
            self.output.extend_from_slice(&bytes[copied..at]);
            self.output.push(escape);
            copied = at;
        }
        self.output.extend_from_slice(&bytes[copied..]);
        self.output.push(quote);
        Ok(())
    }
}

impl Sink for RowWriter<'_> {
    fn null(&mut self) -> Result<()> {
        let width = match self.current().form {
            Form::Struct | Form::Tuple => cells_of(self.layout, self.slot).map_or(1, |it| it.len()),
            _ => 1,
        };
        for _ in 0..width {
            self.start_cell();
            self.output.extend_from_slice(self.format.null.as_bytes());
        }
        Ok(())
    }

    #[inline(always)]
    fn scalar(&mut self, value: Value<'_>) -> Result<()> {
        let in_column = |error: RowError, writer: &Self| error.in_column(&writer.current().path);
        match value {
            Value::Text(text) => self.write_cell(text),
            _ if self.has_plain_numbers && !self.is_key && !matches!(value, Value::Bytes(_)) => {
                self.start_cell();
                value
                    .write(&mut self.output)
                    .map_err(|error| in_column(error, self))
            }
            _ => self.write_cell(
                value
                    .to_text(&mut Vec::new())
                    .map_err(|error| in_column(error, self))?,
            ),
        }
    }

    fn list<'r, T: Row>(&mut self, mut elements: impl Iterator<Item = &'r T>) -> Result<()> {
        self.slot = self.members_of_row()?[0];
        elements.try_for_each(|element| element.write(self))
    }

    fn map<'r, K: Row, V: Row>(
        &mut self,
        entries: impl Iterator<Item = (&'r K, &'r V)>,
    ) -> Result<()> {
        let members = self.members_of_row()?;
        for (key, value) in entries {
            self.slot = members[0];
            self.is_key = true;
            key.write(self)?;
            self.is_key = false;
            self.slot = members[1];
            value.write(self)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn record(&mut self, field: impl Fn(usize, &mut Self) -> Result<()>) -> Result<()> {
        if self.current().has_parser {
            return Err(self
                .current()
                .error("no cell can hold a struct: convert it to text"));
        }
        for (index, member) in self.current().members.iter().enumerate() {
            if !self.omitted.contains(member) {
                self.slot = *member;
                field(index, self)?;
            }
        }
        Ok(())
    }

    fn variant(&mut self, index: usize, _: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.write_cell(self.layout.plain_variant_name(self.slot, index)?)
    }

    fn foreign(&mut self, value: &impl Serialize) -> Result<()> {
        self.write_cell(&serde_json::to_string(value).map_err(|it| self.current().error(it))?)
    }
}

/// Returns whether a spreadsheet could evaluate `text`. Decimals arrive as text, so a negative
/// number must not count.
fn is_formula(text: &str) -> bool {
    let signs = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
    let is_negative = || text.starts_with('-') && text.parse().is_ok_and(f64::is_finite);
    let is_invisible = |c: char| c.is_whitespace() || c.is_control() || c == '\u{feff}';
    text.trim_start_matches(is_invisible).starts_with(signs) && !is_negative()
}
