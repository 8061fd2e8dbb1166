//! Reads rows from CSV records.

use std::io;

use serde::de::DeserializeOwned;

use super::CsvFormat;
use super::header::header_error;
use super::tokenizer::{Field, Quoting, Record, STRAY_QUOTE_ERROR};
use crate::Row;
use crate::files::layout::{Form, Layout, Origin, ROOT, Slot, invalid_input};
use crate::files::listing::InputFile;
use crate::files::text_input::NOT_UTF8_ERROR;
use crate::row::access::Source;
use crate::row::value::{Result, RowError, Value};

/// Returns whether one cell holds the whole value.
pub(super) fn is_cell(slot: &Slot) -> bool {
    slot.has_parser || matches!(slot.form, Form::Leaf(_) | Form::Enum | Form::Foreign)
}

/// Returns the slots of the cells of `slot`, in their order. The members of a tuple are spread over
/// several cells if they are tuples or structs.
pub(super) fn cells_of(layout: &Layout, slot: usize) -> io::Result<Vec<usize>> {
    let own = &layout[slot];
    if is_cell(own) {
        return Ok(vec![slot]);
    }
    let mut cells = Vec::new();
    for member in &own.members {
        let is_spread = own.form == Form::Tuple
            && !layout[*member].is_recursive
            && matches!(layout[*member].form, Form::Tuple | Form::Struct);
        if !is_spread && !is_cell(&layout[*member]) {
            return Err(invalid_input(format!(
                "{} is a collection or a struct, which no cell of CSV can hold: use JSON or \
                 Parquet, or convert it from and to text",
                layout[*member].path
            )));
        }
        cells.extend(cells_of(layout, *member)?);
    }
    Ok(cells)
}

struct Column<'a> {
    origin: Origin,
    /// Whether `""` is null too. Some programs quote every cell, and all quote a single one.
    rejects_empty: bool,
    /// Its name, if the row is a map.
    name: &'a str,
}

/// Where the cells of a row type are in the records of one file.
pub(super) struct Columns<'a> {
    layout: &'a Layout,
    file: &'a InputFile,
    format: &'a CsvFormat,
    /// In the order in which the row type reads them.
    columns: Vec<Column<'a>>,
    /// The number of fields in a record.
    width: usize,
    has_null_markers: bool,
}

impl<'a> Columns<'a> {
    pub(super) fn resolve(
        file: &'a InputFile,
        first_row: &'a [String],
        format: &'a CsvFormat,
        layout: &'a Layout,
    ) -> io::Result<Self> {
        let cells = cells_of(layout, ROOT)?;
        let mut width = first_row.len();
        let mut names = Vec::from_iter(first_row.iter().map(String::as_str));
        let mut origins = Vec::from_iter((0..width).map(Origin::Stored));
        match layout[ROOT].form {
            Form::Struct if format.header => {
                origins = layout.origins(file, first_row)?;
                // Otherwise a struct whose fields may all be absent would accept any file.
                let has_stored = origins.iter().any(|it| matches!(it, Origin::Stored(_)));
                if !has_stored && origins.contains(&Origin::Absent) {
                    let problem = format!("no column has a name in {:?}", layout.field_names());
                    return Err(header_error(first_row, &problem));
                }
            }
            Form::Struct => {
                origins = layout.origins::<&str>(file, &[])?;
                width = 0;
                for origin in origins.iter_mut().filter(|it| **it == Origin::Absent) {
                    *origin = Origin::Stored(width);
                    width += 1;
                }
            }
            Form::Map if !format.header => {
                return Err(invalid_input(
                    "a map needs a header: read the rows as a Vec",
                ));
            }
            Form::Map => {
                for (index, directory) in file.partition_columns.iter().enumerate() {
                    if !first_row.contains(&directory.name) {
                        origins.push(Origin::Directory(index));
                        names.push(&directory.name);
                    }
                }
            }
            Form::List => {}
            _ if format.header && cells.len() != width => {
                return Err(header_error(
                    first_row,
                    &format!("the type has {} columns", cells.len()),
                ));
            }
            _ => {
                width = cells.len();
                origins = (0..width).map(Origin::Stored).collect();
            }
        }
        let is_collection = matches!(layout[ROOT].form, Form::List | Form::Map);
        let columns = origins.into_iter().enumerate().map(|(index, origin)| {
            let slot = &layout[cells[if is_collection {
                cells.len() - 1
            } else {
                index
            }]];
            Column {
                origin,
                rejects_empty: !slot.takes_any_text() || (width == 1 && format.null.is_empty()),
                name: names.get(index).copied().unwrap_or_default(),
            }
        });
        Ok(Self {
            layout,
            file,
            format,
            columns: columns.collect(),
            width,
            has_null_markers: !format.null.is_empty() || !format.other_nulls.is_empty(),
        })
    }

    #[inline(always)]
    pub(super) fn read<T: Row>(&self, record: &Record<'_>, scratch: &mut String) -> Result<T> {
        let text = match record.text {
            Some(text) if !record.has_stray_quote && record.fields.len() == self.width => text,
            _ => return Err(self.malformed_row_error(record)),
        };
        T::read(&mut Cells {
            columns: self,
            remaining: &self.columns,
            slot: ROOT,
            key: None,
            text,
            fields: record.fields,
            scratch,
        })
    }

    #[cold]
    fn malformed_row_error(&self, record: &Record<'_>) -> RowError {
        match record.text {
            None => RowError::value(NOT_UTF8_ERROR),
            _ if record.has_stray_quote => RowError::value(STRAY_QUOTE_ERROR),
            _ => RowError::value(format!(
                "{} cells instead of {}: correct the row, or use ReadOptions::skip_bad_rows",
                record.fields.len(),
                self.width
            )),
        }
    }

    fn is_marker(&self, text: &str) -> bool {
        // Spaces around a number are ignored, so a marker such as -99 would otherwise be a value.
        let is_number = |null: &str| null.parse::<f64>().is_ok();
        let is_null = |null: &String| text == null || (text.trim() == null && is_number(null));
        is_null(&self.format.null) || self.format.other_nulls.iter().any(is_null)
    }
}

/// A position in one record.
struct Cells<'a> {
    columns: &'a Columns<'a>,
    /// Starts with the column of the current slot.
    remaining: &'a [Column<'a>],
    slot: usize,
    /// The name of a column, while it is read as the key of a map.
    key: Option<&'a str>,
    text: &'a str,
    fields: &'a [Field],
    scratch: &'a mut String,
}

impl<'a> Cells<'a> {
    #[inline(always)]
    fn current(&self) -> &'a Slot {
        &self.columns.layout[self.slot]
    }

    #[inline(always)]
    fn is_null(&self, column: &Column<'_>) -> bool {
        match column.origin {
            Origin::Stored(index) => {
                let field = &self.fields[index];
                let is_bare = field.quoting == Quoting::None;
                if field.start == field.end && column.rejects_empty {
                    true
                } else if self.columns.has_null_markers {
                    is_bare && self.columns.is_marker(&self.text[field.start..field.end])
                } else {
                    is_bare && field.start == field.end
                }
            }
            Origin::Directory(index) => self.columns.file.partition_columns[index].value.is_none(),
            Origin::Absent => true,
        }
    }

    /// Takes the text of the current cell. Only an empty null is a value of a field for text.
    #[inline(always)]
    fn take_text(&mut self) -> Result<&str> {
        if let Some(key) = self.key.take() {
            return Ok(key);
        }
        let slot = self.current();
        let column = self
            .remaining
            .split_off_first()
            .expect("each cell has a column");
        let is_null = self.is_null(column);
        let text = match column.origin {
            Origin::Stored(index) => self.fields[index].text(self.text, self.scratch),
            Origin::Directory(index) => self.columns.file.partition_columns[index]
                .value
                .as_deref()
                .unwrap_or("null"),
            Origin::Absent => "null",
        };
        if is_null && !(text.is_empty() && slot.takes_any_text()) {
            return Err(slot.null_error());
        }
        Ok(text)
    }

    /// Takes a collection in a cell. Its parser has not got it, so it is null.
    fn skip_null_collection(&mut self) -> bool {
        let is_in_cell = is_cell(self.current());
        self.remaining = &self.remaining[usize::from(is_in_cell)..];
        is_in_cell
    }
}

impl Source for Cells<'_> {
    #[inline(always)]
    fn take_null(&mut self) -> bool {
        let width = match is_cell(self.current()) {
            true => 1,
            false => cells_of(self.columns.layout, self.slot).map_or(0, |cells| cells.len()),
        };
        let is_null =
            self.key.is_none() && self.remaining.iter().take(width).all(|it| self.is_null(it));
        if is_null {
            self.remaining = self.remaining.get(width..).unwrap_or_default();
        }
        is_null
    }

    #[inline]
    fn has_text(&mut self) -> bool {
        self.key.is_some() || !self.is_null(&self.remaining[0])
    }

    #[inline(always)]
    fn scalar<T>(&mut self, convert: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        self.current()
            .convert(Value::Text(self.take_text()?), convert)
    }

    fn list(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        if self.skip_null_collection() {
            return Ok(());
        }
        self.slot = self.current().members[0];
        while !self.remaining.is_empty() {
            element(self)?;
        }
        Ok(())
    }

    fn map<K: Row, V: Row>(&mut self, mut insert: impl FnMut(K, V) -> Result<()>) -> Result<()> {
        if self.skip_null_collection() {
            return Ok(());
        }
        let members = &self.current().members;
        while let Some(column) = self.remaining.first() {
            self.key = Some(column.name);
            self.slot = members[0];
            let key = K::read(self)?;
            self.slot = members[1];
            insert(
                key,
                V::read(self).map_err(|error| error.in_column(column.name))?,
            )?;
        }
        Ok(())
    }

    #[inline(always)]
    fn record(&mut self, mut field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()> {
        let slot = self.slot;
        if self.current().has_parser {
            return Err(self.current().null_error());
        }
        for (index, member) in self.current().members.iter().enumerate() {
            if let [
                Column {
                    origin: Origin::Absent,
                    ..
                },
                rest @ ..,
            ] = self.remaining
            {
                self.remaining = rest;
                continue;
            }
            self.slot = *member;
            field(index, self)?;
        }
        self.slot = slot;
        Ok(())
    }

    fn missing(&self, field: usize) -> RowError {
        let path = &self.columns.layout[self.current().members[field]].path;
        RowError::schema(format!("no column {path}"))
    }

    #[inline]
    fn variant<T>(&mut self, data: impl FnOnce(usize, &mut Self) -> Result<T>) -> Result<T> {
        let (layout, slot) = (self.columns.layout, self.slot);
        let index = self.scalar(|value| layout.plain_variant(slot, value))?;
        // Without a column, the data of a variant such as `Empty(())` is null.
        let remaining = std::mem::take(&mut self.remaining);
        let value = data(index, self);
        self.remaining = remaining;
        value
    }

    fn foreign<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.scalar(|value| value.to_foreign())
    }
}
