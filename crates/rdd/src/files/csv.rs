//! CSV files as datasets.

mod file;
mod header;
mod reader;
mod spark;
mod tokenizer;
mod writer;

use std::io::{self, ErrorKind, Write};

use self::file::CsvFile;
use self::header::header_error;
use self::reader::{Columns, cells_of};
use self::tokenizer::Record;
use self::writer::RowWriter;
use crate::Row;
use crate::files::bad_rows::Place;
use crate::files::file_system::{Location, invalid_data, map_concurrently};
use crate::files::kept_files::{check_columns, check_kept_files};
use crate::files::layout::{Form, Layout, ROOT, invalid_input};
use crate::files::listing::InputFile;
use crate::files::read_options::ReadOptions;
use crate::files::rows::{FileSplit, RowSink};
use crate::files::save::{WRITE_BUFFER_BYTES, write_error};
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;
use crate::storage::task::Halt;

/// A dialect of CSV. The default is RFC 4180 with a header.
///
/// ```
/// # let (context, directory) = (rdd::Context::local(2)?, tempfile::tempdir()?);
/// # let path = directory.path().join("readings.csv");
/// std::fs::write(&path, "1;20\n2;NA\n")?;
/// let format = rdd::CsvFormat::default().delimiter(b';').header(false).null("NA");
/// let rows = context.read_csv_with::<(u8, Option<i32>)>(&path, &format, &Default::default())?;
/// assert_eq!(rows.collect()?, [(1, Some(20)), (2, None)]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Row)]
#[must_use]
pub struct CsvFormat {
    delimiter: Option<u8>,
    quote: Option<u8>,
    escape: Option<u8>,
    escapes_formulas: bool,
    header: bool,
    null: String,
    other_nulls: Vec<String>,
    skip_lines: usize,
    max_row_bytes: Option<usize>,
}

impl Default for CsvFormat {
    fn default() -> Self {
        Self {
            delimiter: None,
            quote: Some(b'"'),
            escape: None,
            escapes_formulas: false,
            header: true,
            null: String::new(),
            other_nulls: Vec::new(),
            skip_lines: 0,
            max_row_bytes: None,
        }
    }
}

impl CsvFormat {
    /// Sets the delimiter. By default, writers use a comma, and readers detect a comma, semicolon,
    /// tab or `|` from the first row of each file.
    pub fn delimiter(mut self, delimiter: u8) -> Self {
        self.delimiter = Some(delimiter);
        self
    }

    /// Sets the quote character, or turns quoting off.
    pub fn quote(mut self, quote: Option<u8>) -> Self {
        self.quote = quote;
        self
    }

    /// Sets the character that makes a quote, or itself, literal inside quotes. Spark's is `b'\\'`.
    /// Readers still accept doubled quotes.
    pub fn escape(mut self, escape: u8) -> Self {
        self.escape = Some(escape);
        self
    }

    /// Sets whether an apostrophe is written before text that a spreadsheet could take for a
    /// formula, such as `=1+1`. Readers keep the apostrophe. For writing only.
    pub fn escape_formulas(mut self, escapes: bool) -> Self {
        self.escapes_formulas = escapes;
        self
    }

    /// Sets whether each file starts with column names. Without them, fields are read in order.
    pub fn header(mut self, header: bool) -> Self {
        self.header = header;
        self
    }

    /// Sets the unquoted text that represents `None`, such as `NA`. Only an `Option` field accepts
    /// this text. By default an empty cell represents `None`, and `""` is empty text.
    pub fn null(mut self, text: &str) -> Self {
        self.null = text.to_owned();
        self
    }

    /// Adds a further unquoted text that represents `None`. For reading only.
    pub fn also_null(mut self, text: &str) -> Self {
        self.other_nulls.push(text.to_owned());
        self
    }

    /// Skips lines at the start of each input file, such as a title. For reading only.
    pub fn skip_lines(mut self, lines: usize) -> Self {
        self.skip_lines = lines;
        self
    }

    /// Sets the maximum size of a row, which is 2 MiB by default. A task may read this far beyond
    /// each end of its split to find out whether the boundary lies inside quotes. Applies only to
    /// reading.
    pub fn max_row_bytes(mut self, bytes: usize) -> Self {
        self.max_row_bytes = Some(bytes);
        self
    }

    fn is_quote_or_escape(&self, byte: u8) -> bool {
        [self.quote, self.escape].contains(&Some(byte))
    }

    fn resolve_on_driver(&self, context: &Context) -> io::Result<Self> {
        let format = context.on_driver(|| self.clone());
        let mut special = vec![b'\r', b'\n'];
        for byte in [format.delimiter.unwrap_or(b',')]
            .into_iter()
            .chain(format.quote)
        {
            if !(1..128).contains(&byte) || special.contains(&byte) {
                let message =
                    "delimiter and quote must be different ASCII characters, not line ends";
                return Err(io::Error::new(ErrorKind::InvalidInput, message));
            }
            special.push(byte);
        }
        if let Some(escape) = format.escape
            && format.quote != Some(escape)
            && (format.quote.is_none() || !escape.is_ascii() || special.contains(&escape))
        {
            let message = "an escape needs a quote, and must be ASCII but no delimiter or line end";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        let mut nulls = format
            .other_nulls
            .iter()
            .chain(std::iter::once(&format.null));
        if nulls.any(|null| null.bytes().any(|byte| special.contains(&byte))) {
            let message = "the text for null must not contain a delimiter, quote or line end";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(format)
    }
}

impl Context {
    /// Reads CSV files as a dataset of rows.
    ///
    /// Struct fields are matched by name against each file's header and against partition
    /// directories such as `day=1`. Tuple fields are matched by position. Large files are split. If
    /// a row cannot be converted to `T`, the action fails and reports the file and line.
    ///
    /// ```
    /// #[derive(Clone, rdd::Row)]
    /// struct Sale {
    ///     town: String,
    ///     cents: u64,
    /// }
    ///
    /// # let (context, directory) = (rdd::Context::local(2)?, tempfile::tempdir()?);
    /// # let path = directory.path().join("sales.csv");
    /// std::fs::write(&path, "id,cents,town\n1,500,Bonn\n2,700,Bonn\n")?;
    /// let sales = context.read_csv::<Sale>(&path)?;
    /// let totals = sales.map(|sale| (sale.town, sale.cents)).reduce_by_key(2, |a, b| a + b);
    /// assert_eq!(totals.collect_as_map()?["Bonn"], 1200);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    pub fn read_csv<T: Row>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_csv_with(location, &CsvFormat::default(), &ReadOptions::default())
    }

    /// Like [`Self::read_csv`], but with a custom dialect and options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files, `format` has conflicting settings, or a file
    /// lacks a field.
    pub fn read_csv_with<T: Row>(
        &self,
        location: impl Into<Location>,
        format: &CsvFormat,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        let format = format.resolve_on_driver(self)?;
        if format.escapes_formulas {
            let message = "escape_formulas is for writing: omit it";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        let mut input = self.find_input::<T>(&location.into(), options)?;
        let layout = input.layout.clone();
        cells_of(&layout, ROOT)?;
        input.select_directories(&|file| match open::<T>(file, &format, &layout) {
            Ok(Some(file)) if format.header => file.may_have_rows().then_some(file.first_row),
            _ => Some(Vec::new()),
        })?;
        self.io_on_driver(|| check_headers::<T>(&input.files, &format, &layout))?;
        Ok(input.read("readCsv", move |split, rows| {
            read_split(split, &format, rows)
        }))
    }
}

fn check_headers<T: Row>(
    files: &[InputFile],
    format: &CsvFormat,
    layout: &Layout,
) -> io::Result<()> {
    if !format.header && layout.slots.iter().any(|slot| slot.may_be_absent) {
        return Err(invalid_input(
            "without a header, no column can be absent: omit may_be_absent",
        ));
    }
    if !format.header || layout.fields().is_empty() {
        return Ok(());
    }
    // The reading task reports a file that cannot be read.
    let checked = map_concurrently(files, &|file| match open::<T>(file, format, layout) {
        Ok(Some(opened)) => layout.check_columns(file, &opened.first_row),
        _ => Ok(()),
    });
    checked.map(drop)
}

fn check_kept_header<T: Row>(
    location: &Location,
    file: &InputFile,
    format: &CsvFormat,
) -> Result<(), String> {
    let layout = Layout::of::<T>();
    let mut fields = Vec::from_iter(layout.fields().iter().map(|field| &layout[*field]));
    let partition_columns = &location.saving.partition_columns;
    fields.retain(|field| !partition_columns.iter().any(|name| field.has_name(name)));
    if fields.is_empty() {
        return Ok(());
    }
    let delimiter = format.delimiter.unwrap_or(b',');
    let dialect = format.clone().header(false).delimiter(delimiter);
    let Ok(Some(opened)) = open::<T>(file, &dialect, &layout) else {
        return Ok(());
    };
    let cells = opened.first_row;
    let field_of = |cell: &str| fields.iter().position(|field| field.has_name(cell));
    let named = Vec::from_iter(cells.iter().filter_map(|cell| field_of(cell)));
    let problem = match format.header {
        true if named.is_empty() => "the first row names none of these columns",
        true if !named.is_sorted() => "the columns have another order",
        false if named.len() == cells.len() => "the first row is a header",
        false if cells.len() != fields.len() => "the first row has another number of columns",
        false => return Ok(()),
        true => {
            let name = |cell| field_of(cell).map_or(cell, |index| fields[index].name());
            let old = cells.iter().map(String::as_str).map(name);
            let new = fields.iter().map(|field| field.name());
            return check_columns(location, file, &old.collect(), &new.collect());
        }
    };
    Err(problem.to_owned())
}

fn open<'a, T: Row>(
    file: &'a InputFile,
    format: &CsvFormat,
    layout: &Layout,
) -> Result<Option<CsvFile<'a>>, Halt> {
    CsvFile::open(
        file,
        format,
        layout,
        &|header: &[String], record: &Record<'_>| {
            Columns::resolve(file, header, format, layout)
                .is_ok_and(|columns| columns.read::<T>(record, &mut String::new()).is_ok())
        },
    )
}

fn read_split<T: Row>(
    split: &FileSplit<'_>,
    format: &CsvFormat,
    rows: &mut RowSink<'_, T>,
) -> Result<(), Halt> {
    let layout = split.layout;
    let Some(file) = open::<T>(split.file, format, layout)? else {
        return Ok(());
    };
    if file.title_lines > 0 && split.range.start == 0 {
        let (path, lines) = (split.file.path.display(), file.title_lines);
        log::warn!("{path}: skipping {lines} line(s) above the header");
    }
    if format.header && !matches!(layout[ROOT].form, Form::Struct | Form::Map) {
        file.check_column_order(split.listing, format, layout)?;
    }
    let columns = Columns::resolve(split.file, &file.first_row, format, layout)
        .map_err(|error| split.file.error(error))?;
    let mut scratch = String::new();
    let is_from_spark = format.escape.is_none() && spark::is_part_file(&split.file.path);
    file.for_each_record(&split.range, &mut |record| {
        if record.bytes.starts_with("\u{feff}".as_bytes())
            && format.header
            && file.repeats_header(record)?
        {
            return Ok(());
        } else if is_from_spark && spark::has_escaped_backslash(record) {
            return Err(file.text.error_at(record.offset, &spark::ESCAPE_ERROR));
        }
        match columns.read(record, &mut scratch) {
            Ok(row) => rows.push(row, record.bytes.len()),
            // Spreadsheets write empty rows as `,,`. Skip such a row if the type does not accept
            // it.
            Err(_) if record.is_blank() => Ok(()),
            // If such rows were skipped, the others would keep their doubled backslashes.
            Err(_) if format.escape.is_none() && spark::has_escaped_quote(record) => {
                Err(file.text.error_at(record.offset, &spark::ESCAPE_ERROR))
            }
            Err(error) if error.affects_all_rows() => {
                let error = header_error(&file.first_row, &error.to_string());
                Err(split.file.error(error).into())
            }
            Err(error) => rows.reject(Place::Text(&file.text, record.offset), record.bytes, &error),
        }
    })
}

impl<T: Row> Rdd<T> {
    /// Like [`Self::save_as_text_file`], but writes CSV files (`part-00000.csv` and so on), each
    /// with a header. Columns are named after the struct's fields. Tuple columns are named `_c0`,
    /// `_c1` and so on.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the destination exists, a field holds a collection or a
    /// struct, the rows of one file have different columns, or a `Some` would be read back as
    /// `None` (see [`CsvFormat::null`]).
    pub fn save_as_csv(&self, location: impl Into<Location>) -> Result<(), JobError> {
        self.save_as_csv_with(location, &CsvFormat::default())
    }

    /// Like [`Self::save_as_csv`], but with a custom dialect.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::save_as_csv`]. Also fails if `format` has a setting that applies
    /// only to reading.
    pub fn save_as_csv_with(
        &self,
        location: impl Into<Location>,
        format: &CsvFormat,
    ) -> Result<(), JobError> {
        let location = location.into();
        let format = format
            .resolve_on_driver(&self.context)
            .map_err(|error| write_error(&location, &error))?;
        if format.skip_lines > 0 || format.max_row_bytes.is_some() {
            let message = "skip_lines and max_row_bytes are for reading: omit them";
            return Err(write_error(&location, &message));
        }
        if !format.other_nulls.is_empty() {
            let message = "also_null is for reading: omit it";
            return Err(write_error(&location, &message));
        }
        cells_of(&Layout::of::<T>(), ROOT).map_err(|error| write_error(&location, &error))?;
        check_kept_files(&self.context, &location, &|file| {
            check_kept_header::<T>(&location, file, &format)
        })?;
        self.save_parts(&location, ".csv", move |rows, part, failed| {
            let invalid = |error| failed(invalid_data(error));
            let mut writer = RowWriter::new(&format, rows.layout, rows.omitted).map_err(invalid)?;
            rows.for_each(|row| {
                writer.write(row).map_err(invalid)?;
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

#[cfg(doctest)]
#[doc = include_str!("../../doc/text.md")]
struct Manual;
