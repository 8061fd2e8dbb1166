//! A channel to another process. TCP flow control provides the backpressure.

use std::io::{self, ErrorKind, Read, Write};

use chandy_lamport::internal::frame::{self, FrameError};
use chandy_lamport::{Envelope, SnapshotId};
use tcp_mesh::Stream;

use super::control_link::ControlLink;
use crate::TaskError;
use crate::body::message::Message;
use crate::job::{Decode, Divide};

/// The sending end of a TCP channel. Sending never blocks.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: Stream,
    /// The encoded frames to send. The first `sent_bytes` bytes have already been sent.
    bytes: Vec<u8>,
    sent_bytes: usize,
    divide: Divide,
}

/// The receiving end of a TCP channel.
pub(super) struct Incoming {
    stream: Stream,
    /// The receive buffer. The first `consumed` bytes have already been processed.
    bytes: Vec<u8>,
    consumed: usize,
    /// Buffer for reads.
    read: Vec<u8>,
    decode: Decode,
    ended: bool,
}

impl Outgoing {
    pub(super) fn new(link: ControlLink, divide: Divide) -> io::Result<Self> {
        let (stream, _) = link.into_parts();
        stream.socket().set_nonblocking(true)?;
        Ok(Self {
            stream,
            bytes: Vec::new(),
            sent_bytes: 0,
            divide,
        })
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.len() - self.sent_bytes < QUEUED_MAX
    }

    /// Queues an envelope, and returns the number of envelopes in which it will arrive.
    pub(super) fn push(&mut self, envelope: Envelope<Message>) -> Result<u64, TaskError> {
        match envelope {
            Envelope::Data { colour, message } => return self.push_message(colour, message),
            Envelope::Marker { id, marker } => self.push_frame(&Envelope::Marker { id, marker }),
            Envelope::End => self.push_frame(&Envelope::End),
        }
        Ok(1)
    }

    /// Divides a batch that is too large. Only its encoding tells its size, so channels within a
    /// process, which encode nothing, have no such limit.
    fn push_message(&mut self, colour: SnapshotId, message: Message) -> Result<u64, TaskError> {
        let bytes = message.encode()?;
        let is_divisible = matches!(&message, Message::Batch(batch) if batch.len() > 1);
        if is_divisible && bytes.len() > BATCH_BYTES_MAX {
            // Records differ in size, so the parts get some room.
            let parts = bytes.len().div_ceil(BATCH_BYTES_MAX / 2);
            drop(bytes);
            let parts = (self.divide)(message, parts)?.into_iter();
            return parts.map(|part| self.push_message(colour, part)).sum();
        }
        let message = &bytes[..];
        self.push_frame(&Envelope::Data { colour, message });
        Ok(1)
    }

    fn push_frame(&mut self, envelope: &Envelope<&[u8]>) {
        frame::encode(envelope, &mut self.bytes);
    }

    pub(super) fn flush(&mut self) -> io::Result<bool> {
        let before = self.sent_bytes;
        while self.sent_bytes < self.bytes.len() {
            match self.stream.write(&self.bytes[self.sent_bytes..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(sent) => self.sent_bytes += sent,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        let progressed = self.sent_bytes > before;
        // With a slow receiver, the queue may never be empty.
        if self.sent_bytes >= self.bytes.len() - self.sent_bytes {
            self.bytes.drain(..self.sent_bytes);
            self.sent_bytes = 0;
        }
        Ok(progressed)
    }
}

impl Incoming {
    pub(super) fn new(link: ControlLink, decode: Decode) -> io::Result<Self> {
        let (stream, bytes) = link.into_parts();
        stream.socket().set_nonblocking(true)?;
        Ok(Self {
            stream,
            bytes,
            consumed: 0,
            read: vec![0; READ_BYTES],
            decode,
            ended: false,
        })
    }

    pub(super) fn pop(&mut self) -> io::Result<Option<Envelope<Message>>> {
        loop {
            let decoded = frame::decode(&self.bytes[self.consumed..], FRAME_MAX);
            if let Some((envelope, length)) = decoded.map_err(invalid_frame)? {
                self.consumed += length;
                return self.decode_envelope(envelope).map(Some);
            }
            self.bytes.drain(..self.consumed);
            self.consumed = 0;
            if self.ended || !self.read()? {
                return Ok(None);
            }
        }
    }

    fn decode_envelope(&mut self, envelope: Envelope<Vec<u8>>) -> io::Result<Envelope<Message>> {
        Ok(match envelope {
            Envelope::Data { colour, message } => Envelope::Data {
                colour,
                message: (self.decode)(&message).map_err(io::Error::other)?,
            },
            Envelope::Marker { id, marker } => Envelope::Marker { id, marker },
            Envelope::End => {
                self.ended = true;
                Envelope::End
            }
        })
    }

    /// Reads available bytes. Returns whether there were any.
    fn read(&mut self) -> io::Result<bool> {
        match self.stream.read(&mut self.read) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                self.bytes.extend_from_slice(&self.read[..read]);
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl std::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, {} bytes", self.stream, self.bytes.len())
    }
}

fn invalid_frame(error: FrameError) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

/// Maximum size of the send queue: a few batches.
const QUEUED_MAX: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;
/// The size above which a batch is divided.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum length of a message, and thus of a record.
const FRAME_MAX: usize = 256 << 20;
