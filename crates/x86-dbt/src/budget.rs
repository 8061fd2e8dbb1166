//! Instruction budgets for runs whose timers follow the host's clock: a vCPU counts only
//! instructions.

/// Nanoseconds that a run should take at most.
const SLICE: u64 = 200_000;
/// Minimum budget. A timer may be late by this many instructions.
const SHORTEST: u64 = 2_000;
/// Speeds are measured in instructions per this many nanoseconds.
const UNIT: u64 = 4;
/// The highest speed that is expected: a guest that suddenly slows down is late for its timer.
const SPEED_MAX: u64 = 4 * UNIT;

/// Chooses budgets for [`Cpu::resume`](crate::Cpu::resume) by the processor's recent speed, so that
/// a run ends when a timer is due, or after about 0.2 ms.
///
/// Hot loops are a hundred times as fast as code that runs once, so a fixed budget would either
/// interrupt them too often, or make timers late.
#[derive(Clone, Debug, Default)]
pub struct RealTimeBudget {
    /// The instruction count and the time at the start of the present sample.
    ticks: u64,
    time: u64,
    /// The speed during the previous sample.
    speed: u64,
}

impl RealTimeBudget {
    /// A budget for callers that have no timer, and so need not read the clock.
    pub const WITHOUT_TIMER: u64 = 200_000;

    /// The instructions to run for a processor that has executed `ticks` at the time `now`, if its
    /// next timer is `due`. Times are nanoseconds.
    pub fn until(&mut self, due: u64, now: u64, ticks: u64) -> u64 {
        let passed = now.saturating_sub(self.time);
        if passed >= SLICE {
            self.speed = ticks.saturating_sub(self.ticks) / (passed / UNIT);
            (self.ticks, self.time) = (ticks, now);
        }
        let left = due.saturating_sub(now).min(SLICE);
        (left * self.speed.clamp(1, SPEED_MAX) / UNIT).max(SHORTEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: u64 = 1_000_000;

    /// The budget at time `left` before a timer, after one-millisecond samples with the given
    /// instruction counts.
    fn after(speeds: &[u64], left: u64) -> u64 {
        let (mut budget, mut ticks, mut now, mut length) = (RealTimeBudget::default(), 0, 0, 0);
        for instructions in speeds {
            (ticks, now) = (ticks + instructions, now + MILLISECOND);
            length = budget.until(left.saturating_add(now), now, ticks);
        }
        length
    }

    #[test]
    fn budget_grows_with_guest_speed() {
        assert_eq!(after(&[30_000], u64::MAX), 50_000);
        assert_eq!(after(&[30_000, 3_500_000], u64::MAX), 700_000);
        assert_eq!(after(&[90_000_000], u64::MAX), 800_000);
        assert_eq!(after(&[3_500_000, 30_000], u64::MAX), 50_000);
    }

    #[test]
    fn a_run_ends_when_the_timer_is_due() {
        assert_eq!(after(&[1_000_000], 10_000), 10_000);
        assert_eq!(after(&[3_500_000], 10_000), 35_000);
        assert_eq!(after(&[3_500_000], 0), SHORTEST);
    }
}
