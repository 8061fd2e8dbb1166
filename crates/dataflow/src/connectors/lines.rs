//! Sources that read lines from files, directories, rotated logs and pipes.

mod age;
mod checked;
#[cfg(feature = "unpack")]
mod compressed;
mod diagnostics;
mod directory;
mod log;
mod piped;
mod rotated;

use std::io;
use std::path::Path;
use std::time::Duration;

use plain_lines::Format;

use log::{Log, ReadLimit};

pub use diagnostics::LogTruncated;
pub use directory::DirectoryLines;
pub use piped::PipedLines;

use crate::{InputShare, Poll, Source, TaskError};

/// A source that reads the lines of a text file, and can follow the file as it grows. Line endings
/// are stripped. Lines end in LF or CRLF, or in CR if the file contains no LF.
///
/// The text must be UTF-8, with or without a byte-order mark, or UTF-16 with a byte-order mark.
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
    /// then truncated. Rotated files must stay in the same directory, and their names must add a
    /// number or date to the log's name, as in `app.log.1`, `app-1.log`, `app.log-20261220` or
    /// `app.2026-12-20.log`.
    ///
    /// The source orders files by name and recognizes the file that it last read by content, so the
    /// whole set of files can be copied elsewhere. If the direction of the numbering is ambiguous,
    /// modification times decide.
    ///
    /// With the `unpack` feature, the source reads files compressed with gzip, xz or zstd. Other
    /// formats must be decompressed first.
    ///
    /// Reading fails if no file contains the most recently read lines, unless
    /// [`restart_on_truncation`](Self::restart_on_truncation) is set. If an intermediate file may
    /// be missing, the source reports this through [`on_warning`](Self::on_warning).
    #[must_use]
    pub fn follow(path: &Path) -> Self {
        Self::with_read_limit(path, ReadLimit::Stopped)
    }

    /// Like [`follow`](Self::follow), but starts at the compressed rotated file `old`, and then
    /// continues with the newer files.
    ///
    /// # Errors
    ///
    /// Fails if the log from which `old` was rotated is not in the same directory.
    #[cfg(feature = "unpack")]
    pub fn follow_since(old: &Path) -> io::Result<Self> {
        let lines = Self::follow(&rotated::find_active_log(old)?);
        Ok(Self {
            log: lines.log.starting_at(old),
            ..lines
        })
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
    fn settling_after(self, time: Duration) -> Self {
        Self {
            log: self.log.settling_after(time),
            ..self
        }
    }

    /// Replaces invalid UTF-8 in a line, such as a single character in another encoding. A file
    /// that is entirely in another encoding, or compressed, is still an error.
    #[must_use]
    pub fn lossy(self) -> Self {
        Self {
            lossy: true,
            ..self
        }
    }

    /// Sets a callback for non-fatal warnings. The source warns if lines may be missing after a
    /// rotation, or if a rotated file cannot be read.
    #[must_use]
    pub fn on_warning(self, callback: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        Self {
            log: self.log.on_warning(callback),
            ..self
        }
    }

    /// Restarts at the beginning of the current file, instead of failing, if no file contains the
    /// previously read lines. Truncated lines are lost if they had not been read yet, or were read
    /// only after the last snapshot.
    #[must_use]
    pub fn restart_on_truncation(self) -> Self {
        Self {
            log: self.log.restart_on_truncation(),
            ..self
        }
    }

    /// Converts this source into a source that yields each line as raw bytes.
    #[must_use]
    pub fn bytes(self) -> ByteLines {
        ByteLines {
            log: self.log.bytes(),
        }
    }

    fn read_line(&mut self) -> io::Result<Option<String>> {
        let Some(begin) = self.log.read_line()? else {
            return Ok(None);
        };
        let format = self.log.format();
        let skip = if begin == 0 { format.begin() } else { 0 };
        let line = &self.log.line()[skip..];
        decode_text_line(format, line, begin + skip as u64, self.lossy).map(Some)
    }
}

impl ByteLines {
    fn read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let line = self.log.read_line()?.map(|_| self.log.line());
        Ok(line.map(|line| line.strip_suffix(b"\n").unwrap_or(line).to_vec()))
    }
}

/// Decodes a line and strips its line ending. `offset` is the line's position in the file, for
/// error messages.
fn decode_text_line(format: Format, line: &[u8], offset: u64, lossy: bool) -> io::Result<String> {
    if lossy {
        return Ok(format.line_lossy(line).into_owned());
    }
    let line = format.line(line, offset).map_err(io::Error::other)?;
    Ok(line.into_owned())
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
