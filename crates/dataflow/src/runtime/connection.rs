//! A channel to another process. TCP flow control provides the backpressure.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use chandy_lamport::Envelope;
use chandy_lamport::frame::{self, FrameError};

use super::cipher::Cipher;
use super::control_link::ControlLink;
use crate::TaskError;
use crate::body::message::Message;
use crate::job::Decode;

/// The sending end of a TCP channel. Sending never blocks.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: TcpStream,
    cipher: Cipher,
    /// The encoded frames to send. The first `sent_bytes` bytes have already been sent.
    bytes: Vec<u8>,
    sent_bytes: usize,
}

/// The receiving end of a TCP channel.
pub(super) struct Incoming {
    stream: TcpStream,
    cipher: Cipher,
    /// The receive buffer. The first `consumed` bytes have already been processed.
    bytes: Vec<u8>,
    consumed: usize,
    /// Buffer for reads.
    read: Vec<u8>,
    decode: Decode,
    ended: bool,
}

impl Outgoing {
    pub(super) fn new(link: ControlLink) -> io::Result<Self> {
        let (stream, cipher, _) = link.into_parts();
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            cipher,
            bytes: Vec::new(),
            sent_bytes: 0,
        })
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.len() - self.sent_bytes < QUEUED_MAX
    }

    pub(super) fn push(&mut self, envelope: &Envelope<Message>) -> Result<(), TaskError> {
        let encoded;
        let envelope = match envelope {
            Envelope::Data { colour, message } => {
                encoded = message.encode()?;
                Envelope::Data {
                    colour: *colour,
                    message: &encoded[..],
                }
            }
            &Envelope::Marker { id, marker } => Envelope::Marker { id, marker },
            Envelope::End => Envelope::End,
        };
        let start = self.bytes.len();
        frame::encode(&envelope, &mut self.bytes);
        let encrypted = self.cipher.encrypt_from(start, &mut self.bytes);
        encrypted.map_err(TaskError::io("encrypting records"))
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
        let (stream, cipher, bytes) = link.into_parts();
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            cipher,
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
                self.cipher.decrypt(&self.read[..read], &mut self.bytes)?;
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
/// Maximum length of a message.
const FRAME_MAX: usize = 256 << 20;
