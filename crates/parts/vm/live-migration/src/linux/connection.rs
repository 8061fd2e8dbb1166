//! Reads and writes frames on byte streams. Used by both the sender and the receiver.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::time::Instant;

use crate::Message;
use crate::wire::{Frame, FrameReader, FrameWriter};

/// A clock that starts when it is created.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock(Instant);

impl Clock {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Reads the next frame. Returns `None` if the stream ends first.
pub(super) fn read_frame<'a>(
    stream: &mut dyn Read,
    frames: &'a mut FrameReader,
) -> io::Result<Option<Frame<'a>>> {
    while let Some(whole) = read_some(stream, frames)? {
        if whole {
            return Ok(frames.frame());
        }
    }
    Ok(None)
}

/// Reads the next bytes of a frame, up to the end of its header or of the frame. Returns whether
/// the frame is complete, or `None` at the end of the stream.
pub(super) fn read_some(
    stream: &mut dyn Read,
    frames: &mut FrameReader,
) -> io::Result<Option<bool>> {
    loop {
        match stream.read(frames.buffer()) {
            Ok(0) => return Ok(None),
            Ok(count) => return frames.filled(count).map(Some).map_err(invalid_data_error),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// A stream that numbers its frames.
pub(super) struct Writer {
    pub(super) stream: Box<dyn Write + Send>,
    /// The socket, if the stream uses it directly.
    pub(super) socket: Option<OwnedFd>,
    pub(super) frames: FrameWriter,
}

impl Writer {
    pub(super) fn send_message(&mut self, message: &Message) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.frames.message(message, &mut bytes);
        self.stream.write_all(&bytes)?;
        self.stream.flush()
    }
}

pub(super) fn invalid_data_error(
    error: impl std::error::Error + Send + Sync + 'static,
) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
