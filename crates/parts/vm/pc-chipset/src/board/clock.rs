//! Time as a function of instructions retired, plus the idle time that was skipped.

use std::num::NonZeroU16;

/// Nanoseconds since VM start, derived from the current vCPU's instruction count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct InstructionClock {
    /// The time at which the current vCPU had retired `from` instructions.
    base_ns: u64,
    from: u64,
    ns_per_instruction: u64,
    /// The number of time-sliced vCPUs; divides the time per instruction.
    sharers: u64,
    retired: u64,
}

impl InstructionClock {
    pub(super) fn new(ns_per_instruction: u64) -> Self {
        assert!(ns_per_instruction > 0, "an instruction takes time");
        Self {
            base_ns: 0,
            from: 0,
            sharers: 1,
            ns_per_instruction,
            retired: 0,
        }
    }

    /// Validates a restored clock: it must advance and be far from overflow.
    pub(super) fn validated(self) -> Result<Self, &'static str> {
        if self.ns_per_instruction == 0 || self.sharers == 0 {
            return Err("it does not advance");
        }
        // Limit the time per instruction, or a single instruction could fire thousands of timers.
        if self.ns_per_instruction > MAX_LATENCY_NS {
            return Err("the time per instruction exceeds 1 ms");
        }
        if self.retired < self.from {
            return Err("it goes backwards");
        }
        if self.now() > MAX_CLOCK_NS {
            return Err("its value exceeds 146 years");
        }
        Ok(self)
    }

    pub(super) fn set_retired(&mut self, retired: u64) {
        debug_assert!(
            retired >= self.retired,
            "retired instructions never go back"
        );
        self.retired = retired;
    }

    /// Switches to a vCPU that has retired `retired` instructions, one of `sharers` time-sliced
    /// vCPUs. Rounding loses less than a nanosecond.
    pub(super) fn switch_vcpu(&mut self, retired: u64, sharers: u64) {
        assert!(sharers > 0, "at least one processor runs");
        self.base_ns = self.now();
        (self.from, self.retired) = (retired, retired);
        self.sharers = sharers;
    }

    /// Sets the time that each instruction takes from now on.
    pub(super) fn set_rate(&mut self, ns_per_instruction: NonZeroU16) {
        self.switch_vcpu(self.retired, self.sharers);
        self.ns_per_instruction = ns_per_instruction.get().into();
    }

    pub(super) fn retired(&self) -> u64 {
        self.retired
    }

    /// The current time, saturating at `u64::MAX`.
    pub(super) fn now(&self) -> u64 {
        let instructions = self.retired.saturating_sub(self.from);
        let all = instructions.saturating_mul(self.ns_per_instruction);
        // Avoid the division in the common case: this runs on every exit.
        let passed = match self.sharers {
            1 => all,
            sharers => all / sharers,
        };
        self.base_ns.saturating_add(passed)
    }

    /// The clock as a linear function: the time at instruction 0 (modulo 2^64) and nanoseconds per
    /// instruction. `None` while several vCPUs are time-sliced.
    pub(super) fn linear_form(&self) -> Option<(u64, u64)> {
        let before = self.from.wrapping_mul(self.ns_per_instruction);
        (self.sharers == 1).then(|| (self.base_ns.wrapping_sub(before), self.ns_per_instruction))
    }

    /// Advances the clock to `ns` at the current instruction. An earlier time changes nothing.
    pub(super) fn skip_to(&mut self, ns: u64) {
        let skipped = ns.saturating_sub(self.now());
        self.base_ns = self.base_ns.saturating_add(skipped);
    }

    /// Charges `ns` of stall time to the current vCPU.
    pub(super) fn charge_stall_time(&mut self, ns: u64) {
        self.base_ns = self.base_ns.saturating_add(ns / self.sharers);
    }

    /// The instruction count at which the clock reaches `ns`.
    pub(super) fn instruction_count_at(&self, ns: u64) -> u64 {
        let wait = ns.saturating_sub(self.base_ns).saturating_mul(self.sharers);
        let instructions = wait.div_ceil(self.ns_per_instruction);
        self.from.saturating_add(instructions)
    }
}

/// Upper limit for a snapshot's instruction time and port latency, in nanoseconds.
pub(super) const MAX_LATENCY_NS: u64 = 1_000_000;
/// Upper limit for a snapshot's clock: 146 years, which leaves ample headroom before overflow.
const MAX_CLOCK_NS: u64 = 1 << 62;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_clock_cannot_overflow() {
        let clock = InstructionClock::new(10);
        assert!(clock.validated().is_ok());
        let forged = [
            InstructionClock {
                base_ns: u64::MAX,
                ..clock
            },
            InstructionClock {
                retired: 1 << 62,
                ..clock
            },
            InstructionClock {
                ns_per_instruction: u64::MAX,
                retired: 9,
                ..clock
            },
            InstructionClock { from: 1, ..clock },
            InstructionClock {
                sharers: 0,
                ..clock
            },
        ];
        for forged in forged {
            assert!(forged.validated().is_err(), "{forged:?}");
        }
        let mut last = InstructionClock {
            base_ns: MAX_CLOCK_NS,
            ..clock
        };
        last.skip_to(u64::MAX);
        last.charge_stall_time(1_000);
        last.set_retired(u64::MAX);
        assert_eq!(last.now(), u64::MAX);
    }

    #[test]
    fn clock_time_is_instruction_time_plus_skipped_time() {
        let mut clock = InstructionClock::new(10);
        clock.set_retired(5);
        assert_eq!((clock.now(), clock.instruction_count_at(101)), (50, 11));
        clock.skip_to(1_000);
        assert_eq!((clock.now(), clock.instruction_count_at(1_000)), (1_000, 5));
        clock.skip_to(3);
        clock.set_retired(6);
        assert_eq!(clock.now(), 1_010);
        assert_eq!(clock.linear_form(), Some((950, 10)));
        clock.set_rate(NonZeroU16::MIN);
        clock.set_retired(9);
        assert_eq!(
            (clock.now(), clock.instruction_count_at(1_020)),
            (1_013, 16)
        );
    }

    #[test]
    fn time_sliced_vcpus_share_clock() {
        let mut clock = InstructionClock::new(10);
        clock.switch_vcpu(0, 3);
        clock.set_retired(100);
        assert_eq!((clock.now(), clock.instruction_count_at(400)), (333, 120));
        clock.switch_vcpu(7_000, 2);
        assert_eq!((clock.now(), clock.instruction_count_at(333)), (333, 7_000));
        let due = clock.instruction_count_at(1_000);
        clock.set_retired(due - 1);
        assert!(clock.now() < 1_000);
        clock.set_retired(due);
        assert!(clock.now() >= 1_000);
    }
}
