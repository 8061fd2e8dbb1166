//! The contents of the disk under load, which the guest and the host both check.

/// Each worker writes its own part of the disk.
pub(crate) const WORKERS: u64 = 8;
/// The extents in one worker's part. A round writes each of them once, in order.
pub(crate) const EXTENTS: u64 = 8;
/// The number of 64-bit words in an extent of four pages.
pub(crate) const WORDS: usize = 2048;

/// Returns the words that `round` writes to `extent`. Round 0 is the initial content.
pub(crate) fn words(extent: u64, round: u64) -> impl Iterator<Item = u64> {
    (0..WORDS as u64).map(move |index| round << 32 | extent << 16 | index)
}

/// Returns the round that wrote `data`, or `None` if it is not the whole content of `extent`.
pub(crate) fn round_of(extent: u64, data: &[u64]) -> Option<u64> {
    let round = data.first()? >> 32;
    data.iter()
        .copied()
        .eq(words(extent, round))
        .then_some(round)
}
