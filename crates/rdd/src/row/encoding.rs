//! The exact encoding of rows.
//!
//! The members of a value follow each other without names. Integers of more than one byte are in
//! LEB128, after a zigzag if they are signed. Text and collections start with their length, and
//! options and enums with the index of their variant. For such values, this is postcard's format.

use crate::row::Row;

/// The bytes that are not decoded yet.
#[derive(Clone, Copy, Debug)]
pub struct Decoder<'a> {
    pub(crate) rest: &'a [u8],
    /// Whether serde wrote the bytes, as in a checkpoint `RDB1`. Dates and decimals are text there.
    pub(crate) is_from_serde: bool,
}

impl<'a> Decoder<'a> {
    #[inline]
    pub(crate) fn new(rest: &'a [u8]) -> Self {
        Self {
            rest,
            is_from_serde: false,
        }
    }

    #[inline(always)]
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*first)
    }

    #[inline(always)]
    pub(crate) fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for index in 0..10 {
            let byte = *self.rest.get(index)?;
            number |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                self.rest = &self.rest[index + 1..];
                return (index < 9 || byte <= 1).then_some(number);
            }
        }
        None
    }

    #[inline]
    pub(crate) fn wide_varint(&mut self) -> Option<u128> {
        let mut narrow = *self;
        if let Some(number) = narrow.varint() {
            *self = narrow;
            return Some(number.into());
        }
        let length = self.rest.iter().take(19).position(|byte| *byte < 0x80)? + 1;
        let shift_in =
            |high: u128, byte: &u8| Some(high.checked_mul(0x80)? | u128::from(byte & 0x7f));
        self.rest
            .split_off(..length)?
            .iter()
            .rev()
            .try_fold(0, shift_in)
    }

    #[inline(always)]
    pub(crate) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.varint()?).ok()?;
        self.rest.split_off(..length)
    }

    #[inline(always)]
    pub(crate) fn text(&mut self) -> Option<&'a str> {
        str::from_utf8(self.bytes()?).ok()
    }

    /// Returns whether the bytes can be `count` values. A `Box<()>` takes memory, but no bytes.
    pub(crate) fn may_hold<T>(&self, count: u64) -> bool {
        let empty_max = if size_of::<T>() == 0 {
            1 << 32
        } else {
            1 << 20
        };
        count <= empty_max || count <= self.rest.len() as u64
    }

    /// Decodes `count` values. A wrong count allocates no more than the bytes could fill.
    #[inline]
    pub(crate) fn values<T: Row>(&mut self, count: u64) -> Option<Vec<T>> {
        self.may_hold::<T>(count).then_some(())?;
        let mut values = Vec::with_capacity(usize::try_from(count).ok()?.min(self.rest.len()));
        for _ in 0..count {
            values.push(T::decode(self)?);
        }
        Some(values)
    }
}

#[inline(always)]
pub(crate) fn push_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

#[inline]
pub(crate) fn push_wide_varint(mut number: u128, out: &mut Vec<u8>) {
    loop {
        if let Ok(narrow) = u64::try_from(number) {
            return push_varint(narrow, out);
        }
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
}

#[inline(always)]
pub(crate) fn push_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    push_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Encodes the entries of a hash table in the order of their bytes, which is that of every process.
pub(crate) fn push_sorted<E>(
    entries: impl ExactSizeIterator<Item = E>,
    encode: impl Fn(E, &mut Vec<u8>),
    out: &mut Vec<u8>,
) {
    push_varint(entries.len() as u64, out);
    let mut bytes = Vec::new();
    let ranges = Vec::from_iter(entries.map(|entry| {
        let start = bytes.len();
        encode(entry, &mut bytes);
        start..bytes.len()
    }));
    let mut encoded = Vec::from_iter(ranges.into_iter().map(|range| &bytes[range]));
    encoded.sort_unstable();
    encoded
        .iter()
        .for_each(|entry| out.extend_from_slice(entry));
}
