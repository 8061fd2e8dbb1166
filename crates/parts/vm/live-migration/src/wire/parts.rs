//! Wire encoding of page sets. A set is split into parts, each a run-length encoded bitmap.

use super::{get_varint, put_varint};
use crate::PageSet;

/// Maximum number of pages that a part covers: two million, so that any part fits into a frame.
pub const PART_PAGES: u64 = PART_WORDS as u64 * 64;
const PART_WORDS: usize = 1 << 15;

// The kinds of run, stored in the low two bits of the varint that starts each run.
const ZEROS: u64 = 0;
const ONES: u64 = 1;
const LITERAL: u64 = 2;

/// A part of a set of pages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SetPart {
    /// The number of the part's first page, divided by 64.
    pub first_word: u64,
    /// The run-length encoded words of the bitmap. They are decoded into an existing set, so that a
    /// forged run length cannot cause an allocation.
    pub bytes: Vec<u8>,
}

/// Why a [`SetPart`] is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum PartError {
    /// The part covers pages that the guest does not have, or too many at once.
    #[error("a part of a set goes beyond the guest's memory")]
    Outside,
    /// The part ends within a run, or contains a run of unknown kind.
    #[error("a part of a set is malformed")]
    Malformed,
}

fn classify_bitmap_word(word: u64) -> u64 {
    match word {
        0 => ZEROS,
        u64::MAX => ONES,
        _ => LITERAL,
    }
}

impl SetPart {
    /// Splits `set` into parts, omitting empty ones.
    pub fn of(set: &PageSet) -> Vec<Self> {
        let parts = set.words().chunks(PART_WORDS).enumerate();
        parts
            .filter(|(_, words)| words.iter().any(|&word| word != 0))
            .map(|(index, words)| Self {
                first_word: (index * PART_WORDS) as u64,
                bytes: encode(words),
            })
            .collect()
    }

    /// Adds the part's pages to `set`.
    pub fn add_to(&self, set: &mut PageSet) -> Result<(), PartError> {
        let mut bytes = &self.bytes[..];
        let mut next = self.first_word;
        let mut left = PART_WORDS as u64;
        while !bytes.is_empty() {
            let head = get_varint(&mut bytes).ok_or(PartError::Malformed)?;
            let count = head >> 2;
            let end = next.checked_add(count).ok_or(PartError::Outside)?;
            if end > set.words().len() as u64 || count > left {
                return Err(PartError::Outside);
            }
            match head & 3 {
                ZEROS => {}
                ONES => (next..end).for_each(|word| set.or_words(word, &[u64::MAX])),
                LITERAL => {
                    for word in next..end {
                        let (value, rest) =
                            bytes.split_first_chunk().ok_or(PartError::Malformed)?;
                        set.or_words(word, &[u64::from_le_bytes(*value)]);
                        bytes = rest;
                    }
                }
                _ => return Err(PartError::Malformed),
            }
            left -= count;
            next = end;
        }
        Ok(())
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.first_word.to_le_bytes());
        out.extend_from_slice(&self.bytes);
    }
}

fn encode(words: &[u64]) -> Vec<u8> {
    let mut out = Vec::new();
    for run in words.chunk_by(|&a, &b| classify_bitmap_word(a) == classify_bitmap_word(b)) {
        put_varint(
            &mut out,
            (run.len() as u64) << 2 | classify_bitmap_word(run[0]),
        );
        if classify_bitmap_word(run[0]) == LITERAL {
            run.iter()
                .for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        }
    }
    out
}
