//! A deterministic random number generator.

/// A `SplitMix64` generator for one event. The event is identified by a few numbers, such as a
/// seed, a link and a frame, so that its random numbers do not depend on other events.
///
/// ```
/// use virtual_lan::SplitMix64;
///
/// let mut rng = SplitMix64::of([7, 0]);
/// assert_eq!(rng.draw(), SplitMix64::of([7, 0]).draw());
/// assert!(rng.below(6) < 6);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates the generator for the event that `key` identifies.
    #[must_use]
    pub fn of<const N: usize>(key: [u64; N]) -> Self {
        key.into_iter().fold(Self(0), |rng, part| {
            let mut next = Self(rng.0 ^ part);
            Self(next.draw())
        })
    }

    /// Returns a random number.
    pub fn draw(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.0)
    }

    /// Returns a random number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.draw() % end.max(1)
    }

    /// Returns `true` with a probability of `per_million` / 1,000,000.
    pub fn hits(&mut self, per_million: u32) -> bool {
        self.below(1_000_000) < per_million.into()
    }
}
