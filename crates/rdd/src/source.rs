//! Text files as datasets.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plain_lines::{Format, HEAD_BYTES};

use crate::batch::{BATCH, BATCH_BYTES, Batcher, counting};
use crate::context::Context;
use crate::data::Data;
use crate::rdd::{Rdd, Reader, Sink};
use crate::task::{Halt, TaskContext, TaskError};

impl Context {
    /// The lines of a file, in `partitions` splits: a line belongs to the split that contains its
    /// first byte. The file is opened by the tasks, and must not change while datasets derived from
    /// it are used.
    ///
    /// For a directory, such as one written by [`Rdd::save_as_text_file`], the lines of all files
    /// in it and its subdirectories in the order of their names, except for names that begin with
    /// `_` or `.`. A path that does not exist may be a pattern with `*`, `?`, `[a-z]` and `**`,
    /// such as `logs/**/*.gz`. A dangling symbolic link in a directory is skipped, with a note on
    /// standard error.
    ///
    /// Files whose names end in `.gz` are decompressed (feature `gzip`); they cannot be split, so
    /// one task reads each, as it does text in UTF-16 and text whose lines end in CR alone.
    ///
    /// An action fails if there is no file, or if one cannot be read, is a pipe or device, has a
    /// line of more than 256 MiB, or is neither UTF-8 text nor UTF-16 text with a byte-order mark.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn text_file(&self, path: impl AsRef<Path>, partitions: usize) -> Rdd<String> {
        self.lines(Arc::new(self.path_of_driver(path.as_ref())), partitions)
    }

    /// Like [`Self::text_file`], but returns `f` of each line: lines are not copied unless `f` does
    /// so.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn text_lines<T: Data>(
        &self,
        path: impl AsRef<Path>,
        partitions: usize,
        f: impl Fn(&str) -> T + Send + Sync + 'static,
    ) -> Rdd<T> {
        assert!(partitions > 0, "a dataset has at least one partition");
        let path = self.path_of_driver(path.as_ref());
        self.rdd(
            "textFile",
            partitions,
            vec![],
            None,
            move |p, task, sink| split(&path, (p, partitions), task, &f, sink),
        )
    }

    pub(crate) fn lines(&self, bytes: Arc<dyn Bytes>, partitions: usize) -> Rdd<String> {
        assert!(partitions > 0, "a dataset has at least one partition");
        let lent = bytes.clone();
        let mut lines = self.rdd(
            "textFile",
            partitions,
            vec![],
            None,
            move |p, task, sink| split(&*bytes, (p, partitions), task, &str::to_owned, sink),
        );
        lines.lend = Some(Arc::new(move |p, task, reader| {
            lend(&*lent, (p, partitions), task, reader)
        }));
        lines
    }
}

/// A source of bytes for lines.
pub(crate) trait Bytes: Send + Sync {
    /// The path to show in errors.
    fn path(&self) -> PathBuf;
    /// The number of bytes.
    fn length(&self) -> io::Result<u64>;
    /// Opens the bytes from `at` on.
    fn open(&self, at: u64) -> io::Result<Box<dyn Read>>;
    /// The files that this path names, in order. `notes` enables notes on skipped entries.
    fn files(&self, notes: bool) -> io::Result<Vec<Box<dyn Bytes>>>;
}

impl Bytes for PathBuf {
    fn path(&self) -> PathBuf {
        self.clone()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(fs::metadata(self)?.len())
    }

    fn open(&self, at: u64) -> io::Result<Box<dyn Read>> {
        let mut file = File::open(self)?;
        file.seek(SeekFrom::Start(at))?;
        Ok(Box::new(file))
    }

    fn files(&self, notes: bool) -> io::Result<Vec<Box<dyn Bytes>>> {
        let files = crate::listing::files(self, notes)?.into_iter();
        Ok(files.map(|file| Box::new(file) as _).collect())
    }
}

/// Reads split `p` of `of`.
pub(crate) fn split<T: Data>(
    bytes: &dyn Bytes,
    (p, of): (usize, usize),
    task: &TaskContext<'_>,
    f: &dyn Fn(&str) -> T,
    sink: Sink<'_, T>,
) -> Result<(), Halt> {
    let mut sink = counting(task, sink);
    let mut out = Batcher::new(BATCH, &mut sink);
    each_line(bytes, (p as u64, of as u64), &mut |line| out.push(f(line)))?;
    out.flush()
}

/// Like [`split`], for readers that need no ownership: the memory of a batch's lines is reused for
/// the next.
pub(crate) fn lend(
    bytes: &dyn Bytes,
    (p, of): (usize, usize),
    task: &TaskContext<'_>,
    reader: Reader<'_, String>,
) -> Result<(), Halt> {
    let (mut lines, mut filled) = (vec![String::new(); LINES_PER_BATCH], 0);
    let mut capacity = 0;
    each_line(bytes, (p as u64, of as u64), &mut |line| {
        lines[filled].clear();
        lines[filled].push_str(line);
        capacity += lines[filled].capacity();
        filled += 1;
        if filled == LINES_PER_BATCH || capacity > BATCH_BYTES {
            task.count_records(filled)?;
            reader(&lines[..filled])?;
            if capacity > BATCH_BYTES {
                lines.fill_with(String::new);
            }
            (filled, capacity) = (0, 0);
        }
        Ok(())
    })?;
    task.count_records(filled)?;
    reader(&lines[..filled])
}

fn each_line(
    bytes: &dyn Bytes,
    (p, of): (u64, u64),
    f: &mut dyn FnMut(&str) -> Result<(), Halt>,
) -> Result<(), Halt> {
    let failed = |source: io::Error| TaskError::Source {
        path: bytes.path(),
        source,
    };
    // Every split lists the directory; one note is enough.
    let files = bytes.files(p == 0).map_err(failed)?;
    let lengths = files.iter().map(|file| file.length());
    let lengths: Vec<u64> = lengths.collect::<Result<_, _>>().map_err(failed)?;
    // Splits are computed over all files together. A file of length 0 counts as one byte and is
    // read to its end, since files like those in /proc have content nevertheless.
    let whole = lengths.iter().map(|length| length.max(&1)).sum::<u64>();
    let bound =
        |i: u64| u64::try_from(u128::from(whole) * u128::from(i) / u128::from(of)).unwrap_or(whole);
    let (mut begin, mut end) = (bound(p), bound(p + 1));
    for (file, length) in files.into_iter().zip(lengths) {
        let stop = if length == 0 {
            u64::MAX
        } else {
            end.min(length)
        };
        let length = length.max(1);
        if begin < length && begin < end {
            lines_between(&*file, begin, stop, f)?;
        }
        (begin, end) = (begin.saturating_sub(length), end.saturating_sub(length));
    }
    Ok(())
}

/// Reads the lines of a file that begin at or after `at` and before `end`.
fn lines_between(
    bytes: &dyn Bytes,
    mut at: u64,
    mut end: u64,
    f: &mut dyn FnMut(&str) -> Result<(), Halt>,
) -> Result<(), Halt> {
    let failed = |source: io::Error| TaskError::Source {
        path: bytes.path(),
        source,
    };
    let packed = is_compressed(&bytes.path());
    if packed && at > 0 {
        return Ok(());
    }
    let format = || {
        let (_, format) = text_of(&bytes.path(), bytes.open(0)?)?;
        Ok(format)
    };
    // The preceding byte shows whether a line begins here.
    let from = bytes.open(at.saturating_sub(1)).map_err(failed)?;
    let (mut reader, own) = if at > 0 {
        let mut reader = BufReader::with_capacity(READ_BYTES, from);
        // The beginning of the file is read only if these bytes may be in another format.
        let seems_plain = seems_plain(reader.fill_buf().map_err(failed)?);
        if !seems_plain && !format().map_err(failed)?.is_plain() {
            return Ok(());
        }
        at -= 1;
        at += reader.skip_until(b'\n').map_err(failed)? as u64;
        (reader, Format::default())
    } else {
        let (text, own) = text_of(&bytes.path(), from).map_err(failed)?;
        let mark = own.begin() as u64;
        at = mark;
        // The first line belongs to the first split, even if that ends within the byte-order mark.
        if end > 0 {
            end = end.max(mark + 1);
        }
        (BufReader::with_capacity(READ_BYTES, text), own)
    };
    if packed || !own.is_plain() {
        end = u64::MAX;
    }
    let mut bytes_read = Vec::new();
    while at < end {
        bytes_read.clear();
        let read = read_line(&mut reader, own, &mut bytes_read).map_err(failed)?;
        if read == 0 {
            break;
        }
        let Ok(text) = own.line(&bytes_read, at) else {
            // Checks the start of the file for a more specific error.
            if own.is_plain() && !format().map_err(failed)?.is_plain() {
                return Ok(());
            }
            let path = bytes.path();
            return Err(TaskError::NotUtf8 { path, offset: at }.into());
        };
        f(&text)?;
        at += read as u64;
    }
    Ok(())
}

/// Whether bytes from the middle of a file look like UTF-8 lines that end in LF.
fn seems_plain(bytes: &[u8]) -> bool {
    let has = |wanted: u8| bytes.contains(&wanted);
    !has(0) && (has(b'\n') || !has(b'\r'))
}

/// Reads up to the end of a line; returns the number of bytes.
fn read_line(reader: &mut impl BufRead, format: Format, line: &mut Vec<u8>) -> io::Result<usize> {
    loop {
        let room = (LINE_BYTES_MAX + 1 - line.len()) as u64;
        let read = reader.take(room).read_until(format.last_byte(), line)?;
        if line.len() > LINE_BYTES_MAX {
            let message = "a line is longer than 256 MiB: split the text into lines";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        if read == 0 || format.has_ended(line) {
            return Ok(line.len());
        }
    }
}

/// Returns the content of a file after its byte-order mark, decompressed if necessary, and its
/// format. Fails if the content is not text.
pub(crate) fn text_of(path: &Path, from: Box<dyn Read>) -> io::Result<(Box<dyn Read>, Format)> {
    #[cfg(feature = "gzip")]
    let from = if is_compressed(path) {
        Box::new(flate2::read::MultiGzDecoder::new(from))
    } else {
        from
    };
    #[cfg(not(feature = "gzip"))]
    let _ = path;
    let mut from = from;
    let mut head = Vec::new();
    from.by_ref()
        .take(HEAD_BYTES as u64)
        .read_to_end(&mut head)?;
    let format =
        Format::of(&head).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    let mut head = io::Cursor::new(head);
    head.set_position(format.begin() as u64);
    Ok((Box::new(head.chain(from)), format))
}

/// Returns whether a file must be decompressed. This is determined by its name, as in Spark: a task
/// in the middle of the file has no other way.
fn is_compressed(path: &Path) -> bool {
    cfg!(feature = "gzip")
        && path
            .extension()
            .is_some_and(|end| end.eq_ignore_ascii_case("gz"))
}

/// Number of lines passed together: they fit into the second-level cache.
const LINES_PER_BATCH: usize = 256;
const READ_BYTES: usize = 256 * 1024;
const LINE_BYTES_MAX: usize = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_env::TestEnv;

    #[test]
    fn borrowed_lines_come_in_bounded_batches() {
        let (env, file) = (TestEnv::new(0), tempfile::NamedTempFile::new().unwrap());
        for (bytes, count, expected) in [(1, 300, [256, 44]), (256 << 10, 4, [3, 1])] {
            let line = "x".repeat(bytes);
            fs::write(&file, format!("{line}\n").repeat(count)).unwrap();
            let (path, mut lengths) = (file.path().to_owned(), Vec::new());
            let mut reader = |lines: &[String]| {
                assert!(lines.iter().all(|found| *found == line));
                lengths.push(lines.len());
                Ok(())
            };
            lend(&path, (0, 1), &TaskContext::new(&env, 0), &mut reader).unwrap();
            assert_eq!(lengths, expected);
        }
    }

    #[test]
    fn zeros_and_lone_carriage_returns_are_not_plain() {
        let samples: [&[u8]; 4] = [b"a", b"a\r\n", b"a\r", b"a\0\n\0"];
        assert_eq!(samples.map(seems_plain), [true, true, false, false]);
    }
}
