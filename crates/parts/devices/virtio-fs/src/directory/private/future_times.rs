//! Keeps the times that the guest's clock has given to files out of the host's future.
//!
//! That clock may run ahead, or a test may set it. `make` would then miss the next edit.

use std::collections::BTreeSet;

use host_directory::host::Time;

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;

#[derive(Debug)]
pub(super) struct FutureTimes {
    /// The host's time when the transfer began.
    limit: Time,
    implicit: BTreeSet<Time>,
}

impl FutureTimes {
    pub(super) fn new(limit: Time) -> Self {
        Self {
            limit,
            implicit: BTreeSet::new(),
        }
    }

    /// Notes one of a file's times, and returns whether it needs a correction. A time after the
    /// file's `ctime` does not come from the clock: a program has chosen it.
    pub(super) fn note(&mut self, time: Time, ctime: Time) -> bool {
        let is_wrong = self.limit < time && time <= ctime;
        if is_wrong {
            self.implicit.insert(time);
        }
        is_wrong
    }

    /// Returns the correction, which keeps the order of the times, one nanosecond apart.
    pub(super) fn correction(&self) -> impl Fn(Time) -> Time + use<> {
        let implicit = Vec::from_iter(self.implicit.iter().copied());
        let (seconds, nanoseconds) = self.limit;
        move |time| {
            let Ok(rank) = implicit.binary_search(&time) else {
                return time;
            };
            let sum = u64::from(nanoseconds) + 1 + rank as u64;
            let carry = (sum / NANOSECONDS_PER_SECOND).cast_signed();
            (seconds + carry, (sum % NANOSECONDS_PER_SECOND) as u32)
        }
    }
}
