//! Reads an input file as UTF-8 lines, regardless of its compression and encoding.

use std::cell::Cell;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::ops::Range;

use checked_unpack::Compression;
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::DecodingReader;
use plain_lines::HEAD_BYTES;

use crate::files::file_system::{ByteStream, invalid_data};
use crate::files::listing::InputFile;
use crate::storage::task::Halt;

pub(crate) const READ_BUFFER_BYTES: usize = 128 << 10;
const LINE_BYTES_MAX: usize = 256 << 20;
/// The length from which a line is measured before more of it is buffered.
const LONG_LINE_BYTES: usize = 4 << 20;

/// A callback that receives each line, without its terminator, and the line's offset. A line that
/// is not valid UTF-8 is passed as `None`.
pub(crate) type LineReader<'a> = &'a mut dyn FnMut(Option<&str>, u64) -> Result<(), Halt>;

/// An open text file. Offsets are positions in the decoded text with its byte-order mark. In a
/// splittable file they equal file offsets.
pub(crate) struct TextInput<'a> {
    pub(crate) file: &'a InputFile,
    encoding: &'static Encoding,
    /// The offset of the first line.
    start: usize,
    /// The first bytes of the text. They are cached so that a small file needs only one request.
    head: Vec<u8>,
    /// Where [`Self::line_number`] has stopped, so that many bad rows need only one pass.
    line_counter: Cell<Option<LineCounter>>,
}

struct LineCounter {
    reader: BufReader<ByteStream>,
    offset: u64,
    line: u64,
}

impl<'a> TextInput<'a> {
    /// Opens the file and detects its encoding. Fails if the file is not text.
    pub(crate) fn open(file: &'a InputFile) -> io::Result<Self> {
        let mut head = read_head(decoded(file, UTF_8, 0)?)?;
        let encoding = Encoding::for_bom(&head).map_or(UTF_8, |(encoding, _)| encoding);
        if encoding != UTF_8 {
            head = read_head(decoded(file, encoding, 0)?)?;
        }
        if head.starts_with(b"PAR1\x15") {
            return Err(invalid_data(
                "the file is Parquet, not text: use read_parquet",
            ));
        }
        let start = plain_lines::opening(&head).map_err(invalid_data)?;
        Ok(Self {
            file,
            encoding,
            start,
            head,
            line_counter: Cell::new(None),
        })
    }

    /// Returns the offset of the first line.
    pub(crate) fn start(&self) -> u64 {
        self.start as u64
    }

    /// Converts a split's byte range to the range of text to read, where `u64::MAX` means the end
    /// of the file. An unsplittable file belongs entirely to the split that contains its first
    /// byte.
    pub(crate) fn text_range(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let can_seek = self.encoding == UTF_8 && Compression::of_name(&self.file.path).is_none();
        match self.file.version.length {
            Some(length) if can_seek => Some(
                range.start..if range.end < length {
                    range.end
                } else {
                    u64::MAX
                },
            ),
            _ => (range.start == 0).then_some(0..u64::MAX),
        }
    }

    /// Returns about [`HEAD_BYTES`] of text from `offset`, and whether the file ends with them.
    pub(crate) fn peek(&self, offset: u64) -> io::Result<(Vec<u8>, bool)> {
        if offset == self.start() {
            let text = self.head[self.start..].to_vec();
            return Ok((text, self.head.len() < HEAD_BYTES));
        }
        let (mut input, mut text) = (self.read_from(offset)?.take(HEAD_BYTES as u64), Vec::new());
        input.read_to_end(&mut text)?;
        Ok((text, input.limit() > 0))
    }

    pub(crate) fn read_from(&self, offset: u64) -> io::Result<ByteStream> {
        let mut head = Cursor::new(self.head.clone());
        head.set_position(offset);
        if self.head.len() < HEAD_BYTES {
            return Ok(Box::new(head));
        }
        let rest = decoded(self.file, self.encoding, offset.max(HEAD_BYTES as u64))?;
        Ok(Box::new(head.chain(rest)))
    }

    /// Returns a reader positioned at the first line that starts at or after `offset`, along with
    /// that line's offset.
    pub(crate) fn lines_from(&self, offset: u64) -> io::Result<(BufReader<ByteStream>, u64)> {
        let open = |offset| {
            self.read_from(offset)
                .map(|text| BufReader::with_capacity(READ_BUFFER_BYTES, text))
        };
        if offset <= self.start() {
            return Ok((open(self.start())?, self.start()));
        }
        // The preceding byte shows whether a line starts here.
        let mut reader = open(offset - 1)?;
        let skipped = reader.skip_until(b'\n')?;
        Ok((reader, offset - 1 + skipped as u64))
    }

    /// Calls `f` for each line that belongs to the split `range`.
    pub(crate) fn for_each_line(&self, range: &Range<u64>, f: LineReader<'_>) -> Result<(), Halt> {
        let Some(range) = self.text_range(range) else {
            return Ok(());
        };
        let failed = |error| self.file.error(error);
        let (mut reader, mut offset) = self.lines_from(range.start).map_err(failed)?;
        let (mut line, mut lookahead) = (Vec::new(), None);
        while offset < range.end {
            line.clear();
            let mut start = reader.by_ref().take(LONG_LINE_BYTES as u64);
            if start.read_until(b'\n', &mut line).map_err(failed)? == 0 {
                break;
            }
            if line.len() == LONG_LINE_BYTES && !line.ends_with(b"\n") {
                let rest = self.measure_line(&mut lookahead, offset + line.len() as u64);
                let length = line.len() + rest.map_err(failed)?;
                if length > LINE_BYTES_MAX {
                    let message = "the line is longer than 256 MiB: split the text into lines";
                    return Err(self.error_at(offset, &message));
                }
                line.resize(length, 0);
                reader
                    .read_exact(&mut line[LONG_LINE_BYTES..])
                    .map_err(failed)?;
            }
            f(plain_lines::line(&line, offset).ok(), offset)
                .map_err(|halt| verify_if_stopped(self.file, halt))?;
            offset += line.len() as u64;
        }
        Ok(())
    }

    /// Counts the bytes from `offset` to the next line, up to the limit of a line. `lookahead` is a
    /// second reader and its offset. It is kept, because a compressed file cannot seek.
    fn measure_line(
        &self,
        lookahead: &mut Option<(BufReader<ByteStream>, u64)>,
        offset: u64,
    ) -> io::Result<usize> {
        let (reader, position) = match lookahead {
            Some(open) => open,
            None => lookahead.insert((BufReader::new(self.read_from(offset)?), offset)),
        };
        io::copy(&mut reader.take(offset - *position), &mut io::sink())?;
        let length = reader.take(LINE_BYTES_MAX as u64).skip_until(b'\n')?;
        *position = offset + length as u64;
        Ok(length)
    }

    /// Creates an error that gives the number of the line at `offset`. This counts lines from the
    /// start of the file, because a task that starts mid-file does not know its line numbers.
    pub(crate) fn error_at(&self, offset: u64, message: &dyn Display) -> Halt {
        let error = match self.line_number(offset) {
            Ok(line) => invalid_data(format!("line {line}: {message}")),
            Err(error) => error,
        };
        self.file.error(error).into()
    }

    pub(crate) fn line_number(&self, offset: u64) -> io::Result<u64> {
        let mut counter = match self.line_counter.take() {
            Some(counter) if counter.offset <= offset => counter,
            _ => LineCounter {
                reader: self.lines_from(0)?.0,
                offset: self.start(),
                line: 1,
            },
        };
        let mut before = (&mut counter.reader).take(offset.saturating_sub(counter.offset));
        while let bytes @ [_, ..] = before.fill_buf()? {
            counter.line += memchr::memchr_iter(b'\n', bytes).count() as u64;
            let length = bytes.len();
            counter.offset += length as u64;
            before.consume(length);
        }
        let line = counter.line;
        self.line_counter.set(Some(counter));
        Ok(line)
    }
}

pub(crate) const NOT_UTF8_ERROR: &str =
    "the text is not UTF-8: convert the file, as by `iconv -f WINDOWS-1252 -t UTF-8`";

/// A checksum is at the end of a compressed file. So if a job stops early, as `take` does, the
/// whole file is read before its rows count.
pub(crate) fn verify_if_stopped(file: &InputFile, halt: Halt) -> Halt {
    if !matches!(halt, Halt::LimitReached) || Compression::of_name(&file.path).is_none() {
        return halt;
    }
    match decoded(file, UTF_8, u64::MAX) {
        Ok(_) => halt,
        Err(error) => file.error(error).into(),
    }
}

fn read_head(text: ByteStream) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    text.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

struct MapErrors<R>(R, fn(io::Error) -> io::Error);

impl<R: Read> Read for MapErrors<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(self.1)
    }
}

/// Zstandard's decoder reports damage as an error without a kind. No other attempt would succeed.
fn as_damage(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::Other => invalid_data(error),
        _ => error,
    }
}

/// Keeps an error of the storage from being taken for damage.
fn as_transfer_error(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::Other => io::Error::new(ErrorKind::ConnectionAborted, error),
        _ => error,
    }
}

/// Returns the text from `offset`. UTF-8 is not validated here, so that one bad row can be skipped.
fn decoded(file: &InputFile, encoding: &'static Encoding, offset: u64) -> io::Result<ByteStream> {
    // As in Spark, the name of a file says whether it is compressed, and not its content.
    let compression = Compression::of_name(&file.path);
    if compression.is_none() && encoding == UTF_8 {
        return file.open(offset);
    }
    let buffered = |stream| BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    let mut stream = file.open(0)?;
    if let Some(compression) = compression {
        let packed: ByteStream = Box::new(MapErrors(stream, as_transfer_error));
        stream = Box::new(MapErrors(compression.reader(buffered(packed))?, as_damage));
    }
    if encoding != UTF_8 {
        let decoder = encoding.new_decoder_without_bom_handling();
        stream = Box::new(DecodingReader::new(buffered(stream), decoder));
    }
    io::copy(&mut stream.by_ref().take(offset), &mut io::sink())?;
    Ok(stream)
}
