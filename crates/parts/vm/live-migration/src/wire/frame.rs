//! Frames: a header of 32 bytes, and a payload with a length, a sequence number in its channel and
//! a checksum.

use twox_hash::XxHash3_64;

/// The length of a frame's header.
pub const HEADER_LEN: usize = 32;

/// Maximum length of a payload: a page of 2 MiB, or many small ones, and their records.
pub const PAYLOAD_MAX: usize = (2 << 20) + (64 << 10);

/// The type of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// One [`Message`](super::Message).
    Message = 1,
    /// A batch of pages: see [`PageBatch`](crate::PageBatch).
    Pages = 2,
}

/// A frame with a valid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The type of the payload.
    pub kind: Kind,
    /// The number of the connection in this session, counted from 0.
    pub epoch: u32,
    /// The bytes after the frame header.
    pub payload: &'a [u8],
}

/// Why the data of a channel is invalid. The channel cannot be used afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header is corrupt.
    #[error("the header of frame {sequence} does not match its checksum")]
    Header {
        /// The expected sequence number.
        sequence: u32,
    },
    /// The payload is corrupt.
    #[error("the payload of frame {sequence} does not match its checksum")]
    Payload {
        /// The frame's sequence number.
        sequence: u32,
    },
    /// The payload exceeds the maximum length.
    #[error("a payload of {0} bytes")]
    Length(u32),
    /// The frame has a type that this version does not support.
    #[error("kind {0} of frames is unknown")]
    Kind(u8),
    /// Frames were lost, repeated or in another order.
    #[error("received frame {found} instead of frame {expected}")]
    Sequence {
        /// The expected sequence number.
        expected: u32,
        /// The frame's sequence number.
        found: u32,
    },
    /// A frame from another connection.
    #[error("received a frame of connection {found} on connection {expected}")]
    Epoch {
        /// The channel's connection epoch.
        expected: u32,
        /// The connection epoch in the frame.
        found: u32,
    },
}

// Byte offsets of the header's fields. Their values are little-endian.
const LENGTH: std::ops::Range<usize> = 0..4;
const KIND: usize = 4;
const EPOCH: std::ops::Range<usize> = 8..12;
const SEQUENCE: std::ops::Range<usize> = 12..16;
const PAYLOAD_SUM: std::ops::Range<usize> = 16..24;
const HEADER_SUM: std::ops::Range<usize> = 24..32;

fn u32_at(header: &[u8; HEADER_LEN], field: std::ops::Range<usize>) -> u32 {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&header[field]);
    u32::from_le_bytes(bytes)
}

fn u64_at(header: &[u8; HEADER_LEN], field: std::ops::Range<usize>) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&header[field]);
    u64::from_le_bytes(bytes)
}

/// Numbers the frames that are sent over one channel of one connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FrameWriter {
    epoch: u32,
    sequence: u32,
}

impl FrameWriter {
    /// Creates a writer for a channel over which nothing was sent yet.
    pub fn new(epoch: u32) -> Self {
        Self { epoch, sequence: 0 }
    }

    /// The header for `payload`, which must be sent directly after it.
    ///
    /// # Panics
    ///
    /// If `payload` is longer than [`PAYLOAD_MAX`].
    pub fn header(&mut self, kind: Kind, payload: &[u8]) -> [u8; HEADER_LEN] {
        self.build_header(kind, payload.len(), XxHash3_64::oneshot(payload))
    }

    /// Builds the header for a scattered payload from its total length and checksum.
    pub(crate) fn build_header(&mut self, kind: Kind, length: usize, sum: u64) -> [u8; HEADER_LEN] {
        assert!(length <= PAYLOAD_MAX, "a payload too long for a frame");
        let length = u32::try_from(length).expect("shorter than PAYLOAD_MAX");
        let mut header = [0; HEADER_LEN];
        header[LENGTH].copy_from_slice(&length.to_le_bytes());
        header[KIND] = kind as u8;
        header[EPOCH].copy_from_slice(&self.epoch.to_le_bytes());
        header[SEQUENCE].copy_from_slice(&self.sequence.to_le_bytes());
        header[PAYLOAD_SUM].copy_from_slice(&sum.to_le_bytes());
        let sum = XxHash3_64::oneshot(&header[..HEADER_SUM.start]);
        header[HEADER_SUM].copy_from_slice(&sum.to_le_bytes());
        self.sequence = self.sequence.wrapping_add(1);
        header
    }

    /// Appends a frame with `message` to `out`.
    pub fn message(&mut self, message: &super::Message, out: &mut Vec<u8>) {
        let payload = message.encode();
        out.extend_from_slice(&self.header(Kind::Message, &payload));
        out.extend_from_slice(&payload);
    }
}

/// Extracts frames from the bytes of one channel.
///
/// Read the next bytes into [`buffer`](Self::buffer), so that they need not be copied;
/// [`filled`](Self::filled) then returns whether a frame is complete. The buffer never exceeds the
/// longest payload that a valid header has announced.
#[derive(Clone, Debug, Default)]
pub struct FrameReader {
    header: [u8; HEADER_LEN],
    payload: Vec<u8>,
    /// Number of received bytes of the frame: header and payload.
    have: usize,
    /// The payload's length and type, once the header was read.
    announced: Option<(usize, Kind)>,
    /// The connection epoch, as named in the first frame.
    epoch: Option<u32>,
    sequence: u32,
}

impl FrameReader {
    /// Creates a reader for a new channel. The first frame determines the connection epoch.
    pub fn new() -> Self {
        Self::default()
    }

    /// The buffer for the next bytes of the channel; its length is that of the rest of a header or
    /// a frame, and never 0. This invalidates the last [`frame`](Self::frame).
    pub fn buffer(&mut self) -> &mut [u8] {
        if self.is_frame_complete() {
            self.have = 0;
            self.announced = None;
        }
        match self.announced {
            None => &mut self.header[self.have..],
            Some((length, _)) => &mut self.payload[self.have - HEADER_LEN..length],
        }
    }

    /// `count` bytes were written to [`buffer`](Self::buffer). Returns whether they complete a
    /// frame.
    ///
    /// # Panics
    ///
    /// If `count` is larger than the buffer.
    pub fn filled(&mut self, count: usize) -> Result<bool, FrameError> {
        assert!(count <= self.buffer().len(), "more bytes than fit");
        self.have += count;
        if self.announced.is_none() && self.have == HEADER_LEN {
            self.read_header()?;
        }
        if !self.is_frame_complete() {
            return Ok(false);
        }
        let payload = self.frame().map_or(&[][..], |frame| frame.payload);
        self.verify_checksum_and_advance(XxHash3_64::oneshot(payload))?;
        Ok(true)
    }

    /// Verifies `sum` against the payload's checksum, and advances to the next frame.
    fn verify_checksum_and_advance(&mut self, sum: u64) -> Result<(), FrameError> {
        let sequence = self.sequence;
        if sum != u64_at(&self.header, PAYLOAD_SUM) {
            return Err(FrameError::Payload { sequence });
        }
        self.sequence = sequence.wrapping_add(1);
        Ok(())
    }

    /// Returns the payload length if the current frame contains pages and only its header has been
    /// received. If the payload is then read into a buffer other than [`buffer`](Self::buffer),
    /// call [`complete_external_read`](Self::complete_external_read).
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn pending_pages_payload_len(&self) -> Option<usize> {
        let (length, kind) = self.announced?;
        (kind == Kind::Pages && self.have == HEADER_LEN && length > 0).then_some(length)
    }

    /// Completes a frame whose payload was read into another buffer and has this checksum. Returns
    /// the frame's connection epoch.
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn complete_external_read(&mut self, sum: u64) -> Result<u32, FrameError> {
        self.verify_checksum_and_advance(sum)?;
        self.have = 0;
        self.announced = None;
        Ok(self.epoch.unwrap_or_default())
    }

    /// Returns the frame that was just completed, if any.
    pub fn frame(&self) -> Option<Frame<'_>> {
        let (length, kind) = self.announced.filter(|_| self.is_frame_complete())?;
        Some(Frame {
            kind,
            epoch: self.epoch?,
            payload: &self.payload[..length],
        })
    }

    /// Consumes `bytes` until a frame is complete or none are left. Returns whether one is
    /// complete.
    pub fn take(&mut self, bytes: &mut &[u8]) -> Result<bool, FrameError> {
        while !bytes.is_empty() {
            let space = self.buffer();
            let count = space.len().min(bytes.len());
            let (now, rest) = bytes.split_at(count);
            space[..count].copy_from_slice(now);
            *bytes = rest;
            if self.filled(count)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the reader is between two frames, which is the only place where a channel may end.
    pub fn at_boundary(&self) -> bool {
        self.have == 0 || self.is_frame_complete()
    }

    fn is_frame_complete(&self) -> bool {
        self.announced
            .is_some_and(|(length, _)| self.have == HEADER_LEN + length)
    }

    fn read_header(&mut self) -> Result<(), FrameError> {
        let sequence = self.sequence;
        let header = &self.header;
        let sum = XxHash3_64::oneshot(&header[..HEADER_SUM.start]);
        if sum != u64_at(header, HEADER_SUM) {
            return Err(FrameError::Header { sequence });
        }
        let announced = u32_at(header, LENGTH);
        let length = usize::try_from(announced)
            .ok()
            .filter(|&length| length <= PAYLOAD_MAX)
            .ok_or(FrameError::Length(announced))?;
        let kind = match header[KIND] {
            1 => Kind::Message,
            2 => Kind::Pages,
            other => return Err(FrameError::Kind(other)),
        };
        let found = u32_at(header, SEQUENCE);
        if found != sequence {
            let expected = sequence;
            return Err(FrameError::Sequence { expected, found });
        }
        let found = u32_at(header, EPOCH);
        let expected = *self.epoch.get_or_insert(found);
        if found != expected {
            return Err(FrameError::Epoch { expected, found });
        }
        if self.payload.len() < length {
            self.payload.resize(length, 0);
        }
        self.announced = Some((length, kind));
        Ok(())
    }
}
