//! JSON Lines: one JSON value in each line.

mod array;
mod keys;
mod reader;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;

use serde::de::IgnoredAny;

use self::keys::KeyJudge;
use self::reader::RowReader;
use self::writer::RowWriter;
use crate::Row;
use crate::files::bad_rows::Place;
use crate::files::file_system::{Location, invalid_data};
use crate::files::kept_files::{check_columns, check_kept_files};
use crate::files::layout::{Layout, ROOT};
use crate::files::listing::InputFile;
use crate::files::read_options::ReadOptions;
use crate::files::rows::{FileSplit, RowSink};
use crate::files::save::WRITE_BUFFER_BYTES;
use crate::files::text_input::{NOT_UTF8_ERROR, TextInput};
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;
use crate::row::value::RowError;
use crate::storage::task::Halt;

/// The size of the longest line.
const FIRST_ROW_BYTES_MAX: u64 = 256 << 20;

impl Context {
    /// Reads JSON Lines files as a dataset. A file may also be one array of rows.
    ///
    /// Blank lines are skipped, and partition directories such as `day=1` supply additional fields.
    /// If a line cannot be converted to `T`, the action fails and reports the file and line. So it
    /// does if no row of a file has the key of a field, but one has a key that no field reads.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    pub fn read_json_lines<T: Row>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_json_lines_with(location, &ReadOptions::default())
    }

    /// Like [`Self::read_json_lines`], but with custom options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files, or an option names no field.
    pub fn read_json_lines_with<T: Row>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        let mut input = self.find_input::<T>(&location.into(), options)?;
        input.select_directories(&|file| {
            Some(leading_rows(file).into_iter().next().unwrap_or_default())
        })?;
        let judge = KeyJudge::default();
        Ok(input.read("readJsonLines", move |split, rows| {
            read_split(split, &judge, rows)
        }))
    }
}

/// Returns the keys of each row in the first 64 KiB, or else of the longer first one.
fn leading_rows(file: &InputFile) -> Vec<Vec<String>> {
    // The reading task reports a file that cannot be read.
    let Ok(text) = TextInput::open(file) else {
        return Vec::new();
    };
    let (head, _) = text.peek(text.start()).unwrap_or_default();
    let first_start = memchr::memchr(b'{', &head);
    let (mut rows, mut rest) = (Vec::new(), head.as_slice());
    while let Some(start) = memchr::memchr(b'{', rest) {
        rest = &rest[start..];
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter();
        let row: Option<BTreeMap<String, IgnoredAny>> = values.next().and_then(Result::ok);
        let length = match row {
            Some(_) => values.byte_offset(),
            None => memchr::memchr(b'\n', rest).unwrap_or(rest.len()),
        };
        rows.extend(row.map(|row| row.into_keys().collect()));
        rest = &rest[length..];
    }
    if let Some(start) = first_start.filter(|_| rows.is_empty()) {
        rows.extend(keys_at(&text, text.start() + start as u64));
    }
    rows
}

fn keys_at(text: &TextInput<'_>, offset: u64) -> Option<Vec<String>> {
    let reader = BufReader::new(text.read_from(offset).ok()?.take(FIRST_ROW_BYTES_MAX));
    let mut values = serde_json::Deserializer::from_reader(reader).into_iter();
    let row: BTreeMap<String, IgnoredAny> = values.next()?.ok()?;
    Some(row.into_keys().collect())
}

fn read_split<T: Row>(
    split: &FileSplit<'_>,
    judge: &KeyJudge,
    rows: &mut RowSink<'_, T>,
) -> Result<(), Halt> {
    let failed = |error| split.file.error(error);
    let text = TextInput::open(split.file).map_err(failed)?;
    let new_reader = || RowReader::new(split.layout, split.file);
    let parse = |line: &str| new_reader().read::<T>(line).map(drop);
    let is_array = array::is_array(&text, split.layout[ROOT].form, &parse).map_err(failed)?;
    let mut reader = new_reader();
    let outcome = for_each_value(&text, is_array, &split.range, &mut |value, offset| {
        let row = value
            .map_err(|_| RowError::value(NOT_UTF8_ERROR))
            .and_then(|value| reader.read(value));
        let bytes = value.map_or_else(|bytes| bytes, str::as_bytes);
        let place = Place::Text(&text, offset);
        match row {
            Ok(row) => rows.push(row, bytes.len()),
            Err(error) if is_array => {
                let reason = |error: &dyn std::fmt::Display| {
                    format!("in the element that starts here: {error}")
                };
                // After a syntax error, it is unknown how many rows would be skipped.
                serde_json::from_slice::<IgnoredAny>(bytes)
                    .map_err(|it| place.error(&reason(&it)))?;
                rows.reject(place, bytes, &reason(&error))
            }
            Err(error) => rows.reject(place, bytes, &error),
        }
    });
    if let Err(Halt::Failed(_)) = outcome {
        return outcome;
    }
    judge.judge(split.file, split.layout, reader.seen(), &|is_enough| {
        let mut reader = new_reader();
        let searched = for_each_value(&text, is_array, &(0..u64::MAX), &mut |value, _| {
            let _ = value.map(|value| reader.read::<T>(value));
            if is_enough(reader.seen()) {
                Err(Halt::LimitReached)
            } else {
                Ok(())
            }
        });
        searched.or_else(|halt| {
            if let Halt::LimitReached = halt {
                Ok(())
            } else {
                Err(halt)
            }
        })
    })?;
    outcome
}

/// Receives the text of a row, or its bytes if they are not UTF-8, and its offset.
type ValueReader<'a> = &'a mut dyn FnMut(Result<&str, &[u8]>, u64) -> Result<(), Halt>;

fn for_each_value(
    text: &TextInput<'_>,
    is_array: bool,
    range: &Range<u64>,
    f: ValueReader<'_>,
) -> Result<(), Halt> {
    if !is_array {
        return text.for_each_line(range, &mut |line, offset| {
            // A file made by concatenating other files can have a byte-order mark on any line.
            match line.map(|line| line.trim_start_matches('\u{feff}')) {
                Some(line) if line.trim_start().is_empty() => Ok(()),
                line => f(line.ok_or(&[]), offset),
            }
        });
    }
    // An array cannot be split, so it belongs to the split with its first byte.
    if range.start > 0 {
        return Ok(());
    }
    array::for_each_element(text, |element, offset| {
        f(str::from_utf8(element).or(Err(element)), offset)
    })
}

impl<T: Row> Rdd<T> {
    /// Like [`Self::save_as_text_file`], but writes JSON Lines files (`part-00000.jsonl` and so
    /// on).
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the destination exists, or an element contains a value that
    /// JSON cannot represent, such as NaN, an infinity or `Some(None)`.
    pub fn save_as_json_lines(&self, location: impl Into<Location>) -> Result<(), JobError> {
        let location = location.into();
        check_kept_files(&self.context, &location, &|file| {
            let rows = leading_rows(file);
            let layout = Layout::of::<T>();
            let fields = Vec::from_iter(layout.fields().iter().map(|field| &layout[*field]));
            // Rows may omit a key, so only the keys that no field has are certain to differ.
            let mut dropped = BTreeSet::from_iter(rows.iter().flatten().map(String::as_str));
            dropped.retain(|key| {
                !fields.is_empty() && !fields.iter().any(|it| it.has_exact_name(key))
            });
            check_columns(&location, file, &dropped, &BTreeSet::new())
        })?;
        self.save_parts(&location, ".jsonl", |rows, part, failed| {
            let mut writer = RowWriter::new(rows.layout, rows.omitted);
            rows.for_each(|row| {
                writer
                    .write(row)
                    .map_err(|error| failed(invalid_data(error)))?;
                // A write of this size bypasses the part's own buffer.
                if writer.output.len() >= WRITE_BUFFER_BYTES {
                    part.write_all(&writer.output).map_err(failed)?;
                    writer.output.clear();
                }
                Ok(())
            })?;
            Ok(part.write_all(&writer.output).map_err(failed)?)
        })
    }
}
