//! Serializes values as CSV records. Tuples, and the structs in them, are flattened.

use std::borrow::Cow;
use std::ops::ControlFlow;

use serde::ser::{self, Error, Impossible};
use serde::{Serialize, Serializer};

use super::CsvFormat;
use super::de::Columns;
use super::header::DELIMITERS;
use super::tokenizer::{Record, Tokenizer};
use crate::data::Data;
use crate::files::cell::{NESTED_NULL_ERROR, RowError};
use crate::files::row_type::RowType;

type Result<T = ()> = std::result::Result<T, RowError>;
/// A column's name; `None` for a tuple element.
type ColumnName = Option<Cow<'static, str>>;
/// Reads a record as the row type, and writes the result.
type CopyRow<'a> = &'a dyn Fn(&Columns<'_>, &Record<'_>, &mut RowWriter<'_>) -> Result;

const EMPTY_TEXT_ERROR: &str =
    "Some(\"\") would be read as None: set CsvFormat::null, or map it to None";

pub(super) struct RowWriter<'a> {
    pub(super) output: Vec<u8>,
    format: &'a CsvFormat,
    delimiter: u8,
    needs_quotes: [bool; 256],
    /// Whether no number can need quotes or an apostrophe.
    has_plain_numbers: bool,
    /// The columns of the first row. Every later row must have the same columns.
    columns: Vec<ColumnName>,
    is_first_row: bool,
    /// Whether the file's first line is being written. This is the header, or the first row if
    /// there is no header.
    is_first_line: bool,
    /// The number of cells in the current row so far.
    cells: usize,
    /// The name of the field that is being serialized.
    field: ColumnName,
    row_type: RowType,
    /// Whether no tuple, struct or collection of the current row has started yet.
    is_outermost: bool,
    /// The columns in which `skip_serializing_if` has omitted a value so far.
    skipped: Vec<usize>,
    /// Whether a `Some("")` was written that only its quotes distinguish from `None`.
    has_optional_empty_text: bool,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(format: &'a CsvFormat, row_type: RowType) -> Self {
        let (delimiter, mut needs_quotes) = (format.delimiter.unwrap_or(b','), [false; 256]);
        for byte in [delimiter, b'\r', b'\n'].into_iter().chain(format.quote) {
            needs_quotes[usize::from(byte)] = true;
        }
        // A spreadsheet may split at several delimiters, and a formula could start after each.
        for byte in DELIMITERS {
            needs_quotes[usize::from(*byte)] |= format.escapes_formulas;
        }
        Self {
            output: Vec::new(),
            format,
            delimiter,
            needs_quotes,
            has_plain_numbers: DELIMITERS.contains(&delimiter)
                && format.quote == Some(b'"')
                && format.null.is_empty()
                && !format.escapes_formulas,
            columns: Vec::new(),
            is_first_row: true,
            is_first_line: !format.header,
            cells: 0,
            field: None,
            row_type,
            is_outermost: true,
            skipped: Vec::new(),
            has_optional_empty_text: false,
        }
    }

    /// Writes `stored`, which is `row` without its partition columns.
    pub(super) fn write<T: Data>(&mut self, row: &T, stored: &impl Serialize) -> Result {
        let (start, checked) = (self.output.len(), self.skipped.len());
        self.is_outermost = true;
        stored.serialize(&mut *self)?;
        if self.skipped.len() > checked {
            let mut whole = Self::new(self.format, self.row_type);
            whole.is_first_line = false;
            row.serialize(&mut whole)?;
            whole.check_skipped(&|columns, record, writer| {
                columns
                    .deserialize::<T>(record, &mut String::new())?
                    .serialize(writer)
            })?;
        }
        self.end_row(start)
    }

    /// Checks this writer's only row, which omits the columns `skipped`.
    ///
    /// Serde does not reveal an omitted value, so its cell is null. That is correct only if null is
    /// read as a value that is omitted again.
    #[cold]
    fn check_skipped(&self, copy: CopyRow<'_>) -> Result {
        // A struct inside a tuple is flattened, so its rows are read as another type.
        if self.row_type.fields().is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(
            self.columns
                .iter()
                .map(|name| name.as_deref().unwrap_or("")),
        );
        let columns = Columns::named(&names, self.format);
        let tokenizer = Tokenizer {
            delimiter: self.delimiter,
            quote: self.format.quote,
            escape: self.format.escape,
            skips_spaces: false,
            max_row_bytes: self.output.len() + 1,
        };
        let line = [&self.output[..], b"\n"].concat();
        let mut writer = Self::new(self.format, self.row_type);
        let copied = tokenizer.scan(&mut &line[..], 0, |record| {
            ControlFlow::Break(copy(&columns, record, &mut writer))
        });
        let mut omitted = self.skipped.iter();
        let cause = match copied {
            // The type reads other columns than it writes, with or without omitted values.
            Ok(Some(Err(RowError::Schema(_)))) => return Ok(()),
            Ok(Some(Err(error))) => error.to_string(),
            _ => match omitted.find(|column| !writer.skipped.contains(column)) {
                Some(column) => format!("column {} would change", names[*column]),
                None => return Ok(()),
            },
        };
        Err(omitted_field_error(&cause))
    }

    /// Writes the header if no row was written, because other CSV readers reject an empty file.
    pub(super) fn finish(&mut self) -> Result {
        if !self.is_first_row || self.row_type.fields().is_empty() {
            return Ok(());
        }
        self.columns = self
            .row_type
            .fields()
            .iter()
            .map(|name| Some((*name).into()))
            .collect();
        self.prepend_header()
    }

    fn end_row(&mut self, start: usize) -> Result {
        if std::mem::take(&mut self.cells) != self.columns.len() {
            return Err(column_mismatch_error());
        }
        // Write an empty row as `""`, because many readers skip blank lines.
        if self.output.len() == start {
            self.write_quoted("")?;
        } else if self.has_optional_empty_text && self.columns.len() == 1 {
            return Err(RowError::custom(EMPTY_TEXT_ERROR));
        }
        self.output.push(b'\n');
        if std::mem::take(&mut self.is_first_row) {
            self.prepend_header()?;
            self.is_first_line = false;
        }
        Ok(())
    }

    fn prepend_header(&mut self) -> Result {
        if !self.format.header {
            return Ok(());
        }
        self.is_first_line = true;
        let row = std::mem::take(&mut self.output);
        for (index, name) in self.columns.clone().into_iter().enumerate() {
            self.output.extend((index > 0).then_some(self.delimiter));
            self.write_text(&name.unwrap_or_else(|| format!("_c{index}").into()))?;
        }
        self.output.push(b'\n');
        self.output.extend(row);
        Ok(())
    }

    #[inline(always)]
    fn start_cell(&mut self) -> Result {
        let name = self.field.take();
        match (self.columns.get(self.cells), &name) {
            (Some(Some(Cow::Borrowed(a))), Some(Cow::Borrowed(b))) if std::ptr::eq(*a, *b) => {}
            (Some(column), _) if *column == name => {}
            _ if self.is_first_row => self.columns.push(name),
            _ => return Err(column_mismatch_error()),
        }
        if self.cells > 0 {
            self.output.push(self.delimiter);
        }
        self.cells += 1;
        Ok(())
    }

    #[inline(always)]
    fn write_text(&mut self, text: &str) -> Result {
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
    fn write_formula(&mut self, text: &str) -> Result {
        self.write_quoted(&format!("'{text}"))
    }

    fn write_number(&mut self, text: &str) -> Result {
        self.start_cell()?;
        if !self.has_plain_numbers {
            return self.write_text(text);
        }
        self.output.extend_from_slice(text.as_bytes());
        Ok(())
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

    fn write_quoted(&mut self, text: &str) -> Result {
        let Some(quote) = self.format.quote else {
            return Err(RowError::custom(
                "a cell needs quotes: set CsvFormat::quote",
            ));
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

    #[inline]
    fn start_compound(&mut self) -> Result<&mut Self> {
        self.is_outermost = false;
        if self.field.is_some() {
            self.nested_value_error()
        } else {
            Ok(self)
        }
    }

    fn nested_value_error<T>(&self) -> Result<T> {
        let name = self.field.as_deref().unwrap_or("a value");
        Err(RowError::custom(format!(
            "{name} does not fit in one cell: convert it to text, or save as JSON Lines"
        )))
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

fn omitted_field_error(cause: &str) -> RowError {
    RowError::custom(format!(
        "a row with an omitted field would not be read back ({cause}): remove skip_serializing_if"
    ))
}

fn column_mismatch_error() -> RowError {
    RowError::custom("rows differ in their columns: map them to a struct, or save as JSON Lines")
}

macro_rules! integers {
    ($($method:ident $number:ty),*) => {$(
        fn $method(self, value: $number) -> Result {
            self.write_number(value.format_into(&mut core::fmt::NumBuffer::new()))
        }
    )*};
}

impl Serializer for &mut RowWriter<'_> {
    type Ok = ();
    type Error = RowError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeTupleVariant = Impossible<(), RowError>;
    type SerializeStructVariant = Impossible<(), RowError>;

    integers! {
        serialize_u8 u8, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64,
        serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64,
        serialize_u128 u128, serialize_i128 i128
    }

    fn serialize_f32(self, value: f32) -> Result {
        self.write_number(zmij::Buffer::new().format(value))
    }

    fn serialize_f64(self, value: f64) -> Result {
        self.write_number(zmij::Buffer::new().format(value))
    }

    fn serialize_str(self, text: &str) -> Result {
        self.start_cell()?;
        self.write_text(text)
    }

    fn serialize_bool(self, value: bool) -> Result {
        self.serialize_str(if value { "true" } else { "false" })
    }

    fn serialize_char(self, value: char) -> Result {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result {
        self.serialize_str(str::from_utf8(bytes).map_err(RowError::custom)?)
    }

    fn serialize_none(self) -> Result {
        self.start_cell()?;
        self.output.extend_from_slice(self.format.null.as_bytes());
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        let (cells, start) = (self.cells, self.output.len() + usize::from(self.cells > 0));
        value.serialize(&mut *self)?;
        self.has_optional_empty_text |= self.format.null.is_empty()
            && self
                .format
                .quote
                .is_some_and(|quote| self.output.get(start..) == Some(&[quote; 2]));
        if self.cells != cells + 1 || self.output[start..] != *self.format.null.as_bytes() {
            return Ok(());
        }
        Err(RowError::custom(match serde_json::to_value(value) {
            Ok(serde_json::Value::Null) => NESTED_NULL_ERROR,
            _ => EMPTY_TEXT_ERROR,
        }))
    }

    fn serialize_unit(self) -> Result {
        self.serialize_none()
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        self.serialize_none()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: ?Sized>(self, _: &str, _: u32, _: &str, _: &T) -> Result {
        self.nested_value_error()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self> {
        // A sequence must start the row. With two sequences, a reader could not tell where the
        // first one ends.
        if self.cells > 0 {
            self.nested_value_error()
        } else {
            self.start_compound()
        }
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        self.start_compound()
    }

    fn serialize_tuple_struct(self, _: &str, length: usize) -> Result<Self> {
        // Serde does not tell which field of a tuple struct it has omitted.
        if self.is_outermost
            && matches!(self.row_type, RowType::Sequence(Some(all)) if length < all)
        {
            return Err(omitted_field_error("columns would shift"));
        }
        self.start_compound()
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self> {
        self.start_compound()
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        self.start_compound()
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        _: &str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant> {
        self.nested_value_error()
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        _: &str,
        _: usize,
    ) -> Result<Self::SerializeStructVariant> {
        self.nested_value_error()
    }
}

macro_rules! sequences {
    ($($name:ident $method:ident),*) => {$(
        impl ser::$name for &mut RowWriter<'_> {
            type Ok = ();
            type Error = RowError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
                value.serialize(&mut **self)
            }

            fn end(self) -> Result {
                Ok(())
            }
        }
    )*};
}

sequences! {
    SerializeSeq serialize_element,
    SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field
}

impl ser::SerializeStruct for &mut RowWriter<'_> {
    type Ok = ();
    type Error = RowError;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result {
        self.field = Some(name.into());
        value.serialize(&mut **self)
    }

    fn skip_field(&mut self, name: &'static str) -> Result {
        if !self.skipped.contains(&self.cells) {
            self.skipped.push(self.cells);
        }
        self.serialize_field(name, &())
    }

    fn end(self) -> Result {
        Ok(())
    }
}

impl ser::SerializeMap for &mut RowWriter<'_> {
    type Ok = ();
    type Error = RowError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.field = Some(match serde_json::to_value(key).map_err(RowError::custom)? {
            serde_json::Value::String(name) => name.into(),
            other => other.to_string().into(),
        });
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result {
        Ok(())
    }
}
