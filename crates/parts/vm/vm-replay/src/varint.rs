//! Variable-length numbers: seven bits per byte, lowest first (LEB128).

pub(crate) fn write_varint(out: &mut Vec<u8>, value: u64) {
    leb128::write::unsigned(out, value).expect("writing to a vector cannot fail");
}

/// Decodes a number from the front; `None` if it is truncated or has more than 64 bits.
pub(crate) fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    leb128::read::unsigned(bytes).ok()
}

/// Decodes a length and that many bytes.
pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(read_varint(bytes)?).ok()?;
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Maps small positive and negative differences to small numbers.
pub(crate) fn zigzag_encode(difference: u64) -> u64 {
    let sign = if difference >> 63 == 1 { u64::MAX } else { 0 };
    (difference << 1) ^ sign
}

/// The inverse of [`zigzag_encode`].
pub(crate) fn zigzag_decode(folded: u64) -> u64 {
    let sign = if folded & 1 == 1 { u64::MAX } else { 0 };
    (folded >> 1) ^ sign
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        for value in [0, 1, 127, 128, 16_383, 16_384, u64::MAX >> 1, u64::MAX] {
            let mut bytes = Vec::new();
            write_varint(&mut bytes, value);
            let needed = (64 - value.leading_zeros()).div_ceil(7).max(1);
            assert_eq!(bytes.len(), needed as usize);
            assert_eq!(read_varint(&mut &bytes[..]), Some(value));
            assert_eq!(read_varint(&mut &bytes[..bytes.len() - 1]), None);
            assert_eq!(zigzag_decode(zigzag_encode(value)), value);
        }
        assert_eq!(
            [zigzag_encode(0), zigzag_encode(u64::MAX), zigzag_encode(1)],
            [0, 1, 2]
        );
        // A 65-bit number must be rejected.
        let mut long = [0xff; 10];
        long[9] = 2;
        assert_eq!(read_varint(&mut &long[..]), None);
    }
}
