//! Reads CSV files as Arrow record batches, and adds checks that Arrow omits.

use std::io::{self, Read};
use std::path::Path;

use arrow_array::RecordBatch;
use arrow_csv::ReaderBuilder;
use arrow_csv::reader::Format;
use arrow_schema::ArrowError;

use super::tokenizer::{STRAY_QUOTE_ERROR, UNCLOSED_QUOTE_ERROR};
use crate::data::Data;
use crate::files::file_system::{ByteStream, Location, invalid_data};
use crate::files::listing::{DeferredListing, InputFile, Listing};
use crate::files::row_type::names_match;
use crate::files::text_input::{TextInput, verify_if_stopped};
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;

impl Context {
    /// Reads CSV files through Arrow, with one partition per file.
    ///
    /// `reader` configures the parser, and `rows` converts each record batch to elements. Arrow
    /// matches columns by position. To match them by name, or to split large files, use
    /// [`Self::read_csv`].
    ///
    /// A path may be a directory or a pattern, as for [`Self::text_file`]. An action fails if a
    /// file cannot be read, has unbalanced quotes, or has a row that does not match the schema. It
    /// also fails if a header lists a column at a different position than the schema or the first
    /// file does.
    ///
    /// # Panics
    ///
    /// If `paths` is empty.
    #[track_caller]
    pub fn csv_files<T: Data>(
        &self,
        paths: impl IntoIterator<Item = impl AsRef<Path>>,
        reader: impl Fn() -> ReaderBuilder + Send + Sync + 'static,
        rows: impl Fn(&RecordBatch) -> Vec<T> + Send + Sync + 'static,
    ) -> Rdd<T> {
        self.warn_unchecked(&reader);
        self.warn_unchecked(&rows);
        // Each partition is an index into `listings` and a range of that listing's files.
        let (mut listings, mut partitions) = (Vec::new(), Vec::new());
        for (index, location) in paths.into_iter().map(Location::from).enumerate() {
            let listing = Listing::from_driver(self, &location);
            match &listing {
                Ok(listing) => {
                    partitions.extend((0..listing.files.len()).map(|file| (index, file..file + 1)));
                }
                Err(_) => partitions.push((index, 0..usize::MAX)),
            }
            listings.push(DeferredListing::new(self, location, listing));
        }
        assert!(
            !partitions.is_empty(),
            "a dataset has at least one partition"
        );
        self.rdd(
            "csvFiles",
            partitions.len(),
            vec![],
            None,
            move |p, task, sink| {
                let ((index, files), first) = (&partitions[p], listings[0].get()?);
                for file in listings[*index]
                    .get()?
                    .files
                    .iter()
                    .take(files.end)
                    .skip(files.start)
                {
                    for batch in open(file, &first, reader()).map_err(|error| file.error(error))? {
                        let batch = batch.map_err(|error| file.error(to_io_error(error)))?;
                        task.count_records(batch.num_rows())?;
                        sink(rows(&batch)).map_err(|halt| verify_if_stopped(file, halt))?;
                    }
                }
                Ok(())
            },
        )
    }
}

/// Keeps the kind of an I/O error, which decides whether the task is tried again.
fn to_io_error(error: ArrowError) -> io::Error {
    match error {
        ArrowError::IoError(_, error) => error,
        error => invalid_data(error),
    }
}

fn open(
    file: &InputFile,
    first: &Listing,
    builder: ReaderBuilder,
) -> io::Result<arrow_csv::Reader<QuoteChecker>> {
    let settings = Settings::of(&builder).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::Unsupported,
            "this version of arrow-csv is not supported: use read_csv",
        )
    })?;
    let checker = QuoteChecker {
        input: settings.text(file)?,
        settings: settings.clone(),
        state: State::RecordStart,
        line: 1,
        quote_line: 1,
    };
    let reader = builder.build(checker).map_err(to_io_error)?;
    if !settings.header {
        return Ok(reader);
    }
    // A schema may rename columns, so a mismatch is an error only if the name appears at another
    // position.
    let header = settings.read_header(file)?;
    let mut headers = first
        .files
        .iter()
        .filter_map(|file| settings.read_header(file).ok());
    let first_header = headers
        .find(|header| !header.is_empty())
        .unwrap_or_default();
    for (index, field) in reader.schema().fields().iter().enumerate() {
        let position = settings.projection.get(index).copied().unwrap_or(index);
        for name in [field.name()].into_iter().chain(first_header.get(position)) {
            let matches = |cell: &String| names_match(cell, name);
            if !header.get(position).is_some_and(matches) && header.iter().any(matches) {
                return Err(invalid_data(format!(
                    "{name} is not column {} of the header: use read_csv, which goes by names",
                    position + 1
                )));
            }
        }
    }
    Ok(reader)
}

#[derive(Clone)]
struct Settings {
    header: bool,
    delimiter: u8,
    quote: u8,
    escape: Option<u8>,
    comment: Option<u8>,
    terminator: Option<u8>,
    /// The indexes of the columns to read; empty means all.
    projection: Vec<usize>,
}

impl Settings {
    /// `ReaderBuilder` has no getters, so this parses its `Debug` output.
    fn of(builder: &ReaderBuilder) -> Option<Self> {
        let text = format!("{builder:?}");
        let (_, text) = text.rsplit_once("format: Format {")?;
        let value = |name: &str| Some(text.split_once(&format!(" {name}: "))?.1);
        let option = |name| {
            Some(
                value(name)?
                    .strip_prefix("Some(")
                    .and_then(|rest| rest.split(')').next()),
            )
        };
        let byte = |name| option(name)?.map(str::parse).transpose().ok();
        let projection = option("projection")?.unwrap_or("").trim_matches(['[', ']']);
        Some(Self {
            header: value("header")?.starts_with("true"),
            delimiter: byte("delimiter")?.unwrap_or(b','),
            quote: byte("quote")?.unwrap_or(b'"'),
            escape: byte("escape")?,
            comment: byte("comment")?,
            terminator: byte("terminator")?,
            projection: projection
                .split_terminator(", ")
                .map(|index| index.parse().ok())
                .collect::<Option<_>>()?,
        })
    }

    fn text(&self, file: &InputFile) -> io::Result<ByteStream> {
        let text = TextInput::open(file)?;
        text.read_from(text.start())
    }

    fn read_header(&self, file: &InputFile) -> io::Result<Vec<String>> {
        let format = Format::default()
            .with_header(true)
            .with_delimiter(self.delimiter)
            .with_quote(self.quote);
        let format = self.escape.into_iter().fold(format, Format::with_escape);
        let format = self.comment.into_iter().fold(format, Format::with_comment);
        let format = self
            .terminator
            .into_iter()
            .fold(format, Format::with_terminator);
        // Arrow skips a header without decoding it, so it need not be UTF-8.
        let mut head = Vec::new();
        self.text(file)?
            .take(HEADER_BYTES_MAX)
            .read_to_end(&mut head)?;
        let (schema, _) = format
            .infer_schema(String::from_utf8_lossy(&head).as_bytes(), Some(0))
            .map_err(invalid_data)?;
        Ok(schema
            .fields()
            .iter()
            .map(|field| field.name().clone())
            .collect())
    }
}

const HEADER_BYTES_MAX: u64 = 256 << 10;

/// A reader that fails at unbalanced quotes, which would make Arrow merge rows silently. It follows
/// Arrow's grammar, including escapes, comments and custom terminators.
struct QuoteChecker {
    input: ByteStream,
    settings: Settings,
    state: State,
    line: u64,
    /// The line of the last opening quote.
    quote_line: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    RecordStart,
    FieldStart,
    Unquoted,
    Quoted,
    AfterEscape,
    AfterQuote,
    Comment,
}

impl Read for QuoteChecker {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Settings {
            delimiter,
            quote,
            escape,
            comment,
            terminator,
            ..
        } = self.settings;
        let error = |line, message| Err(invalid_data(format!("line {line}: {message}")));
        let count = self.input.read(buffer)?;
        if count == 0
            && !buffer.is_empty()
            && matches!(self.state, State::Quoted | State::AfterEscape)
        {
            return error(self.quote_line, UNCLOSED_QUOTE_ERROR);
        }
        for &byte in &buffer[..count] {
            let ends_line = byte == terminator.unwrap_or(b'\n');
            self.state = match self.state {
                State::Quoted if byte == quote => State::AfterQuote,
                State::Quoted if Some(byte) == escape => State::AfterEscape,
                State::Quoted | State::AfterEscape => State::Quoted,
                // With a terminator other than LF, Arrow would treat the rest of the file as part
                // of the comment.
                State::Comment if terminator.is_some_and(|byte| byte != b'\n') => {
                    return error(
                        self.line,
                        "comments need lines that end in LF: convert the file",
                    );
                }
                State::Comment if byte == b'\n' => State::RecordStart,
                State::Comment => State::Comment,
                State::RecordStart if Some(byte) == comment => State::Comment,
                State::RecordStart | State::FieldStart if byte == quote => {
                    self.quote_line = self.line;
                    State::Quoted
                }
                State::AfterQuote if byte == quote => State::Quoted,
                _ if byte == delimiter => State::FieldStart,
                _ if ends_line || (byte == b'\r' && terminator.is_none()) => State::RecordStart,
                State::AfterQuote if self.line > self.quote_line => {
                    return error(self.quote_line, STRAY_QUOTE_ERROR);
                }
                _ => State::Unquoted,
            };
            self.line += u64::from(ends_line);
        }
        Ok(count)
    }
}
