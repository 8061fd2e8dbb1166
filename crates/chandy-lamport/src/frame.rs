//! Envelope messages as bytes, for channels that are connections.
//!
//! A frame is the length of its body (4 bytes), XXH3 of the body (8 bytes), and the body: a tag, a
//! number, and the bytes of an application's message. All numbers are little-endian.

use alloc::vec::Vec;

use twox_hash::XxHash3_64;

use crate::{Envelope, Marker, SnapshotId};

/// Invalid bytes. The connection from which they came cannot be used any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is longer than allowed.
    #[error("a frame of {0} bytes")]
    Long(usize),
    /// The bytes differ from those that were sent.
    #[error("the checksum does not match")]
    Checksum,
    /// An unknown tag, or a length that does not match it.
    #[error("not well formed")]
    Form,
}

/// The message in a frame, and the length of the frame in bytes.
pub type Decoded = (Envelope<Vec<u8>>, usize);

/// Appends a frame.
///
/// # Panics
///
/// If the message has more than 4 GiB.
pub fn encode(wire: &Envelope<&[u8]>, bytes: &mut Vec<u8>) {
    let (tag, number, message): (u8, u64, &[u8]) = match *wire {
        Envelope::Data { colour, message } => (DATA, colour.0, message),
        Envelope::Marker { id, marker } => match marker {
            Marker::InTurn => (IN_TURN, id.0, &[]),
            Marker::Overtaking => (OVERTAKING, id.0, &[]),
            Marker::Count(sent) => return count(id, sent, bytes),
        },
        Envelope::End => (END, 0, &[]),
    };
    put(tag, number, message, bytes);
}

/// Decodes the first frame in these bytes, if it is complete: returns its message and its length.
///
/// # Errors
///
/// Bytes that do not come from [`encode`], or a body of more than `body_max`.
pub fn decode(bytes: &[u8], body_max: usize) -> Result<Option<Decoded>, FrameError> {
    let Some((length, rest)) = bytes.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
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
    Ok(Some((parse(body)?, HEADER + length)))
}

fn count(id: SnapshotId, sent: u64, bytes: &mut Vec<u8>) {
    put(COUNT, id.0, &sent.to_le_bytes(), bytes);
}

fn put(tag: u8, number: u64, message: &[u8], bytes: &mut Vec<u8>) {
    let start = bytes.len();
    let length = u32::try_from(1 + 8 + message.len()).expect("a message of less than 4 GiB");
    bytes.extend(length.to_le_bytes());
    bytes.extend([0; 8]);
    bytes.push(tag);
    bytes.extend(number.to_le_bytes());
    bytes.extend(message);
    let checksum = XxHash3_64::oneshot(&bytes[start + HEADER..]);
    bytes[start + 4..start + HEADER].copy_from_slice(&checksum.to_le_bytes());
}

fn parse(body: &[u8]) -> Result<Envelope<Vec<u8>>, FrameError> {
    let (&tag, rest) = body.split_first().ok_or(FrameError::Form)?;
    let (number, message) = rest.split_first_chunk().ok_or(FrameError::Form)?;
    let id = SnapshotId(u64::from_le_bytes(*number));
    let marker = match (tag, message.len()) {
        (DATA, _) => {
            return Ok(Envelope::Data {
                colour: id,
                message: message.to_vec(),
            });
        }
        (END, 0) if id.0 == 0 => return Ok(Envelope::End),
        (IN_TURN, 0) => Marker::InTurn,
        (OVERTAKING, 0) => Marker::Overtaking,
        (COUNT, 8) => {
            let sent = message.try_into().map_err(|_| FrameError::Form)?;
            Marker::Count(u64::from_le_bytes(sent))
        }
        _ => return Err(FrameError::Form),
    };
    Ok(Envelope::Marker { id, marker })
}

const HEADER: usize = 4 + 8;
const DATA: u8 = 0;
const IN_TURN: u8 = 1;
const OVERTAKING: u8 = 2;
const COUNT: u8 = 3;
const END: u8 = 4;

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn wires() -> Vec<Envelope<&'static [u8]>> {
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
        for wire in wires() {
            let mut bytes = Vec::new();
            encode(&wire, &mut bytes);
            for end in 0..bytes.len() {
                assert_eq!(decode(&bytes[..end], 100), Ok(None));
            }
            let (decoded, length) = decode(&bytes, 100).unwrap().unwrap();
            assert_eq!(length, bytes.len());
            let mut again = Vec::new();
            encode(&borrowed(&decoded), &mut again);
            assert_eq!(again, bytes);
        }
    }

    #[test]
    fn bit_flip_in_body_is_detected() {
        for wire in wires() {
            let mut bytes = Vec::new();
            encode(&wire, &mut bytes);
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

    fn borrowed(wire: &Envelope<Vec<u8>>) -> Envelope<&[u8]> {
        match wire {
            Envelope::Data { colour, message } => Envelope::Data {
                colour: *colour,
                message,
            },
            &Envelope::Marker { id, marker } => Envelope::Marker { id, marker },
            Envelope::End => Envelope::End,
        }
    }
}
