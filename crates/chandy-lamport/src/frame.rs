//! Framing of [`Envelope`]s for byte streams such as TCP.
//!
//! A frame consists of the body length (4 bytes), the XXH3 checksum of the body (8 bytes), and the
//! body. The body holds a tag, a snapshot ID and the application's message. All numbers are
//! little-endian.
//!
//! ```
//! use chandy_lamport::Envelope;
//! use chandy_lamport::internal::frame;
//!
//! let mut bytes = Vec::new();
//! frame::encode(&Envelope::End, &mut bytes);
//! assert_eq!(frame::decode(&bytes[..3], 1024)?, None); // incomplete
//! assert_eq!(frame::decode(&bytes, 1024)?, Some((Envelope::End, bytes.len())));
//! # Ok::<(), frame::FrameError>(())
//! ```

use alloc::vec::Vec;

use twox_hash::XxHash3_64;

use crate::{Envelope, Marker, SnapshotId};

/// A malformed frame. The stream cannot be resynchronized, so close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is longer than allowed.
    #[error("a frame of {0} bytes")]
    Long(usize),
    /// The checksum does not match.
    #[error("the checksum does not match")]
    Checksum,
    /// The tag is unknown, or the body has the wrong length for its tag.
    #[error("not well formed")]
    Form,
}

/// The message in a frame, and the length of the frame in bytes.
pub type Decoded = (Envelope<Vec<u8>>, usize);

/// Encodes `envelope` as a frame and appends the frame to `bytes`.
///
/// # Panics
///
/// If the message is larger than 4 GiB.
pub fn encode(envelope: &Envelope<&[u8]>, bytes: &mut Vec<u8>) {
    let (tag, number, message): (u8, u64, &[u8]) = match *envelope {
        Envelope::Data { colour, message } => (KIND_DATA, colour.0, message),
        Envelope::Marker { id, marker } => match marker {
            Marker::InTurn => (KIND_IN_ORDER, id.0, &[]),
            Marker::Overtaking => (KIND_OVERTAKING, id.0, &[]),
            Marker::Count(sent) => return encode_count(id, sent, bytes),
        },
        Envelope::End => (KIND_END, 0, &[]),
    };
    write_frame(tag, number, message, bytes);
}

/// Decodes the first frame in `bytes`. Returns the message and the frame's length, or `None` if the
/// frame is incomplete.
///
/// # Errors
///
/// If the frame is malformed or corrupt, or its body exceeds `body_max` bytes.
pub fn decode(bytes: &[u8], body_max: usize) -> Result<Option<Decoded>, FrameError> {
    let Some((length, rest)) = bytes.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
    // Check the length before the body arrives, so that a peer cannot make the caller buffer an
    // oversized frame.
    if length > body_max {
        return Err(FrameError::Long(length));
    }
    let Some((checksum, rest)) = rest.split_first_chunk() else {
        return Ok(None);
    };
    let Some(body) = rest.get(..length) else {
        return Ok(None);
    };
    if XxHash3_64::oneshot(body) != u64::from_le_bytes(*checksum) {
        return Err(FrameError::Checksum);
    }
    Ok(Some((parse(body)?, HEADER_BYTES + length)))
}

fn encode_count(id: SnapshotId, sent: u64, bytes: &mut Vec<u8>) {
    write_frame(KIND_COUNT, id.0, &sent.to_le_bytes(), bytes);
}

fn write_frame(tag: u8, number: u64, message: &[u8], bytes: &mut Vec<u8>) {
    let start = bytes.len();
    let length = u32::try_from(1 + 8 + message.len()).expect("a message of less than 4 GiB");
    bytes.extend(length.to_le_bytes());
    bytes.extend([0; 8]);
    bytes.push(tag);
    bytes.extend(number.to_le_bytes());
    bytes.extend(message);
    let checksum = XxHash3_64::oneshot(&bytes[start + HEADER_BYTES..]);
    bytes[start + 4..start + HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

fn parse(body: &[u8]) -> Result<Envelope<Vec<u8>>, FrameError> {
    let (&tag, rest) = body.split_first().ok_or(FrameError::Form)?;
    let (number, message) = rest.split_first_chunk().ok_or(FrameError::Form)?;
    let id = SnapshotId(u64::from_le_bytes(*number));
    let marker = match (tag, message.len()) {
        (KIND_DATA, _) => {
            return Ok(Envelope::Data {
                colour: id,
                message: message.to_vec(),
            });
        }
        (KIND_END, 0) if id.0 == 0 => return Ok(Envelope::End),
        (KIND_IN_ORDER, 0) => Marker::InTurn,
        (KIND_OVERTAKING, 0) => Marker::Overtaking,
        (KIND_COUNT, 8) => {
            let sent = message.try_into().map_err(|_| FrameError::Form)?;
            Marker::Count(u64::from_le_bytes(sent))
        }
        _ => return Err(FrameError::Form),
    };
    Ok(Envelope::Marker { id, marker })
}

const HEADER_BYTES: usize = 4 + 8;
const KIND_DATA: u8 = 0;
const KIND_IN_ORDER: u8 = 1;
const KIND_OVERTAKING: u8 = 2;
const KIND_COUNT: u8 = 3;
const KIND_END: u8 = 4;

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn sample_envelopes() -> Vec<Envelope<&'static [u8]>> {
        let id = SnapshotId(7);
        let marker = |marker| Envelope::Marker { id, marker };
        let data = |message: &'static [u8]| Envelope::Data {
            colour: id,
            message,
        };
        vec![
            data(b"message"),
            data(b""),
            marker(Marker::InTurn),
            marker(Marker::Overtaking),
            marker(Marker::Count(u64::MAX)),
            Envelope::End,
        ]
    }

    #[test]
    fn complete_frame_round_trips() {
        for envelope in sample_envelopes() {
            let mut bytes = Vec::new();
            encode(&envelope, &mut bytes);
            for end in 0..bytes.len() {
                assert_eq!(decode(&bytes[..end], 100), Ok(None));
            }
            let (decoded, length) = decode(&bytes, 100).unwrap().unwrap();
            assert_eq!(length, bytes.len());
            let mut again = Vec::new();
            encode(&borrow_envelope(&decoded), &mut again);
            assert_eq!(again, bytes);
        }
    }

    #[test]
    fn bit_flip_in_body_is_detected() {
        for envelope in sample_envelopes() {
            let mut bytes = Vec::new();
            encode(&envelope, &mut bytes);
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                let decoded = decode(&bytes, 100);
                assert!(!matches!(decoded, Ok(Some(_))), "bit {bit}: {decoded:?}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_header() {
        assert_eq!(decode(&[101, 0, 0, 0], 100), Err(FrameError::Long(101)));
        assert_eq!(decode(&[100, 0, 0, 0], 100), Ok(None));
    }

    fn borrow_envelope(envelope: &Envelope<Vec<u8>>) -> Envelope<&[u8]> {
        match envelope {
            Envelope::Data { colour, message } => Envelope::Data {
                colour: *colour,
                message,
            },
            &Envelope::Marker { id, marker } => Envelope::Marker { id, marker },
            Envelope::End => Envelope::End,
        }
    }
}
