//! Text files as datasets.

use std::fmt::Display;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use crate::Row;
use crate::files::bad_rows::Place;
use crate::files::file_system::{Location, invalid_data};
use crate::files::layout::invalid_input;
use crate::files::listing::{DeferredListing, InputFile, Listing};
use crate::files::read_options::ReadOptions;
use crate::files::rows::{Input, RowSink};
use crate::files::text_input::{NOT_UTF8_ERROR, TextInput};
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{BATCH_BYTES, BATCH_LENGTH, Batcher, Reader, Sink, counting_sink};
use crate::storage::task::{Halt, TaskContext, TaskError};

/// Lines per batch, chosen to fit the L2 cache.
const LINES_PER_BATCH: usize = 256;

impl Context {
    /// Reads the lines of a text file as a dataset with `partitions` splits.
    ///
    /// A line belongs to the split that contains its first byte. The files are listed during this
    /// call. Files and lines that are added later are not read, and any other change fails the
    /// action.
    ///
    /// If `path` is a directory, such as one written by [`Rdd::save_as_text_file`], its files are
    /// read recursively in name order. Names that begin with `_` or `.` are skipped. Dangling
    /// symbolic links are skipped too, with a note on standard error. A path that does not exist
    /// may be a pattern with `*`, `?`, `[a-z]`, `{a,b}` and `**`, such as `logs/**/*.gz`.
    ///
    /// Files whose names end in `.gz`, `.xz` or `.zst` are decompressed (features `gzip`, `xz` and
    /// `zstd`). Compressed files and UTF-16 files cannot be split, so each
    /// is read by a single task.
    ///
    /// An action fails if there is no file, or if one cannot be read, is a pipe or device, has a
    /// line of more than 256 MiB, or is neither UTF-8 text nor UTF-16 text with a byte-order mark.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn text_file(&self, path: impl Into<Location>, partitions: usize) -> Rdd<String> {
        self.lines(path.into(), partitions)
    }

    /// Like [`Self::text_file`], but maps each line through `f`. The closure borrows the line,
    /// which avoids a copy.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    #[track_caller]
    pub fn text_lines<T: Row>(
        &self,
        path: impl Into<Location>,
        partitions: usize,
        f: impl Fn(&str) -> T + Send + Sync + 'static,
    ) -> Rdd<T> {
        self.admit(&f);
        let listing = self.list_text(path.into(), partitions);
        self.rdd(
            "textFile",
            partitions,
            vec![],
            None,
            move |p, task, sink| read_split(&listing, (p, partitions), task, &f, sink),
        )
    }

    /// Reads text files in a custom line-based format. `parse` returns `None` for a line that holds
    /// no row, such as a comment. Parse errors are reported with the file and line.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    #[track_caller]
    pub fn parse_lines<T: Row, E: Display>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
        parse: impl Fn(&str) -> Result<Option<T>, E> + Send + Sync + 'static,
    ) -> io::Result<Rdd<T>> {
        self.admit(&parse);
        let input = self.find_plain_input(&location.into(), options)?;
        Ok(input.read("parseLines", move |split, rows| {
            let text = TextInput::open(split.file).map_err(|error| split.file.error(error))?;
            parse_split(&text, &split.range, rows, &parse)
        }))
    }

    /// Reads each file as one element, which is its path and its text. As in [`Self::text_file`], a
    /// file may be compressed or in UTF-16. Each must fit in memory.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, or has no files.
    pub fn whole_text_files(
        &self,
        location: impl Into<Location>,
    ) -> io::Result<Rdd<(String, String)>> {
        self.whole_files("wholeTextFiles", &location.into(), |file| {
            let text = TextInput::open(file)?;
            let mut bytes = Vec::new();
            text.read_from(text.start())?.read_to_end(&mut bytes)?;
            String::from_utf8(bytes).map_err(|_| invalid_data(NOT_UTF8_ERROR))
        })
    }

    /// Reads each file as one element, which is its path and its bytes. Each must fit in memory.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, or has no files.
    pub fn binary_files(
        &self,
        location: impl Into<Location>,
    ) -> io::Result<Rdd<(String, Vec<u8>)>> {
        self.whole_files("binaryFiles", &location.into(), |file| {
            let mut bytes = Vec::new();
            file.open(0)?.read_to_end(&mut bytes).map(|_| bytes)
        })
    }

    fn whole_files<T: Row>(
        &self,
        operator: &'static str,
        location: &Location,
        read: fn(&InputFile) -> io::Result<T>,
    ) -> io::Result<Rdd<(String, T)>> {
        let input = self.find_plain_input(location, &ReadOptions::default())?;
        Ok(input.read(operator, move |split, rows| {
            if split.range.start > 0 {
                return Ok(());
            }
            let content = read(split.file).map_err(|error| split.file.error(error))?;
            let bytes = content.heap_bytes();
            rows.push((split.file.path.display().to_string(), content), bytes)
        }))
    }

    /// Lists files that have no columns, apart from their directories.
    fn find_plain_input(&self, location: &Location, options: &ReadOptions) -> io::Result<Input> {
        if options.settings.names_columns() {
            return Err(invalid_input(
                "these lines have no columns: use only the options partitions, filter and skip_bad_rows",
            ));
        }
        let mut input = self.find_input::<()>(location, options)?;
        input.select_directories(&|_| Some(Vec::new()))?;
        Ok(input)
    }

    fn lines(&self, location: Location, partitions: usize) -> Rdd<String> {
        let listing = Arc::new(self.list_text(location, partitions));
        let shared = listing.clone();
        let mut lines = self.rdd(
            "textFile",
            partitions,
            vec![],
            None,
            move |p, task, sink| read_split(&listing, (p, partitions), task, &str::to_owned, sink),
        );
        lines.compute_ref = Some(Arc::new(move |p, task, reader| {
            read_split_ref(&shared, (p, partitions), task, &mut |lines| {
                reader(lines.into())
            })
        }));
        lines
    }

    fn list_text(&self, location: Location, partitions: usize) -> DeferredListing {
        assert!(partitions > 0, "a dataset has at least one partition");
        let listing = Listing::from_driver(self, &location);
        DeferredListing::new(self, location, listing)
    }
}

pub(crate) fn parse_split<T: Row, E: Display>(
    text: &TextInput<'_>,
    range: &Range<u64>,
    rows: &mut RowSink<'_, T>,
    mut parse: impl FnMut(&str) -> Result<Option<T>, E>,
) -> Result<(), Halt> {
    text.for_each_line(range, &mut |line, offset| {
        let Some(line) = line else {
            return rows.reject(Place::Text(text, offset), b"", &NOT_UTF8_ERROR);
        };
        match parse(line) {
            Ok(Some(row)) => rows.push(row, line.len()),
            Ok(None) => Ok(()),
            Err(error) => rows.reject(Place::Text(text, offset), line.as_bytes(), &error),
        }
    })
}

/// Reads split `p` of `splits`.
fn read_split<T: Row>(
    listing: &DeferredListing,
    (p, splits): (usize, usize),
    task: &TaskContext<'_>,
    f: &dyn Fn(&str) -> T,
    sink: Sink<'_, T>,
) -> Result<(), Halt> {
    let mut sink = counting_sink(task, sink);
    let mut out = Batcher::new(BATCH_LENGTH, &mut sink);
    for_each_line(listing, (p, splits), &mut |line| out.push(f(line)))?;
    out.flush()
}

/// Like [`read_split`], but lends the lines to the reader, so that their buffers can be reused for
/// the next batch.
fn read_split_ref(
    listing: &DeferredListing,
    (p, splits): (usize, usize),
    task: &TaskContext<'_>,
    reader: Reader<'_, String>,
) -> Result<(), Halt> {
    let (mut lines, mut filled) = (vec![String::new(); LINES_PER_BATCH], 0);
    let mut capacity = 0;
    for_each_line(listing, (p, splits), &mut |line| {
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

fn for_each_line(
    listing: &DeferredListing,
    (p, splits): (usize, usize),
    f: &mut impl FnMut(&str) -> Result<(), Halt>,
) -> Result<(), Halt> {
    for (file, range) in listing.get()?.split(p, splits) {
        let text = TextInput::open(file).map_err(|error| file.error(error))?;
        text.for_each_line(&range, &mut |line, offset| {
            f(line.ok_or_else(|| TaskError::NotUtf8 {
                path: file.path.clone(),
                offset,
            })?)
        })?;
    }
    Ok(())
}

#[cfg(all(test, feature = "threads"))]
mod tests {
    use super::*;
    use crate::storage::test_env::TestEnv;

    #[test]
    fn borrowed_lines_come_in_bounded_batches() {
        let (env, file) = (TestEnv::new(0), tempfile::NamedTempFile::new().unwrap());
        for (bytes, count, expected) in [(1, 300, [256, 44]), (256 << 10, 4, [3, 1])] {
            let line = "x".repeat(bytes);
            std::fs::write(&file, format!("{line}\n").repeat(count)).unwrap();
            let listing = Context::local(1).unwrap().list_text(file.path().into(), 1);
            let mut lengths = Vec::new();
            let mut reader = |lines: &[String]| {
                assert!(lines.iter().all(|found| *found == line));
                lengths.push(lines.len());
                Ok(())
            };
            read_split_ref(&listing, (0, 1), &TaskContext::new(&env, 0), &mut reader).unwrap();
            assert_eq!(lengths, expected);
        }
    }
}
