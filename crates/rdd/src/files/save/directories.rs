//! Assigns rows to Hive's partition directories, such as `day=1/town=Bonn`.

use std::collections::BTreeMap;
use std::io;

use percent_encoding::percent_encode_byte;
use rustc_hash::FxHashMap;
use serde::Serialize;

use crate::Row;
use crate::files::file_system::invalid_data;
use crate::files::layout::{Form, Layout, ROOT};
use crate::files::partition_columns::HIVE_NULL;
use crate::row::access::Sink;
use crate::row::schema::Leaf;
use crate::row::value::{Result, RowError, Value};

/// The most directories that one task writes. It bounds the memory of their names.
const DIRECTORIES_MAX: usize = 100_000;
/// These bytes are in no UTF-8 text.
const END_OF_VALUE: u8 = 0xff;
const NULL: u8 = 0xfe;

/// The directories that a task has met, numbered from 0.
pub(super) struct Directories<'a> {
    layout: &'a Layout,
    columns: &'a [usize],
    /// Each path ends in a slash.
    by_path: BTreeMap<String, usize>,
    by_values: FxHashMap<Vec<u8>, usize>,
    /// The texts of the current row's partition columns, which are cheaper to make than a path.
    values: Vec<u8>,
    slot: usize,
}

impl<'a> Directories<'a> {
    pub(super) fn new(layout: &'a Layout, columns: &'a [usize]) -> Self {
        Self {
            layout,
            columns,
            by_path: BTreeMap::new(),
            by_values: FxHashMap::default(),
            values: Vec::new(),
            slot: ROOT,
        }
    }

    /// Returns the number of the directory that `row` belongs in.
    pub(super) fn number_of(&mut self, row: &impl Row) -> io::Result<usize> {
        self.values.clear();
        row.write(self).map_err(invalid_data)?;
        match self.by_values.get(&self.values) {
            Some(number) => Ok(*number),
            None => self.add(),
        }
    }

    fn add(&mut self) -> io::Result<usize> {
        let next = self.by_path.len();
        if next == DIRECTORIES_MAX {
            return Err(invalid_data(format!(
                "a task has rows for over {DIRECTORIES_MAX} directories: partition by columns \
                 with fewer values"
            )));
        }
        let mut path = String::new();
        for (column, value) in self
            .columns
            .iter()
            .zip(self.values.split(|it| *it == END_OF_VALUE))
        {
            let name = self.layout[*column].name();
            let text = match str::from_utf8(value) {
                Ok(HIVE_NULL) => {
                    return Err(invalid_data(format!(
                        "partition column {name} has the text that stands for null: map it to None \
                         or to another text"
                    )));
                }
                Ok(text) => escape(text),
                Err(_) => HIVE_NULL.to_owned(),
            };
            path += &format!("{name}={text}/");
        }
        let number = *self.by_path.entry(path).or_insert(next);
        self.by_values.insert(self.values.clone(), number);
        Ok(number)
    }

    pub(super) fn into_paths(self) -> BTreeMap<String, usize> {
        self.by_path
    }
}

/// [`find_columns`] admits only a struct, and only its single values.
impl Sink for Directories<'_> {
    fn null(&mut self) -> Result<()> {
        self.values.push(NULL);
        Ok(())
    }

    #[inline]
    fn scalar(&mut self, value: Value<'_>) -> Result<()> {
        value.write(&mut self.values)
    }

    fn list<'a, T: Row>(&mut self, _: impl Iterator<Item = &'a T>) -> Result<()> {
        unreachable!("a list is no partition column")
    }

    fn map<'a, K: Row, V: Row>(&mut self, _: impl Iterator<Item = (&'a K, &'a V)>) -> Result<()> {
        unreachable!("a map is no partition column")
    }

    #[inline]
    fn record(&mut self, field: impl Fn(usize, &mut Self) -> Result<()>) -> Result<()> {
        for column in self.columns {
            self.slot = *column;
            let index = self.layout.fields().iter().position(|it| it == column);
            let path = &self.layout[*column].path;
            let in_column = |error: RowError| error.in_column(path);
            field(index.expect("the column is a field"), self).map_err(in_column)?;
            self.values.push(END_OF_VALUE);
        }
        Ok(())
    }

    fn variant(&mut self, index: usize, _: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.scalar(Value::Text(
            self.layout.plain_variant_name(self.slot, index)?,
        ))
    }

    fn foreign(&mut self, _: &impl Serialize) -> Result<()> {
        unreachable!("a serde type is no partition column")
    }
}

/// Checks the partition columns, and returns their slots.
pub(super) fn find_columns(columns: &[String], layout: &Layout) -> Result<Vec<usize>, String> {
    let mut slots = Vec::new();
    for (index, name) in columns.iter().enumerate() {
        // Other programs skip hidden directories, and do not all decode the escapes in a name.
        if name.is_empty() || name.starts_with(['.', '_']) || name.contains(is_special) {
            return Err(format!(
                "{name:?} cannot name a directory: rename the column"
            ));
        }
        if columns[..index].contains(name) {
            return Err(format!("partition_by has {name} twice: remove one"));
        }
        let fields = layout.field_names();
        if fields.is_empty() || layout[ROOT].is_nullable {
            return Err("partition_by needs named columns: map the rows to a struct".to_owned());
        }
        let Some(index) = fields.iter().position(|field| field == name) else {
            return Err(format!(
                "partition column {name} is no field: use one of {fields:?}"
            ));
        };
        let slot = layout.fields()[index];
        let is_float = matches!(layout[slot].leaf(), Some(Leaf::Float32 | Leaf::Float64));
        if is_float || !matches!(layout[slot].form, Form::Leaf(_) | Form::Enum) {
            return Err(format!(
                "partition column {name} is a float or no single value: convert it to text"
            ));
        }
        slots.push(slot);
    }
    if !slots.is_empty() && slots.len() == layout.fields().len() {
        return Err("no column is left for the files: partition by fewer columns".to_owned());
    }
    Ok(slots)
}

/// Hive's special characters, those that Windows forbids, and the `$` of Hadoop's `_$folder$`.
fn is_special(c: char) -> bool {
    c.is_ascii_control() || "\"#%'*/:=?\\{[]^<>|$".contains(c)
}

/// Escapes only ASCII, because Hive decodes each escape as a whole character.
fn escape(text: &str) -> String {
    // DuckDB reads `null` as null, Windows drops a final dot or space, and Hadoop hides a name that
    // ends in `._COPYING_`.
    let escapes_last = text.eq_ignore_ascii_case("null")
        || text.ends_with(['.', ' '])
        || text.ends_with("._COPYING_");
    let mut escaped = String::new();
    for (index, c) in text.char_indices() {
        if is_special(c) || (escapes_last && index + 1 == text.len()) {
            escaped.push_str(percent_encode_byte(text.as_bytes()[index]));
        } else {
            escaped.push(c);
        }
    }
    escaped
}
