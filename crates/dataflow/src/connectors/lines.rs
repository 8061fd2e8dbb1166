//! Sources that read lines from files, directories, rotated logs and pipes.

mod checked;
mod cursor;
mod directory;
mod log;
mod piped;
mod place;
mod previous;
mod rotated;
mod search;

use std::io;
use std::path::Path;
use std::time::Duration;

use self::log::{Log, ReadLimit};

pub use directory::DirectoryLines;
pub use piped::PipedLines;
pub use rotated::Rotation;

use crate::{InputShare, Poll, Source, TaskError};

/// A source that reads the lines of a text file, and can follow the file as it grows. Line endings
/// are stripped. Lines end in LF or CRLF.
///
/// The text must be UTF-8, with or without a byte-order mark.
/// Invalid text causes an error that reports its position. To accept such text, use
/// [`bytes`](Self::bytes) or [`lossy`](Self::lossy).
///
/// A line longer than 64 MiB is an error. However, a hole of that size at the start of a line is
/// skipped, because `copytruncate` rotation can leave such holes.
#[derive(Debug)]
pub struct Lines {
    log: Log,
    lossy: bool,
}

/// A source that reads a file's lines as raw bytes, without the trailing LF. Use it for text that
/// is not UTF-8.
#[derive(Debug)]
pub struct ByteLines {
    log: Log,
}

impl Lines {
    /// Creates a source that reads a file to its end, including an unterminated last line. The file
    /// is opened at the first read.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        Self::with_read_limit(path, ReadLimit::End)
    }

    /// Creates a source that follows a growing file. At the end of the file, the source waits for
    /// more data. It holds back an unterminated line until the line is complete.
    ///
    /// When the log is rotated, the source finishes the old file before it starts on the new file.
    /// This also works if the job is not running during the rotation, or if the log is copied and
    /// then truncated. The source recognizes the file that it last read by its contents.
    ///
    /// Rotated files are expected in the same directory, with logrotate's names: `app.log.1` is the
    /// newest, and `app.log.2` the one before it. State anything else, such as `dateext` or
    /// `olddir`, with [`rotated_as`](Self::rotated_as). With the `unpack` feature, they may be
    /// compressed with gzip, xz or zstd, and their checksums are verified before their first line
    /// is emitted.
    ///
    /// Reading fails if lines are missing, or if it is unknown which file comes next.
    ///
    /// # Examples
    ///
    /// ```
    /// use chandy_lamport::{KeyGroups, Protocol};
    /// use dataflow::lines::Rotation;
    /// use dataflow::{Lines, Local, MemoryOutput, Program};
    ///
    /// let directory = tempfile::tempdir()?;
    /// let log = directory.path().join("app.log");
    /// std::fs::write(&log, "started\n")?;
    ///
    /// let output = MemoryOutput::default();
    /// let sink = output.clone();
    /// let program = Program::new(KeyGroups::new(16).unwrap());
    /// program
    ///     // `Lines::follow` takes the same options, and runs until the job is stopped.
    ///     .source("log", 1, 64, move |_| {
    ///         Lines::available_now(&log).rotated_as(Rotation::CountsUp("app.log-*".into()))
    ///     })
    ///     .sink(move |_| sink.clone(), |line, bytes| bytes.extend(line.bytes()));
    /// Local::new(Protocol::Aligned, 1).run(&program.job())?;
    /// assert_eq!(output.bytes(), b"started");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn follow(path: &Path) -> Self {
        Self::with_read_limit(path, ReadLimit::Stopped)
    }

    /// Like [`follow`](Self::follow), but stops at the current end of the log. Use this for a
    /// periodic job that continues where its previous run stopped. See
    /// [`Job::pause_at_end`](crate::Job::pause_at_end).
    #[must_use]
    pub fn available_now(path: &Path) -> Self {
        Self::with_read_limit(path, ReadLimit::Now)
    }

    /// Like [`available_now`](Self::available_now), but also emits an unterminated last line. Use
    /// this for the final run over a log that is no longer being written.
    #[must_use]
    pub fn complete(path: &Path) -> Self {
        Self::with_read_limit(path, ReadLimit::Complete)
    }

    fn with_read_limit(path: &Path, until: ReadLimit) -> Self {
        Self {
            log: Log::new(path, until),
            lossy: false,
        }
    }

    /// Holds back an unterminated last line until the file has been unchanged for `time`.
    fn settling_after(mut self, time: Duration) -> Self {
        self.log.options.settling_after = Some(time);
        self
    }

    /// States the names and the order of the rotated files.
    #[must_use]
    pub fn rotated_as(mut self, rotation: Rotation) -> Self {
        self.log.options.rotated_as = Some(rotation);
        self
    }

    /// Lets a job without a snapshot start at the rotated file `old` instead of the log itself.
    #[must_use]
    pub fn starting_at(mut self, old: &Path) -> Self {
        self.log.options.starting_at = Some(old.into());
        self
    }

    /// Replaces invalid UTF-8 in a line, such as a single character in another encoding. A file
    /// that is binary or in UTF-16 is still an error.
    #[must_use]
    pub fn lossy(self) -> Self {
        Self {
            lossy: true,
            ..self
        }
    }

    /// Continues with the next file that exists, instead of failing, if a rotated file is or may be
    /// missing. Its lines are lost.
    #[must_use]
    pub fn skip_missing_files(mut self) -> Self {
        self.log.options.skip_missing_files = true;
        self
    }

    /// Restarts at the beginning of the oldest unread file, instead of failing, if no file contains
    /// the previously read lines. Truncated lines are lost if they had not been read yet, or were
    /// read only after the last snapshot.
    #[must_use]
    pub fn restart_on_truncation(mut self) -> Self {
        self.log.options.restart_on_truncation = true;
        self
    }

    /// Converts this source into a source that yields each line as raw bytes.
    #[must_use]
    pub fn bytes(mut self) -> ByteLines {
        self.log.options.bytes = true;
        ByteLines { log: self.log }
    }

    fn read_line(&mut self) -> io::Result<Option<String>> {
        let Some(begin) = self.log.read_line()? else {
            return Ok(None);
        };
        decode_text_line(self.log.line(), begin, self.lossy).map(Some)
    }
}

impl ByteLines {
    fn read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let line = self.log.read_line()?.map(|_| self.log.line());
        Ok(line.map(|line| line.strip_suffix(b"\n").unwrap_or(line).to_vec()))
    }
}

/// The error of a log in which no file contains the most recently read lines. It is wrapped in the
/// [`io::Error`] of a [`TaskError::Io`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it was read to byte {offset}, and does not have these lines any more. If it was rotated, \
     state the names with Lines::rotated_as. Otherwise restore the file, or accept the loss with \
     Lines::skip_missing_files or Lines::restart_on_truncation"
)]
pub struct LogTruncated {
    offset: u64,
}

impl LogTruncated {
    /// Returns the byte offset up to which the log had been read.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

/// Decodes the line that begins at `offset` in its file, and strips its line ending.
fn decode_text_line(line: &[u8], offset: u64, lossy: bool) -> io::Result<String> {
    let mark = match offset {
        0 => plain_lines::opening(line).map_err(io::Error::other)?,
        _ => 0,
    };
    let line = &line[mark..];
    if lossy {
        return Ok(String::from_utf8_lossy(plain_lines::without_ending(line)).into_owned());
    }
    let text = plain_lines::line(line, offset + mark as u64);
    text.map(str::to_owned).map_err(io::Error::other)
}

const LINE_MAX: usize = 64 << 20;

fn line_too_long(offset: u64) -> io::Error {
    let text = format!("the line at byte {offset} has more than 64 MiB: check that this is text");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

macro_rules! source {
    ($lines:ty, $item:ty) => {
        impl $lines {
            /// Returns the file offset of the next line.
            #[cfg(feature = "tcp")]
            pub(crate) fn position(&self) -> u64 {
                self.log.position()
            }
        }

        impl Source for $lines {
            type Item = $item;

            fn read(&mut self, records: &mut Vec<$item>, max: usize) -> Result<Poll, TaskError> {
                while records.len() < max {
                    match self
                        .read_line()
                        .map_err(|error| self.log.read_error(error))?
                    {
                        Some(line) => records.push(line),
                        None => break,
                    }
                }
                Ok(match (records.is_empty(), self.log.read_limit()) {
                    (false, _) => Poll::Emitted,
                    (true, _) if self.log.awaits_line_ending() => Poll::Idle,
                    (true, ReadLimit::Stopped) => Poll::Idle,
                    (true, ReadLimit::Now | ReadLimit::Complete | ReadLimit::End) => Poll::Ended,
                })
            }

            fn cursor(&self) -> Vec<u8> {
                self.log.cursor()
            }

            fn cursor_format(&self) -> Option<&str> {
                Some(crate::connectors::source::FILE_CURSOR_FORMAT)
            }

            fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
                self.log.seek(cursor)
            }

            fn delayed_splits(&self) -> Vec<u32> {
                Vec::from_iter(self.log.awaits_line_ending().then_some(0))
            }

            fn is_unbounded(&self) -> bool {
                self.log.read_limit() == ReadLimit::Stopped
            }

            fn input_share(&self) -> Option<InputShare> {
                Some(InputShare::whole_file(self.log.path()))
            }
        }
    };
}

source!(Lines, String);
source!(ByteLines, Vec<u8>);
