//! Random numbers derived from a seed.

/// `SplitMix64` (Steele et al. 2014).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.0)
    }
}
