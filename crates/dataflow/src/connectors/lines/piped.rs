//! A line source for streams that cannot seek, such as pipes.

use std::io::{self, ErrorKind, Read};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::{fmt, thread};

use plain_lines::HEAD_BYTES;
use serde::{Deserialize, Serialize};

use super::{LINE_MAX, decode_text_line, line_too_long};
use crate::body::message::{from_bytes, to_bytes};
use crate::{Poll, Source, TaskError};

/// A source that reads lines from a pipe, standard input or a decompressor. LF and CRLF line
/// endings are stripped. The text must be UTF-8, unless the source is [`lossy`](Self::lossy).
///
/// A background thread reads ahead, so that an empty pipe does not block the job.
///
/// After a restart, the pipe may repeat the same text (`zcat access.log.gz`) or deliver only new
/// lines (`tail -f`). The source tells these cases apart by comparing the first bytes. If the text
/// is repeated, it skips the part that it has already read.
pub struct PipedLines {
    chunks: Receiver<io::Result<Vec<u8>>>,
    /// The buffer of bytes received from the reader thread.
    bytes: Vec<u8>,
    /// The number of buffered bytes that have already been returned as lines.
    consumed: usize,
    /// Whether the first bytes have shown that the input is text.
    is_text: bool,
    lossy: bool,
    cursor: PipeCursor,
    /// The position that the previous run reached. It is cleared once the input has been skipped up
    /// to that position, or once the input is found to differ from the previous run's.
    resume_from: Option<PipeCursor>,
    ended: bool,
}

/// A position in the piped input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PipeCursor {
    position: u64,
    /// The first bytes of the text, which identify it.
    head: Vec<u8>,
}

impl PipedLines {
    /// Creates a source that reads all lines of `from`, including an unterminated last line.
    pub fn new(mut from: impl Read + Send + 'static) -> Self {
        let (sender, chunks) = mpsc::sync_channel(READ_AHEAD_CHUNKS);
        thread::spawn(move || {
            loop {
                let mut chunk = vec![0; CHUNK_BYTES];
                let read = match from.read(&mut chunk) {
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    Ok(0) => return,
                    read => read,
                };
                let has_failed = read.is_err();
                let read = read.map(|read| {
                    chunk.truncate(read);
                    chunk
                });
                // Sending fails once the source has been dropped.
                if sender.send(read).is_err() || has_failed {
                    return;
                }
            }
        });
        Self {
            chunks,
            bytes: Vec::new(),
            consumed: 0,
            is_text: false,
            lossy: false,
            cursor: PipeCursor::default(),
            resume_from: None,
            ended: false,
        }
    }

    /// Replaces invalid UTF-8, as [`Lines::lossy`](super::Lines::lossy) does.
    #[must_use]
    pub fn lossy(mut self) -> Self {
        self.lossy = true;
        self
    }

    /// Receives bytes from the thread. Returns whether there were any.
    fn receive_chunk(&mut self) -> io::Result<bool> {
        match self.chunks.try_recv() {
            Ok(chunk) => {
                self.bytes.drain(..std::mem::take(&mut self.consumed));
                self.bytes.extend(chunk?);
                Ok(true)
            }
            Err(TryRecvError::Empty) => Ok(false),
            Err(TryRecvError::Disconnected) => {
                self.ended = true;
                Ok(false)
            }
        }
    }

    /// Fails unless the input is text. Returns `false` while too little has arrived to tell.
    fn check_is_text(&mut self) -> io::Result<bool> {
        while !self.is_text {
            let is_enough = self.ended || self.bytes.len() >= HEAD_BYTES;
            if is_enough || self.bytes.contains(&b'\n') {
                plain_lines::opening(&self.bytes).map_err(io::Error::other)?;
                self.is_text = true;
            } else if !self.receive_chunk()? && !self.ended {
                break;
            }
        }
        Ok(self.is_text)
    }

    /// Skips input that the previous run has already read. Returns `true` once nothing is left to
    /// skip.
    fn skip_already_read(&mut self) -> io::Result<bool> {
        let Some(resume_from) = &self.resume_from else {
            return Ok(true);
        };
        let remaining = &self.bytes[self.consumed..];
        if self.cursor.position == 0 {
            if remaining.is_empty() {
                return Ok(self.ended);
            }
            let same = remaining
                .iter()
                .zip(&resume_from.head)
                .all(|(one, other)| one == other);
            if !same {
                // The input differs from the earlier run's, so treat it as new lines.
                self.resume_from = None;
                return Ok(true);
            }
            if remaining.len() < resume_from.head.len() && !self.ended {
                return Ok(false);
            }
        }
        let missing = resume_from.position - self.cursor.position;
        let skipped = remaining
            .len()
            .min(usize::try_from(missing).unwrap_or(usize::MAX));
        self.consume(skipped);
        let done = skipped as u64 == missing;
        if done {
            self.resume_from = None;
        } else if self.ended {
            let text = "the input repeats the last run's but is shorter: pass all of it, or only new lines";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, text));
        }
        Ok(done)
    }

    fn consume(&mut self, count: usize) {
        let bytes = &self.bytes[self.consumed..self.consumed + count];
        let missing = FINGERPRINT_BYTES.saturating_sub(self.cursor.head.len());
        self.cursor.head.extend(bytes.iter().take(missing));
        self.cursor.position += count as u64;
        self.consumed += count;
    }

    /// Returns the next line, if it has arrived.
    fn read_line(&mut self) -> io::Result<Option<String>> {
        if !self.check_is_text()? {
            return Ok(None);
        }
        let mut scanned = 0;
        loop {
            if !self.skip_already_read()? {
                if !self.receive_chunk()? && !self.ended {
                    return Ok(None);
                }
                continue;
            }
            let remaining = &self.bytes[self.consumed..];
            let end = remaining[scanned..].iter().position(|byte| *byte == b'\n');
            let length = match end {
                Some(end) => scanned + end + 1,
                None if self.ended => remaining.len(),
                None if remaining.len() > LINE_MAX => {
                    return Err(line_too_long(self.cursor.position));
                }
                None => {
                    scanned = remaining.len();
                    if !self.receive_chunk()? && !self.ended {
                        return Ok(None);
                    }
                    continue;
                }
            };
            if length == 0 {
                return Ok(None);
            }
            let line = decode_text_line(&remaining[..length], self.cursor.position, self.lossy)?;
            self.consume(length);
            return Ok(Some(line));
        }
    }
}

impl Source for PipedLines {
    type Item = String;

    fn read(&mut self, records: &mut Vec<String>, max: usize) -> Result<Poll, TaskError> {
        while records.len() < max {
            match self
                .read_line()
                .map_err(TaskError::io("reading the input"))?
            {
                Some(line) => records.push(line),
                None => break,
            }
        }
        Ok(match (records.is_empty(), self.ended) {
            (false, _) => Poll::Emitted,
            (true, false) => Poll::Idle,
            (true, true) => Poll::Ended,
        })
    }

    fn cursor(&self) -> Vec<u8> {
        // Keep reporting the previous run's cursor until it is known where to resume.
        to_bytes(self.resume_from.as_ref().unwrap_or(&self.cursor))
    }

    fn cursor_format(&self) -> Option<&str> {
        Some("pipe offset")
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.resume_from = Some(from_bytes(cursor)?);
        Ok(())
    }
}

impl fmt::Debug for PipedLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lines from a pipe, at byte {}", self.cursor.position)
    }
}

const CHUNK_BYTES: usize = 64 << 10;
/// Number of chunks that are read ahead.
const READ_AHEAD_CHUNKS: usize = 4;
/// Number of leading bytes that are used to recognize the same input after a restart.
const FINGERPRINT_BYTES: usize = 256;
