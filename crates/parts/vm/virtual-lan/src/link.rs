//! The properties of a link from one port to another.

use std::num::NonZeroU64;
use std::time::Duration;

/// A link in one direction. By default it only delays frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Link {
    pub(crate) delay: u64,
    pub(crate) jitter: u64,
    pub(crate) bytes_per_second: Option<NonZeroU64>,
    pub(crate) loss: u32,
    pub(crate) copies: u32,
    pub(crate) damage: u32,
    pub(crate) reorders: bool,
}

impl Link {
    /// Creates a link with this delay, at least one nanosecond.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self {
            delay: saturating_nanos(delay).max(1),
            jitter: 0,
            bytes_per_second: None,
            loss: 0,
            copies: 0,
            damage: 0,
            reorders: false,
        }
    }

    /// Adds a uniformly distributed delay of up to `max` to each frame. Frames stay in order unless
    /// [`reordering`](Self::reordering) is set.
    #[must_use]
    pub fn jitter(mut self, max: Duration) -> Self {
        self.jitter = saturating_nanos(max);
        self
    }

    /// Allows frames to arrive out of order because of jitter.
    #[must_use]
    pub fn reordering(mut self) -> Self {
        self.reorders = true;
        self
    }

    /// Limits the bandwidth to this many bytes per second; 0 means no limit.
    #[must_use]
    pub fn rate(mut self, bytes_per_second: u64) -> Self {
        self.bytes_per_second = NonZeroU64::new(bytes_per_second);
        self
    }

    /// Sets how many frames in a million are lost.
    #[must_use]
    pub fn loss(mut self, per_million: u32) -> Self {
        self.loss = per_million;
        self
    }

    /// Sets how many frames in a million are delivered twice.
    #[must_use]
    pub fn copies(mut self, per_million: u32) -> Self {
        self.copies = per_million;
        self
    }

    /// Sets how many frames in a million have one bit flipped. A real NIC would drop these frames
    /// for their bad checksum.
    #[must_use]
    pub fn damage(mut self, per_million: u32) -> Self {
        self.damage = per_million;
        self
    }
}

impl Default for Link {
    /// 100 us, as between two hosts in the same rack.
    fn default() -> Self {
        Self::new(Duration::from_micros(100))
    }
}

pub(crate) fn saturating_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
