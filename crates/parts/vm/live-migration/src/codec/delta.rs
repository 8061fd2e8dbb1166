//! Delta encoding of a page against the version that the destination already has.

use std::collections::{HashMap, VecDeque};

use twox_hash::XxHash3_64;

use crate::wire::{get_varint, put_varint};

/// A bounded cache of the last version of each page that was sent, and that the destination
/// therefore holds.
#[derive(Clone, Debug)]
pub struct DeltaCache {
    pages: HashMap<u64, Box<[u8]>>,
    /// The cached page numbers, in order of insertion.
    order: VecDeque<u64>,
    max: usize,
}

impl DeltaCache {
    /// A cache for `max` pages.
    pub fn new(max: usize) -> Self {
        Self {
            pages: HashMap::new(),
            order: VecDeque::new(),
            max,
        }
    }

    /// The latest version of `page` that was sent.
    pub fn get(&self, page: u64) -> Option<&[u8]> {
        self.pages.get(&page).map(|old| &**old)
    }

    /// Records `bytes` as the latest version of `page` that was sent.
    pub fn put(&mut self, page: u64, bytes: &[u8]) {
        if let Some(old) = self.pages.get_mut(&page) {
            old.copy_from_slice(bytes);
            return;
        }
        if self.max == 0 {
            return;
        }
        // If the cache is full, evict the oldest page and reuse its buffer for the new one.
        let room = if self.pages.len() < self.max {
            None
        } else {
            let oldest = self.order.pop_front();
            oldest.and_then(|oldest| self.pages.remove(&oldest))
        };
        let mut room = room.unwrap_or_else(|| vec![0; bytes.len()].into());
        room.copy_from_slice(bytes);
        self.pages.insert(page, room);
        self.order.push_back(page);
    }

    /// Clears the cache. Call this when it is no longer known which versions the destination holds.
    pub fn clear(&mut self) {
        self.pages.clear();
        self.order.clear();
    }
}

const WORD: usize = 8;

/// Appends the delta from `old` to `new` to `out`. A delta is the hash of `new`, followed by
/// alternating runs: a count of equal words, then a count of differing words and their XOR. Returns
/// `false` if the delta is longer than `max`, leaving incomplete data in `out`.
pub(super) fn encode(old: &[u8], new: &[u8], max: usize, out: &mut Vec<u8>) -> bool {
    let start = out.len();
    out.extend_from_slice(&XxHash3_64::oneshot(new).to_le_bytes());
    let words = old
        .as_chunks::<WORD>()
        .0
        .iter()
        .zip(new.as_chunks::<WORD>().0);
    let mut equal = 0;
    let mut other: Vec<u8> = Vec::new();
    let flush = |equal: u64, other: &mut Vec<u8>, out: &mut Vec<u8>| {
        put_varint(out, equal);
        put_varint(out, (other.len() / WORD) as u64);
        out.append(other);
    };
    for (old, new) in words {
        if old == new {
            if !other.is_empty() {
                flush(equal, &mut other, out);
                equal = 0;
            }
            equal += 1;
        } else {
            other.extend(old.iter().zip(new).map(|(old, new)| old ^ new));
        }
        if out.len() - start + other.len() > max {
            return false;
        }
    }
    if !other.is_empty() {
        flush(equal, &mut other, out);
    }
    out.len() - start <= max
}

/// Applies a delta to `page`, which holds the old version. `None` if the delta is malformed, or
/// refers to another version.
pub(super) fn apply(mut delta: &[u8], page: &mut [u8]) -> Option<()> {
    let (sum, rest) = delta.split_first_chunk()?;
    delta = rest;
    let mut left = &mut *page;
    while !delta.is_empty() {
        let mut count = || {
            usize::try_from(get_varint(&mut delta)?)
                .ok()?
                .checked_mul(WORD)
        };
        let (equal, other) = (count()?, count()?);
        left = left.get_mut(equal..)?;
        let (changed, after) = left.split_at_mut_checked(other)?;
        let (bits, rest) = delta.split_at_checked(other)?;
        changed
            .iter_mut()
            .zip(bits)
            .for_each(|(byte, bits)| *byte ^= bits);
        left = after;
        delta = rest;
    }
    (XxHash3_64::oneshot(page) == u64::from_le_bytes(*sum)).then_some(())
}
