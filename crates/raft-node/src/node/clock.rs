//! The node's uptime, with the times for which the machine was suspended. `Instant` leaves those
//! out, but a leader's lease must end during them too.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

pub(super) struct Clock {
    started: Instant,
    boot_time_at_start: Duration,
    suspended: Duration,
}

impl Clock {
    /// Smaller differences come from reading two clocks one after the other.
    const STEP_MIN: Duration = Duration::from_millis(1);

    pub(super) fn new() -> Self {
        Self {
            boot_time_at_start: boot_time(),
            started: Instant::now(),
            suspended: Duration::ZERO,
        }
    }

    /// Returns the present instant, and the time since the start with all suspensions.
    pub(super) fn now(&mut self) -> (Instant, Duration) {
        let with_suspensions = boot_time() - self.boot_time_at_start;
        let now = Instant::now();
        let measured = with_suspensions.saturating_sub(now - self.started);
        if measured >= self.suspended + Self::STEP_MIN {
            self.suspended = measured;
        }
        (now, now - self.started + self.suspended)
    }

    pub(super) fn instant_of(&self, uptime: Duration) -> Instant {
        self.started + uptime.saturating_sub(self.suspended)
    }
}

fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}
