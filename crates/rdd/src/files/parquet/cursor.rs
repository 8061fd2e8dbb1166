//! Reads rows from the columns of a batch, one value at a time or a whole column at once.

use std::sync::Arc;

use arrow_array::Array;
use rdd_types::{Text, TextColumn};
use serde::de::DeserializeOwned;

use super::column::Column;
use super::format::TimeUnit;
use super::kind::{Kind, Opaque};
use crate::Row;
use crate::files::layout::{Form, Layout, Slot};
use crate::row::access::{ColumnSource, Dictionary, Source, Stored};
use crate::row::schema::Leaf;
use crate::row::value::{Result, RowError, Value, Zone};

/// A position in one row.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    layout: &'a Layout,
    slot: usize,
    column: &'a Column,
    row: usize,
    /// A value that stands in for the column's, such as the name of a member or one of its bytes.
    part: Option<Value<'a>>,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(layout: &'a Layout, slot: usize, column: &'a Column, row: usize) -> Self {
        Self {
            layout,
            slot,
            column,
            row,
            part: None,
        }
    }

    #[inline(always)]
    fn current(&self) -> &'a Slot {
        &self.layout[self.slot]
    }

    /// Returns the position of member `index` of the current slot in `column`.
    #[inline(always)]
    fn member(&self, index: usize, column: &'a Column, row: usize) -> Self {
        Self::new(self.layout, self.current().members[index], column, row)
    }

    fn with_part(self, part: Value<'a>) -> Self {
        Self {
            part: Some(part),
            ..self
        }
    }

    #[inline(always)]
    fn is_null(&self) -> bool {
        self.part.is_none() && self.column.is_null(self.row)
    }

    #[inline]
    fn value(&self) -> Result<Value<'a>> {
        if let Some(part) = self.part {
            return Ok(part);
        }
        let leaf = self.current().leaf();
        match self.column.opaque {
            Some(Opaque::Interval) if leaf != Some(Leaf::Bytes) => Err(Opaque::Interval.error()),
            _ => self.column.value(self.row),
        }
    }

    #[cold]
    fn mismatch(&self, target: &str) -> RowError {
        self.column
            .mismatch(self.row, target)
            .in_column(&self.current().path)
    }
}

impl Source for Cursor<'_> {
    #[inline(always)]
    fn take_null(&mut self) -> bool {
        self.is_null()
    }

    fn has_text(&mut self) -> bool {
        !self.is_null() && matches!(self.value(), Ok(Value::Text(_)))
    }

    #[inline]
    fn scalar<T>(&mut self, convert: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        let slot = self.current();
        slot.convert(
            self.value().map_err(|error| error.in_column(&slot.path))?,
            convert,
        )
    }

    fn list(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        let column = self.column;
        let holds_bytes =
            self.layout[self.current().members[0]].leaf() == Some(Leaf::Unsigned { bits: 8 });
        match column.kind {
            _ if self.is_null() => Ok(()),
            Kind::List | Kind::Map => {
                let mut rows = column.elements(self.row);
                rows.try_for_each(|row| element(&mut self.member(0, &column.children[0], row)))
            }
            Kind::Bytes | Kind::Text | Kind::Uuid if holds_bytes => {
                let mut scratch = Vec::new();
                let bytes = column.value(self.row)?.to_bytes(&mut scratch)?;
                let at = |byte: &u8| {
                    self.member(0, column, self.row)
                        .with_part(Value::Integer((*byte).into()))
                };
                bytes.iter().try_for_each(|byte| element(&mut at(byte)))
            }
            _ => Err(self.mismatch("a list")),
        }
    }

    fn map<K: Row, V: Row>(&mut self, mut insert: impl FnMut(K, V) -> Result<()>) -> Result<()> {
        let column = self.column;
        let mut entry = |mut key: Self, mut value: Self| {
            let inserted = insert(K::read(&mut key)?, V::read(&mut value)?);
            inserted.map_err(|error| error.in_column(&self.current().path))
        };
        match column.kind {
            _ if self.is_null() => Ok(()),
            Kind::Map => column.elements(self.row).try_for_each(|row| {
                let parts = &column.children[0].children;
                entry(
                    self.member(0, &parts[0], row),
                    self.member(1, &parts[1], row),
                )
            }),
            Kind::Struct => column.children.iter().try_for_each(|child| {
                let key = self
                    .member(0, child, self.row)
                    .with_part(Value::Text(&child.name));
                entry(key, self.member(1, child, self.row))
            }),
            _ => Err(self.mismatch("a map")),
        }
    }

    #[inline]
    fn record(&mut self, mut field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()> {
        let column = self.column;
        let slot = self.current();
        if column.kind == Kind::List && slot.form == Form::Tuple && !self.is_null() {
            let rows = column.elements(self.row);
            if rows.len() != slot.members.len() {
                return Err(slot.error(format!(
                    "the list must have {} elements",
                    slot.members.len()
                )));
            }
            let mut numbered = rows.enumerate();
            return numbered.try_for_each(|(index, row)| {
                field(index, &mut self.member(index, &column.children[0], row))
            });
        }
        if column.kind != Kind::Struct || column.members.len() != slot.members.len() {
            return Err(self.mismatch("this struct or tuple"));
        }
        for (index, child) in column.members.iter().enumerate() {
            if let Some(child) = child {
                field(
                    index,
                    &mut self.member(index, &column.children[*child], self.row),
                )?;
            }
        }
        Ok(())
    }

    fn missing(&self, field: usize) -> RowError {
        let path = &self.layout[self.current().members[field]].path;
        RowError::schema(format!("no column {path}"))
    }

    fn variant<T>(&mut self, data: impl FnOnce(usize, &mut Self) -> Result<T>) -> Result<T> {
        let (layout, slot) = (self.layout, self.slot);
        data(
            self.scalar(|value| layout.plain_variant(slot, value))?,
            self,
        )
    }

    fn foreign<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.scalar(|value| value.to_foreign())
    }
}

/// One field in the selected rows of a batch.
#[derive(Clone, Copy)]
pub(super) struct WholeColumn<'a> {
    pub(super) layout: &'a Layout,
    pub(super) slot: usize,
    pub(super) column: &'a Column,
    pub(super) rows: usize,
    pub(super) selected: &'a [usize],
    /// The column of the enclosing `Option`. The rows in which it is null are not read.
    pub(super) optional: Option<&'a Column>,
}

impl WholeColumn<'_> {
    /// Returns whether each row that is read has a value, which means what its type says.
    fn is_plain(self) -> bool {
        // The nulls of a column include those of the structs around it.
        let has_no_nulls = self.column.null_count() == self.optional.map_or(0, Column::null_count);
        has_no_nulls
            && self.layout[self.slot].rule.is_none()
            && self.column.false_timestamps.is_none()
    }
}

impl<'a> ColumnSource<'a> for WholeColumn<'a> {
    type Cursor = Cursor<'a>;

    fn field(self, index: usize) -> Option<Self> {
        let slot = self.layout[self.slot].members[index];
        let column = match self.column.members.get(index)? {
            Some(child) => &self.column.children[*child],
            None if self.layout[slot].has_default => return None,
            None => self.column.absent.as_deref()?,
        };
        Some(Self {
            slot,
            column,
            ..self
        })
    }

    #[inline(always)]
    fn present(self) -> (Self, impl Fn(usize) -> bool) {
        let column = self.column;
        (
            Self {
                optional: Some(column),
                ..self
            },
            move |row| !column.is_null(row),
        )
    }

    fn stored(self) -> Stored<'a> {
        match (self.column.kind, self.column.integers()) {
            _ if !self.is_plain() => Stored::Other,
            (Kind::Float32 | Kind::Float64, _) => Stored::Floats(&self.column.floats),
            (Kind::Signed, Some(integers)) => Stored::Integers(integers),
            (Kind::Unsigned, Some(integers)) if integers.are_not_negative() => {
                Stored::Integers(integers)
            }
            (Kind::Decimal { scale }, Some(digits)) => Stored::Decimals { digits, scale },
            (Kind::Date, Some(days)) => Stored::Dates(days),
            (Kind::Timestamp(TimeUnit::Microseconds, zone), Some(micros)) => Stored::Timestamps {
                micros,
                is_utc: zone == Zone::UTC,
            },
            _ => Stored::Other,
        }
    }

    #[inline(always)]
    fn strs(self) -> Option<impl Fn(usize) -> &'a str> {
        let texts = self.column.texts.as_ref().filter(|_| self.is_plain())?;
        Some(
            #[inline(always)]
            move |row| texts.value(row),
        )
    }

    #[inline(always)]
    fn texts(self) -> Option<impl Fn(usize) -> Text> {
        let texts = TextColumn::new(self.column.texts.as_ref().filter(|_| self.is_plain())?);
        Some(
            #[inline(always)]
            move |row| texts.get(row),
        )
    }

    fn dictionary<T: Row>(self, convert: fn(&str) -> Option<T>) -> Option<Dictionary<'a, T>> {
        let coded = self.column.coded.as_ref().filter(|_| self.is_plain())?;
        let converted = coded.converted.get_or_init(|| {
            let texts = (0..coded.texts.len()).map(|code| convert(coded.texts.value(code)));
            Arc::new(texts.collect::<Option<Arc<[T]>>>())
        });
        Some(Dictionary {
            codes: &coded.codes,
            values: converted.downcast_ref::<Option<Arc<[T]>>>()?.clone()?,
        })
    }

    fn convert<T: Clone>(
        self,
        read: impl Fn(&mut Cursor<'a>) -> Result<T>,
    ) -> Option<Vec<Option<T>>> {
        let read = |row| read(&mut Cursor::new(self.layout, self.slot, self.column, row)).ok();
        let is_read = |row: &&usize| self.optional.is_none_or(|column| !column.is_null(**row));
        let mut rows = self.selected.iter().filter(is_read).peekable();
        let mut values = vec![None; self.rows];
        let constant = match rows.peek() {
            Some(first) if self.column.kind == Kind::Directory => Some(read(**first)?),
            _ => None,
        };
        for row in rows {
            values[*row] = Some(constant.clone().or_else(|| read(*row))?);
        }
        Some(values)
    }
}
