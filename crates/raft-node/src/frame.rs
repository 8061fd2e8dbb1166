//! Frames on a stream: length, checksum and payload.

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

/// Length of a header: the payload's length and its XXH3, little-endian.
pub const HEADER_BYTES: usize = 4 + 8;
/// Maximum payload length. It must fit a snapshot chunk, or a message with the largest entry.
pub const PAYLOAD_MAX: usize = 8 << 20;

/// A framing error. The rest of the stream cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The payload is longer than [`PAYLOAD_MAX`].
    #[error("a frame of {0} bytes is too long")]
    TooLong(usize),
    /// The checksum is wrong.
    #[error("frame checksum mismatch")]
    Checksum,
    /// The payload does not have the expected type.
    #[error("invalid frame payload")]
    Payload,
}

/// Appends a frame with `value` to `out`.
///
/// # Errors
///
/// [`FrameError::TooLong`]; `out` is unchanged then.
pub fn push<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<(), FrameError> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    if postcard::serialize_with_flavor(value, &mut *out).is_err() {
        out.truncate(start);
        return Err(FrameError::Payload);
    }
    let payload = &out[start + HEADER_BYTES..];
    let (bytes, checksum) = (payload.len(), XxHash3_64::oneshot(payload));
    let Some(length) = u32::try_from(bytes).ok().filter(|_| bytes <= PAYLOAD_MAX) else {
        out.truncate(start);
        return Err(FrameError::TooLong(bytes));
    };
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(())
}

/// Returns the payload of the first frame and the frame's length, or `None` if the frame is
/// incomplete.
///
/// # Errors
///
/// Returns a [`FrameError`] as soon as `bytes` cannot be the start of a valid frame.
pub fn first(bytes: &[u8]) -> Result<Option<(&[u8], usize)>, FrameError> {
    let Some((length, rest)) = bytes.split_first_chunk::<4>() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
    if length > PAYLOAD_MAX {
        return Err(FrameError::TooLong(length));
    }
    let Some((checksum, rest)) = rest.split_first_chunk::<8>() else {
        return Ok(None);
    };
    let Some(payload) = rest.get(..length) else {
        return Ok(None);
    };
    if XxHash3_64::oneshot(payload) != u64::from_le_bytes(*checksum) {
        return Err(FrameError::Checksum);
    }
    Ok(Some((payload, HEADER_BYTES + length)))
}

/// Decodes a payload.
///
/// # Errors
///
/// [`FrameError::Payload`], also if bytes remain.
pub fn decode<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<T, FrameError> {
    match postcard::take_from_bytes(payload) {
        Ok((value, [])) => Ok(value),
        _ => Err(FrameError::Payload),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn truncated_stream_decodes_to_prefix(
            values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..99), 0..9),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut stream = Vec::new();
            for value in &values {
                push(value, &mut stream).unwrap();
            }
            let end = cut.index(stream.len() + 1);
            let (mut at, mut read) = (0, Vec::new());
            while let Some((payload, bytes)) = first(&stream[at..end]).unwrap() {
                read.push(decode::<Vec<u8>>(payload).unwrap());
                at += bytes;
            }
            prop_assert!(values.starts_with(&read));
            prop_assert!(end < stream.len() || read == values);
        }

        #[test]
        fn bit_flip_is_detected(
            value in prop::collection::vec(any::<u8>(), 0..99),
            offset in any::<prop::sample::Index>(),
            bit in 0..8u32,
        ) {
            let mut stream = Vec::new();
            push(&value, &mut stream).unwrap();
            let offset = offset.index(stream.len());
            stream[offset] ^= 1u8 << bit;
            let found = first(&stream);
            // A flip that increases the length field makes the frame look incomplete.
            prop_assert!(found.is_err() || found == Ok(None));
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..99)) {
            if let Ok(Some((payload, consumed))) = first(&bytes) {
                prop_assert!(consumed <= bytes.len());
                let _ = decode::<Vec<u8>>(payload).is_ok();
            }
        }
    }

    #[test]
    fn oversized_frame_is_rejected() {
        let mut out = vec![7];
        let long = serde_bytes::ByteBuf::from(vec![0; PAYLOAD_MAX + 1]);
        assert!(matches!(push(&long, &mut out), Err(FrameError::TooLong(_))));
        assert_eq!(out, [7]);
        assert!(matches!(first(&[255; 4]), Err(FrameError::TooLong(_))));
    }
}
