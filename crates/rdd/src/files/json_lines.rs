//! JSON Lines: one JSON value in each line.

use std::io;

use serde_json::error::Category;

use crate::data::Data;
use crate::files::file_system::Location;
use crate::files::partition_columns::deserialize_row;
use crate::files::row_type::RowType;
use crate::files::rows::ReadOptions;
use crate::files::source::parse_split;
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;

impl Context {
    /// The values of JSON Lines files. Blank lines are skipped, and directories such as `day=1` add
    /// fields. An action fails, with file and line, if a line is not a `T`.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    pub fn read_json_lines<T: Data>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_json_lines_with(location, &ReadOptions::default())
    }

    /// [`Self::read_json_lines`] with options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files.
    pub fn read_json_lines_with<T: Data>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        self.read_rows("readJsonLines", &location.into(), options, |split, rows| {
            let columns = RowType::of::<T>().partition_columns(split.file);
            parse_split(split, rows, |line| {
                // Concatenated files have byte-order marks in the middle.
                let line = line.trim_start_matches('\u{feff}');
                if line.trim_start().is_empty() {
                    return Ok(None);
                }
                let mut json = serde_json::Deserializer::from_str(line);
                let row = deserialize_row(&mut json, &columns);
                row.and_then(|row| json.end().map(|()| Some(row)))
                    .map_err(|error| describe(&error))
            })
        })
    }
}

fn describe(error: &serde_json::Error) -> String {
    // The parser sees one line at a time.
    let message = error
        .to_string()
        .replace(" at line 1 column ", " at column ");
    match error.classify() {
        Category::Eof => format!("{message}: put each value in one line, as by `jq -c`"),
        _ => message,
    }
}

impl<T: Data> Rdd<T> {
    /// Like [`Self::save_as_text_file`], to files `part-00000.jsonl` and so on.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the destination exists, or an element has no form in JSON,
    /// as with NaN, infinities and `Some(None)`.
    pub fn save_as_json_lines(&self, location: impl Into<Location>) -> Result<(), JobError> {
        self.save_lines(&location.into(), ".jsonl", |value, line| {
            super::null_check::check::<false>(value)?;
            Ok(serde_json::to_writer(line, value)?)
        })
    }
}
