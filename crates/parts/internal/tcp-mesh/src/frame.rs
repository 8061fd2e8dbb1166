//! Frames that consist of a little-endian `u32` length and a value in postcard's encoding.

use std::io::{self, ErrorKind};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The size of the length with which a frame begins.
pub const HEADER_BYTES: usize = 4;

/// Appends the frame of `value` to `out`.
pub fn encode(value: &impl Serialize, out: &mut Vec<u8>) -> io::Result<()> {
    let start = out.len();
    out.extend([0; HEADER_BYTES]);
    postcard::serialize_with_flavor(value, &mut *out).map_err(io::Error::other)?;
    let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    header.copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// Returns the first value in `bytes` and the length of its frame, or `None` if the frame is
/// incomplete. A value that is malformed or longer than `limit` bytes is `InvalidData`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> io::Result<Option<(T, usize)>> {
    let Some((header, rest)) = bytes.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::try_from(u32::from_le_bytes(*header)).unwrap_or(usize::MAX);
    if length > limit {
        return Err(invalid(format!(
            "a message of {length} bytes; at most {limit} are allowed"
        )));
    }
    let Some(body) = rest.get(..length) else {
        return Ok(None);
    };
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(Some((value, HEADER_BYTES + length))),
        Ok((_, left)) => Err(invalid(format!(
            "a message with {} bytes too many",
            left.len()
        ))),
        Err(error) => Err(invalid(format!("a message that cannot be read: {error}"))),
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}
