//! JSON Lines: one JSON value in each line.

mod array;
mod exact;
mod integers;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read};

use serde::de::IgnoredAny;
use serde_json::error::Category;

use self::exact::{Exact, Source};
use crate::data::Data;
use crate::files::bad_rows::Place;
use crate::files::buffered;
use crate::files::contract::Contract;
use crate::files::file_system::{Location, map_concurrently};
use crate::files::kept_files::{check_columns, check_kept_files};
use crate::files::listing::InputFile;
use crate::files::partition_columns::deserialize_row;
use crate::files::row_type::{FieldInfo, RowType};
use crate::files::rows::{FileSplit, ReadOptions, RowSink};
use crate::files::source::parse_split;
use crate::files::text_input::{NOT_UTF8_ERROR, TextInput};
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;
use crate::row::is_derived_row;
use crate::storage::skipped_fields::check_offsets_in_text;
use crate::storage::task::Halt;

/// The size of the longest line.
const FIRST_ROW_BYTES_MAX: u64 = 256 << 20;

impl Context {
    /// Reads JSON Lines files as a dataset. A file may also be one array of rows.
    ///
    /// Blank lines are skipped, and partition directories such as `day=1` supply additional fields.
    /// If a line cannot be converted to `T`, the action fails and reports the file and line.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    pub fn read_json_lines<T: Data>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_json_lines_with(location, &ReadOptions::default())
    }

    /// Like [`Self::read_json_lines`], but with custom options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files, or lacks a field of a derived row.
    pub fn read_json_lines_with<T: Data>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        self.read_rows(
            "readJsonLines",
            &location.into(),
            options,
            &|file| Some(leading_rows(file).into_iter().next().unwrap_or_default()),
            &|files| check_keys(&options.contract::<T>()?, files),
            read_split,
        )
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

fn check_keys(contract: &Contract, files: &[InputFile]) -> io::Result<()> {
    if contract.is_empty() {
        return Ok(());
    }
    let keys_of_files = map_concurrently(files, &|file| {
        io::Result::Ok(BTreeSet::from_iter(
            leading_rows(file).into_iter().flatten(),
        ))
    })?;
    let keys = Vec::from_iter(BTreeSet::from_iter(keys_of_files.iter().flatten().cloned()));
    let with_rows = files
        .iter()
        .zip(&keys_of_files)
        .filter(|(_, own)| !own.is_empty());
    for (file, _) in with_rows.clone() {
        contract.check_keys(file, &keys)?;
    }
    // A row may omit its nulls, so a key that only other files have is no error.
    let mut lacks = with_rows.filter_map(|(file, own)| {
        let own = Vec::from_iter(own.iter().cloned());
        contract.check_keys(file, &own).err()
    });
    if let Some(lack) = lacks.next() {
        log::warn!("{lack}");
    }
    Ok(())
}

fn read_split<T: Data>(split: &FileSplit<'_>, rows: &mut RowSink<'_, T>) -> Result<(), Halt> {
    let failed = |error| split.file.error(error);
    let (text, row_type) = (
        TextInput::open(split.file).map_err(failed)?,
        RowType::of::<T>(),
    );
    let columns = row_type.partition_columns(split.file);
    // Serde would fill the fields of a struct from an array, by position.
    let needs_keys = is_derived_row::<T>() && !row_type.fields().is_empty();
    let parse = |value: &str| {
        if needs_keys && value.trim_start().starts_with('[') {
            return Err(serde::de::Error::custom(
                "an array is no row: use an object",
            ));
        }
        integers::parse_leniently(value, |value| {
            let mut json = serde_json::Deserializer::from_str(value);
            let mut row = deserialize_row::<T, _>(Exact(&mut json, &Source::new(value)), &columns);
            buffered::verify(&mut row);
            row.and_then(|row| json.end().map(|()| row))
        })
    };
    if !array::is_array(&text, row_type, &|line| parse(line).map(drop)).map_err(failed)? {
        return parse_split(&text, &split.range, rows, |line| {
            // A file made by concatenating other files can have a byte-order mark on any line.
            let line = line.trim_start_matches('\u{feff}');
            if line.trim_start().is_empty() {
                return Ok(None);
            }
            parse(line)
                .map(Some)
                .map_err(|error| describe_error(&error, line))
        });
    }
    // An array cannot be split, so it belongs to the split with its first byte.
    if split.range.start > 0 {
        return Ok(());
    }
    array::for_each_element(&text, |element, offset| {
        let error = match str::from_utf8(element).map(parse) {
            Ok(Ok(row)) => return rows.push(row, element.len()),
            Ok(Err(error)) => error,
            Err(_) => serde::de::Error::custom(NOT_UTF8_ERROR),
        };
        let place = Place::Text(&text, offset);
        let reason = |error| format!("in the element that starts here: {error}");
        // After a syntax error, it is unknown how many rows would be skipped.
        serde_json::from_slice::<IgnoredAny>(element)
            .map_err(|error| place.error(&reason(error)))?;
        rows.reject(place, element, &reason(error))
    })
}

fn describe_error(error: &serde_json::Error, line: &str) -> String {
    // The parser sees one line at a time, so its line number is always 1. Remove it.
    let message = error
        .to_string()
        .replace(" at line 1 column ", " at column ");
    let rest = line.get(error.column().saturating_sub(1)..).unwrap_or("");
    match error.classify() {
        Category::Eof => format!("{message}: put each value in one line, as by `jq -c`"),
        Category::Syntax if rest.starts_with("NaN") || rest.starts_with("Infinity") => {
            format!("{message}: JSON has no NaN or Infinity, so write null, or use Parquet")
        }
        _ => message,
    }
}

impl<T: Data> Rdd<T> {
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
            let fields = FieldInfo::all::<T>();
            // Rows may omit a key, so only the keys that no field has are certain to differ.
            let known = Vec::from_iter(fields.iter().flat_map(|field| &field.names));
            let mut dropped = BTreeSet::from_iter(rows.iter().flatten().map(String::as_str));
            dropped.retain(|key| !known.is_empty() && !known.contains(&key));
            check_columns(&location, file, &dropped, &BTreeSet::new())
        })?;
        self.save_parts(&location, ".jsonl", |rows, part, failed| {
            rows.write_lines(part, failed, |value, line| {
                super::null_check::check(value)?;
                check_offsets_in_text(value)?;
                Ok(serde_json::to_writer(line, &rows.stored(value))?)
            })
        })
    }
}
