//! The server's monotonic clock, and log time: the timestamps that leaders put into entries.
//!
//! Sessions expire by log time, which advances with the leader's monotonic clock. The wall clock
//! only sets its initial value in a new cluster, so later clock steps cannot expire sessions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// Like `Instant`, but keeps counting while the host is suspended, so that a suspended leader's
/// lease expires.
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

/// Generates timestamps for new entries, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogClock {
    /// The log time at which this server started.
    at_start: u64,
}

impl LogClock {
    /// Continues from `log_time`, or from the wall clock if `log_time` is 0.
    pub(super) fn new(log_time: u64) -> Self {
        let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let at_start = match log_time {
            0 => wall_clock.map_or(0, millis),
            _ => log_time,
        };
        Self { at_start }
    }

    /// Advances the clock to at least the timestamp of an applied entry.
    pub(super) fn advance_to(&mut self, log_time: u64, since_start: Duration) {
        self.at_start = self
            .at_start
            .max(log_time.saturating_sub(millis(since_start)));
    }

    pub(super) fn log_time_after(&self, since_start: Duration) -> u64 {
        self.at_start.saturating_add(millis(since_start))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses `/proc/uptime` as the reference because, unlike `Instant`, it includes the time spent
    /// in suspend.
    #[test]
    fn boot_clock_matches_proc_uptime() {
        let uptime = || {
            let text = std::fs::read_to_string("/proc/uptime").unwrap();
            let seconds = text.split(' ').next().unwrap().parse().unwrap();
            Duration::from_secs_f64(seconds)
        };
        // Allow 10 ms of tolerance, which is the resolution of `/proc/uptime`.
        let (before, now, after) = (uptime(), since_boot(), uptime());
        assert!(before <= now && now < after + Duration::from_millis(10));
    }

    #[test]
    fn log_clock_only_moves_forward() {
        let second = Duration::from_secs;
        let mut clock = LogClock::new(5_000);
        assert_eq!(clock.log_time_after(second(1)), 6_000);
        // Applying an entry with an older timestamp does not set the clock back.
        clock.advance_to(6_000, second(2));
        assert_eq!(clock.log_time_after(second(2)), 7_000);
        // Another leader's clock is ahead: this server continues from there.
        clock.advance_to(90_000, second(3));
        assert_eq!(clock.log_time_after(second(4)), 91_000);
        assert!(LogClock::new(0).log_time_after(second(0)) > 1_700_000_000_000);
    }
}
