//! The time of the server, and that of the log.
//!
//! Sessions end by the log's time. It advances with this server's monotonic clock. The time of day
//! is used only once, when a new cluster begins, so that later corrections do not end sessions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// A moment from which time is counted, also while the machine is suspended: a leader's lease must
/// end then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uptime(Duration);

impl Uptime {
    pub(super) fn now() -> Self {
        Self(since_boot())
    }

    pub(super) fn elapsed(self) -> Duration {
        since_boot().saturating_sub(self.0)
    }
}

/// The time since boot, by `CLOCK_BOOTTIME`. [`Instant`](std::time::Instant) stops during a
/// suspension.
fn since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::try_from(time).unwrap_or_default()
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LogClock {
    /// The log's time when this server started.
    at_start: u64,
}

impl LogClock {
    /// Continues from the log's last time, if it has one.
    pub(super) fn new(log_time: u64) -> Self {
        let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let at_start = match log_time {
            0 => wall_clock.map_or(0, millis),
            _ => log_time,
        };
        Self { at_start }
    }

    /// Records the time of an entry that has run: the log's time cannot be earlier.
    pub(super) fn observe(&mut self, log_time: u64, since_start: Duration) {
        self.at_start = self
            .at_start
            .max(log_time.saturating_sub(millis(since_start)));
    }

    pub(super) fn at(&self, since_start: Duration) -> u64 {
        self.at_start.saturating_add(millis(since_start))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `/proc/uptime` includes suspended time, and `Instant` does not.
    #[test]
    fn boot_clock_matches_proc_uptime() {
        let uptime = || {
            let text = std::fs::read_to_string("/proc/uptime").unwrap();
            let seconds = text.split(' ').next().unwrap().parse().unwrap();
            Duration::from_secs_f64(seconds)
        };
        // Its unit is a hundredth of a second.
        let (before, now, after) = (uptime(), since_boot(), uptime());
        assert!(before <= now && now < after + Duration::from_millis(10));
    }

    #[test]
    fn log_clock_only_moves_forward() {
        let second = Duration::from_secs;
        let mut clock = LogClock::new(5_000);
        assert_eq!(clock.at(second(1)), 6_000);
        // The server's own entries arrive a little later, and do not delay the clock.
        clock.observe(6_000, second(2));
        assert_eq!(clock.at(second(2)), 7_000);
        // Another leader's clock is ahead: this server continues from there.
        clock.observe(90_000, second(3));
        assert_eq!(clock.at(second(4)), 91_000);
        assert!(LogClock::new(0).at(second(0)) > 1_700_000_000_000);
    }
}
