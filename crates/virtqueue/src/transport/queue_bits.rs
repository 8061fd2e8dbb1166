//! A set of a transport's queues.

use crate::Identity;

const WORDS: usize = Identity::QUEUE_LIMIT as usize / 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct QueueBits([u64; WORDS]);

impl QueueBits {
    /// Returns `false` for an index beyond the limit.
    pub(super) fn contains(&self, index: u16) -> bool {
        let word = self.0.get(usize::from(index / 64));
        word.is_some_and(|word| word >> (index % 64) & 1 != 0)
    }

    pub(super) fn insert(&mut self, index: u16) {
        self.0[usize::from(index / 64)] |= 1 << (index % 64);
    }

    pub(super) fn remove(&mut self, index: u16) {
        self.0[usize::from(index / 64)] &= !(1 << (index % 64));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.mask() == 0
    }

    pub(super) fn pop_first(&mut self) -> Option<u16> {
        let (word, bits) = (0..).zip(&mut self.0).find(|(_, bits)| **bits != 0)?;
        let bit = u16::try_from(bits.trailing_zeros()).ok()?;
        *bits &= *bits - 1;
        Some(64 * word + bit)
    }

    /// Returns the set as a bitmask of [`Identity::queue_bit`].
    pub(super) fn mask(&self) -> u64 {
        let [first, rest @ ..] = &self.0;
        let higher = rest.iter().fold(0, |all, word| all | word);
        first | u64::from(higher != 0) << 63
    }
}
