//! Integers with seven bits in each byte, the low ones first (LEB128).

/// Appends `value`.
pub(crate) fn put_varint(out: &mut Vec<u8>, value: u64) {
    leb128::write::unsigned(out, value).expect("writing to a vector cannot fail");
}

/// Reads a value from the front of `bytes`. `None` if they end too early, or if it does not fit
/// into 64 bits.
pub(crate) fn get_varint(bytes: &mut &[u8]) -> Option<u64> {
    leb128::read::unsigned(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_overlong_encoding() {
        for value in [0, 1, 127, 128, 300, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            let mut rest = &bytes[..];
            assert_eq!(get_varint(&mut rest), Some(value));
            assert!(rest.is_empty());
            assert_eq!(get_varint(&mut &bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(get_varint(&mut &[0xff; 10][..]), None);
    }
}
