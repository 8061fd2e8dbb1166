//! The receiving end of a stream over TCP.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plain_lines::TextError;
use tcp_mesh::{Listener, Port, Security};

use super::sender::Sender;
use super::{CHUNK_MAX, HEADER, is_temporary};
use crate::connectors::lines::ByteLines;
use crate::{FileOutput, Lines, Output, Poll, Source, TaskError};

/// A source that receives lines over TCP. It expects the protocol of
/// [`TcpOutput`](super::TcpOutput), or unframed text if [`plain`](Self::plain) is set.
///
/// Received lines are appended to a log file and synced before the job reads them, so that the job
/// can replay them after a restore. The log is never trimmed. The source receives more data only
/// once the job has read the whole log, so TCP applies backpressure to the senders.
#[derive(Debug)]
pub struct TcpLines {
    receiver: Receiver,
    lines: Lines,
}

/// Like `TcpLines`, but yields each line as raw bytes. Use it for text that is not UTF-8.
#[derive(Debug)]
pub struct TcpByteLines {
    receiver: Receiver,
    lines: ByteLines,
}

/// Writes received lines to a log.
#[derive(Debug)]
struct Receiver {
    port: Port,
    senders: Vec<Sender>,
    plain: bool,
    /// Whether received lines are checked for invalid UTF-8. Applies only if `plain` is set.
    text: bool,
    /// Invalid UTF-8 in plain lines is replaced when they are read.
    lossy: bool,
    path: PathBuf,
    log: FileOutput,
    /// The length of the log.
    length: u64,
}

impl TcpLines {
    /// Creates a source that accepts senders on `listener` and appends their lines to the file
    /// `log`. The file is created for this user alone if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if `listener` is beyond loopback and there are no credentials.
    pub fn new(listener: TcpListener, log: &Path, security: &Security) -> io::Result<Self> {
        let port = security.adopt(listener)?;
        // The log is state. `FileOutput` would create it as an output for others to read.
        durable_files::create_dir_all(durable_files::parent_dir(log))?;
        let mut options = durable_files::private_options();
        options.append(true).create(true).open(log)?;
        durable_files::sync_parent(log)?;
        let mut output = FileOutput::new(log);
        let receiver = Receiver {
            port,
            senders: Vec::new(),
            plain: false,
            text: true,
            lossy: false,
            path: log.into(),
            length: output.length()?,
            log: output,
        };
        let lines = Lines::follow(log);
        Ok(Self { receiver, lines })
    }

    /// Accepts unframed lines of text from any sender. Lines that are resent after a broken
    /// connection are not deduplicated. A sender of invalid UTF-8 gets an error message and is
    /// disconnected.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.receiver.plain = true;
        self
    }

    /// Replaces invalid UTF-8 in plain lines instead of rejecting their sender.
    #[must_use]
    pub fn lossy(mut self) -> Self {
        self.receiver.lossy = true;
        Self {
            lines: self.lines.lossy(),
            ..self
        }
    }

    /// Converts this source into a source that yields each line as raw bytes.
    #[must_use]
    pub fn bytes(mut self) -> TcpByteLines {
        self.receiver.text = false;
        TcpByteLines {
            receiver: self.receiver,
            lines: self.lines.bytes(),
        }
    }
}

impl Receiver {
    /// Writes received data to the log. `read` is the number of bytes that the job has already read
    /// from the log; those bytes are never modified.
    fn receive_into_log(&mut self, read: u64) -> Result<(), TaskError> {
        self.poll_senders(read).map_err(TaskError::io("receiving"))
    }

    fn poll_senders(&mut self, read: u64) -> io::Result<()> {
        self.accept()?;
        // Poll every sender without blocking, so that a dead connection cannot stall the others.
        for mut sender in std::mem::take(&mut self.senders) {
            sender.receive();
            if self.plain {
                self.log_text(&mut sender)?;
            } else {
                self.log_chunks(&mut sender, read)?;
            }
            if sender.open {
                self.senders.push(sender);
            }
        }
        Ok(())
    }

    fn accept(&mut self) -> io::Result<()> {
        while self.senders.len() < SENDERS_MAX {
            match self.port.accept_nonblocking() {
                Ok(connection) => self.senders.extend(Sender::new(connection).ok()),
                Err(error) if is_temporary(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn log_text(&mut self, sender: &mut Sender) -> io::Result<()> {
        if !sender.open && sender.bytes.last().is_some_and(|last| *last != b'\n') {
            // Terminate the last line, so that it is not joined to the next sender's first line.
            sender.bytes.push(b'\n');
        }
        // Log only complete lines, and keep the rest buffered.
        let last_newline = sender.bytes.iter().rposition(|byte| *byte == b'\n');
        let Some(end) = last_newline.map(|last| last + 1) else {
            if sender.bytes.len() >= CHUNK_MAX {
                sender
                    .refuse(format!("refused: a line of more than {CHUNK_MAX} bytes\n").as_bytes());
            }
            return Ok(());
        };
        let checked = if self.text {
            validate_buffered_text(sender, end, self.lossy)
        } else {
            Ok(0..end)
        };
        let (lines, reason) = match checked {
            Ok(lines) => (lines, None),
            Err((lines, reason)) => (lines, Some(reason)),
        };
        if !lines.is_empty() {
            self.write(self.length, &sender.bytes[lines])?;
        }
        sender.consumed += sender.bytes.drain(..end).len() as u64;
        if let Some(reason) = reason {
            sender.refuse(format!("refused: {reason}\n").as_bytes());
        }
        Ok(())
    }

    fn log_chunks(&mut self, sender: &mut Sender, read: u64) -> io::Result<()> {
        while let Some((header, rest)) = sender.bytes.split_first_chunk::<HEADER>() {
            let (offset, length) = parse(*header);
            if rest.len() < length && length <= CHUNK_MAX {
                break;
            }
            // Reject chunks that would leave a gap in the log, or are too large to buffer.
            if offset > self.length || length > CHUNK_MAX {
                sender.refuse(&REFUSED);
                break;
            }
            let chunk = &rest[..length];
            if length == 0 {
                // Never truncate data that the job has already read.
                if offset >= read {
                    self.log.truncate(offset)?;
                    self.length = offset;
                }
            } else if self.log_matches(offset, chunk)? {
                let chunk = chunk.to_vec();
                self.write(offset, &chunk)?;
            } else {
                sender.refuse(&REFUSED);
                break;
            }
            sender.bytes.drain(..HEADER + length);
            sender.reply(&self.length.to_le_bytes());
        }
        Ok(())
    }

    /// Returns whether `chunk` agrees with the log wherever the two overlap.
    fn log_matches(&self, offset: u64, chunk: &[u8]) -> io::Result<bool> {
        let overlap = usize::try_from(self.length - offset).unwrap_or(usize::MAX);
        let mut bytes = vec![0; chunk.len().min(overlap)];
        File::open(&self.path)?.read_exact_at(&mut bytes, offset)?;
        Ok(chunk.starts_with(&bytes))
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.log.write_at(offset, bytes)?;
        let end = offset + u64::try_from(bytes.len()).unwrap_or(0);
        self.length = self.length.max(end);
        Ok(())
    }
}

macro_rules! source {
    ($lines:ty, $item:ty) => {
        impl Source for $lines {
            type Item = $item;

            fn read(&mut self, records: &mut Vec<$item>, max: usize) -> Result<Poll, TaskError> {
                if self.lines.read(records, max)? == Poll::Emitted {
                    return Ok(Poll::Emitted);
                }
                self.receiver.receive_into_log(self.lines.position())?;
                self.lines.read(records, max)
            }

            fn cursor(&self) -> Vec<u8> {
                self.lines.cursor()
            }

            fn cursor_format(&self) -> Option<&str> {
                Some(crate::connectors::source::FILE_CURSOR_FORMAT)
            }

            fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
                self.lines.seek(cursor)
            }

            fn is_unbounded(&self) -> bool {
                true
            }
        }
    };
}

source!(TcpLines, String);
source!(TcpByteLines, Vec<u8>);

/// Validates the first `end` buffered bytes as text, and returns their range without any byte-order
/// mark. On failure, returns the error together with the range of the lines before the first
/// invalid line.
fn validate_buffered_text(
    sender: &Sender,
    end: usize,
    lossy: bool,
) -> Result<Range<usize>, (Range<usize>, TextError)> {
    let bytes = &sender.bytes[..end];
    let begin = if sender.consumed == 0 {
        plain_lines::opening(bytes).map_err(|reason| (0..0, reason))?
    } else {
        0
    };
    match plain_lines::line(bytes, sender.consumed) {
        Err(TextError::NotUtf8 { .. }) if lossy => Ok(begin..end),
        Ok(_) => Ok(begin..end),
        Err(reason) => {
            let good = bytes
                .utf8_chunks()
                .next()
                .map_or(0, |chunk| chunk.valid().len());
            let last = bytes[..good].iter().rposition(|byte| *byte == b'\n');
            Err((begin..last.map_or(begin, |last| last + 1), reason))
        }
    }
}

fn parse(header: [u8; HEADER]) -> (u64, usize) {
    let [a, b, c, d, e, f, g, h, length @ ..] = header;
    let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    (u64::from_le_bytes([a, b, c, d, e, f, g, h]), length)
}

const REFUSED: [u8; 8] = [0; 8];
/// Maximum number of connected senders; others wait.
const SENDERS_MAX: usize = 64;
