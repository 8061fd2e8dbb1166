//! Encrypted streams: any channel can be encrypted, if both sides share a secret.

use std::io::{self, Read, Write};

use super::Channel;
use super::channel::HANDSHAKE_TIMEOUT;
use super::connection::{invalid_data_error, read_frame};
use crate::Message;
use crate::sealed::{Handshake, Opener, RECORD_MAX, SealError, Sealer, Secret, answer, refusal};
use crate::wire::{FrameReader, FrameWriter, Refusal, SEAL, SEALED_VERSION};

impl Channel {
    /// Encrypts a new stream to a destination, which must call
    /// [`sealed_by_destination`](Self::sealed_by_destination).
    ///
    /// If the destination has a different secret or none, this fails with
    /// [`PermissionDenied`](io::ErrorKind::PermissionDenied): further connections would fail in the
    /// same way.
    pub fn sealed_by_source(mut self, secret: &Secret) -> io::Result<Self> {
        self.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        let (handshake, first) = Handshake::new(secret);
        self.writer.write_all(&first)?;
        self.writer.flush()?;
        let length =
            Handshake::answered(read_length(&mut self.reader)?).map_err(permission_denied_error)?;
        let mut body = vec![0; length];
        self.reader.read_exact(&mut body)?;
        let (sealer, opener) = handshake.finish(&body).map_err(permission_denied_error)?;
        self.with_encryption(sealer, opener)
    }

    /// Encrypts a new stream from a source. If the source has a different secret or none, it is
    /// sent a rejection and this fails with [`PermissionDenied`](io::ErrorKind::PermissionDenied).
    pub fn sealed_by_destination(mut self, secret: &Secret) -> io::Result<Self> {
        self.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        let mut begin = [0; SEAL.len()];
        self.reader.read_exact(&mut begin)?;
        if begin != SEAL {
            self.reject_plaintext(&begin)?;
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the source has no secret",
            ));
        }
        let length = read_length(&mut self.reader)?;
        let mut body = vec![0; length.into()];
        self.reader.read_exact(&mut body)?;
        match answer(secret, &body) {
            Ok((out, sealer, opener)) => {
                self.writer.write_all(&out)?;
                self.writer.flush()?;
                self.with_encryption(sealer, opener)
            }
            Err(_) => {
                self.writer.write_all(&refusal())?;
                self.writer.flush()?;
                Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "the source has a different secret",
                ))
            }
        }
    }

    /// Rejects a source that sends its handshake unencrypted, with a message that every version
    /// supports.
    fn reject_plaintext(&mut self, begin: &[u8]) -> io::Result<()> {
        let mut frames = FrameReader::new();
        let mut all = begin.chain(&mut self.reader);
        let Some(frame) = read_frame(&mut all, &mut frames)? else {
            return Ok(());
        };
        let mut out = Vec::new();
        let refusal = Message::Refuse(Refusal::Version(SEALED_VERSION));
        FrameWriter::new(frame.epoch).message(&refusal, &mut out);
        self.writer.write_all(&out)?;
        self.writer.flush()
    }

    fn with_encryption(self, sealer: Sealer, opener: Opener) -> io::Result<Self> {
        self.set_read_timeout(None)?;
        let (reader, writer) = (self.reader, self.writer);
        Ok(Self {
            reader: Box::new(Reader::new(reader, opener)),
            writer: Box::new(Writer {
                stream: writer,
                sealer,
                records: Vec::new(),
            }),
            close: self.close,
            socket: None,
        })
    }
}

fn permission_denied_error(error: SealError) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, error)
}

fn read_length(stream: &mut dyn Read) -> io::Result<u16> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    Ok(u16::from_le_bytes(length))
}

struct Writer {
    stream: Box<dyn Write + Send>,
    sealer: Sealer,
    records: Vec<u8>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_MAX)];
        self.records.clear();
        for part in bytes.chunks(RECORD_MAX) {
            self.sealer.seal(part, &mut self.records);
        }
        self.stream.write_all(&self.records)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

struct Reader {
    stream: io::BufReader<Box<dyn Read + Send>>,
    opener: Opener,
    body: Vec<u8>,
    /// The decrypted contents of the last record. The bytes in `taken..length` have not been read
    /// yet.
    plain: Vec<u8>,
    taken: usize,
    length: usize,
}

impl Reader {
    fn new(stream: Box<dyn Read + Send>, opener: Opener) -> Self {
        Self {
            stream: io::BufReader::with_capacity(CHUNK_MAX, stream),
            opener,
            body: vec![0; usize::from(u16::MAX)],
            plain: vec![0; usize::from(u16::MAX)],
            taken: 0,
            length: 0,
        }
    }

    /// Decrypts the next record. Returns `false` at the end of the stream.
    fn next(&mut self) -> io::Result<bool> {
        let mut length = [0; 2];
        // EOF inside a record is an error, as it is inside a frame.
        if self.stream.read(&mut length[..1])? == 0 {
            return Ok(false);
        }
        self.stream.read_exact(&mut length[1..])?;
        let body = &mut self.body[..u16::from_le_bytes(length).into()];
        self.stream.read_exact(body)?;
        self.length = self
            .opener
            .open(body, &mut self.plain)
            .map_err(invalid_data_error)?;
        self.taken = 0;
        Ok(true)
    }
}

impl Read for Reader {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.taken == self.length {
            if !self.next()? {
                return Ok(0);
            }
        }
        let left = &self.plain[self.taken..self.length];
        let count = left.len().min(bytes.len());
        bytes[..count].copy_from_slice(&left[..count]);
        self.taken += count;
        Ok(count)
    }
}

/// Maximum number of bytes that are encrypted before they are sent.
const CHUNK_MAX: usize = 4 * RECORD_MAX;
