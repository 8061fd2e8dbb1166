//! Decides whether native execution is profitable, from the CPU time of the vCPU thread and the
//! stub process. I/O waits and preemption on the host do not count.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use user_stubs::{Stub, StubError};

/// Measures the cost of a native program over windows of stops. Reading clocks has a cost too, so a
/// profitable program is measured only periodically.
#[derive(Debug, Default)]
pub(crate) struct CostTracker {
    /// Entries to the guest kernel since the window started; `calls` excludes page faults.
    stops: u32,
    calls: u32,
    is_measuring: bool,
    spent: CpuTime,
    /// The stub's CPU time at the start of the window.
    began: Duration,
    /// The accumulated time lost compared with the translator.
    debt: Duration,
    /// The cost of a fallback per code page; `return_cost` is the sum for the pages mapped so far.
    page_cost: Duration,
    return_cost: Duration,
}

/// The CPU time used during one measurement window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CpuTime {
    /// The vCPU thread's time for mapping pages and switching to the stub.
    vcpu_thread: Duration,
    /// The stub's total time.
    stub_process: Duration,
    /// The stub's time for the [sampled](SAMPLE_PERIOD) mappings, including their round trips.
    mapping: Duration,
    /// Round trips that ran guest code. `mapping_trips` counts the extra ones made to time mappings
    /// separately.
    round_trips: u32,
    mapping_trips: u32,
}

/// The reason why a native program stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopCause {
    /// The guest kernel is not needed.
    None,
    /// A guest page fault, or a write to a code page.
    Page,
    /// A system call, or another instruction that needs the emulator.
    Call,
}

/// The outcome of a measurement window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Profitable,
    /// The program should fall back to the translator.
    Unprofitable,
}

impl CostTracker {
    /// `has_returned` is true if the program has fallen back to the translator before.
    pub(crate) fn new(has_returned: bool) -> Self {
        let page_cost = if has_returned {
            PAGE_MAPPED
        } else {
            PAGE_TRANSLATED
        };
        Self {
            page_cost,
            ..Self::default()
        }
    }

    /// Records that a code page was mapped for the first time.
    pub(crate) fn add_code_page(&mut self) {
        self.return_cost += self.page_cost;
    }

    /// Call before preparing the stub. Returns this thread's CPU time if the run is measured.
    pub(crate) fn start(&mut self, stub: &Stub) -> Option<Duration> {
        self.is_measuring = self.stops < WINDOW_STOPS;
        if !self.is_measuring {
            return None;
        }
        if self.spent.round_trips == 0 {
            self.began = stub.processor_time().ok()?;
        }
        Some(processor_time())
    }

    /// Counts a round trip, and periodically times the pending mappings. Call before each stub
    /// entry.
    pub(crate) fn enter(&mut self, stub: &mut Stub) -> Result<(), StubError> {
        if !self.is_measuring {
            return Ok(());
        }
        self.spent.round_trips += 1;
        if !self.spent.round_trips.is_multiple_of(SAMPLE_PERIOD) {
            return Ok(());
        }
        let began = stub.processor_time()?;
        if stub.settle()? {
            self.spent.mapping += stub.processor_time()?.saturating_sub(began);
            self.spent.mapping_trips += 1;
        }
        Ok(())
    }

    /// Records a stop, and evaluates the window if it is complete. `started` is the result of
    /// [`start`](Self::start), and `round_trip` the cost of one entry and exit.
    pub(crate) fn stop(
        &mut self,
        stub: &Stub,
        started: Option<Duration>,
        cause: StopCause,
        round_trip: Duration,
    ) -> Option<Verdict> {
        if let Some(started) = started {
            self.spent.vcpu_thread += processor_time().saturating_sub(started);
        }
        self.stops += u32::from(cause != StopCause::None);
        self.calls += u32::from(cause == StopCause::Call);
        if cause == StopCause::None || self.stops != WINDOW_STOPS {
            if self.stops == WINDOW_PERIOD {
                (self.stops, self.calls) = (0, 0);
            }
            return None;
        }
        let spent = std::mem::take(&mut self.spent);
        let stub_process = stub.processor_time().ok()?.saturating_sub(self.began);
        self.evaluate(
            CpuTime {
                stub_process,
                ..spent
            },
            round_trip,
        )
    }

    /// Evaluates a window. Page faults come in bursts, especially at startup, so a program falls
    /// back only after losing as much time as going native again would cost.
    fn evaluate(&mut self, spent: CpuTime, round_trip: Duration) -> Option<Verdict> {
        let is_server = self.calls * 4 >= WINDOW_STOPS * 3;
        let (native, guest_code) = spent.compare(round_trip);
        let (slower, debt_max) = if is_server {
            (SERVER_SLOWDOWN_HALVES, SERVERS_DEBT_MAX)
        } else {
            (SLOWDOWN_HALVES, DEBT_MAX)
        };
        self.debt = (self.debt + native).saturating_sub(guest_code * slower / 2);
        let is_profitable = self.debt.is_zero();
        if is_server || !is_profitable {
            // Start the next window immediately.
            (self.stops, self.calls) = (0, 0);
        }
        if is_profitable {
            return Some(Verdict::Profitable);
        }
        (self.debt > debt_max + self.return_cost).then_some(Verdict::Unprofitable)
    }
}

impl CpuTime {
    /// The total cost of native execution, and the part of it spent in guest code.
    fn compare(&self, round_trip: Duration) -> (Duration, Duration) {
        let unsampled =
            self.mapping.saturating_sub(round_trip * self.mapping_trips) * (SAMPLE_PERIOD - 1);
        let guest = self.stub_process.saturating_sub(self.mapping + unsampled);
        let guest_code = guest.saturating_sub(round_trip * self.round_trips);
        // A round trip costs the vCPU thread about as much as the stub.
        let all = (self.vcpu_thread + self.stub_process)
            .saturating_sub(round_trip * self.mapping_trips * 2);
        (all, guest_code)
    }
}

/// The CPU time of this thread.
fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Stops per window. A profitable program gets one window every `WINDOW_PERIOD` stops.
const WINDOW_STOPS: u32 = 64;
const WINDOW_PERIOD: u32 = 512;
/// One in this many measured entries has its mappings timed, which doubles its cost. Prime, to
/// avoid aliasing with periodic programs.
const SAMPLE_PERIOD: u32 = 5;
/// The translator's assumed slowdown, in units of 0.5. It is 2.5x for small loops and 9x for
/// compilers, which are far from break-even.
const SLOWDOWN_HALVES: u32 = 6;
/// The slowdown for programs that mostly stop for system calls. Such servers are limited by memory
/// latency more than by instruction count.
const SERVER_SLOWDOWN_HALVES: u32 = 3;
/// The cost of starting a stub and mapping a program's first pages.
const DEBT_MAX: Duration = Duration::from_millis(16);
/// The time to decode and translate the used part of a code page, for a typical compiler.
const PAGE_TRANSLATED: Duration = Duration::from_micros(100);
/// The time to remap a code page, for a program that is already translated.
const PAGE_MAPPED: Duration = Duration::from_micros(10);
/// Servers have a steady system call pattern, so a smaller loss is conclusive.
const SERVERS_DEBT_MAX: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_micros(8);

    /// The first verdict in 100 windows with `calls` system calls each. The array holds the
    /// microseconds per stop.
    fn verdict(calls: u32, [vcpu_thread, stub_process, mapping]: [u32; 3]) -> Option<Verdict> {
        let time = |micros: u32| Duration::from_micros((micros * WINDOW_STOPS).into());
        let spent = CpuTime {
            vcpu_thread: time(vcpu_thread),
            stub_process: time(stub_process),
            mapping: time(mapping) / SAMPLE_PERIOD,
            round_trips: WINDOW_STOPS,
            mapping_trips: 0,
        };
        let mut cost = CostTracker::default();
        (0..100).find_map(|_| {
            cost.calls = calls;
            cost.evaluate(spent, ROUND_TRIP)
        })
    }

    #[test]
    fn compute_bound_programs_are_profitable() {
        let is_profitable = Some(Verdict::Profitable);
        let costs = Some(Verdict::Unprofitable);
        assert_eq!(verdict(32, [10, 8 + 10, 0]), is_profitable);
        assert_eq!(verdict(32, [10, 8 + 6, 0]), costs);
        assert_eq!(verdict(60, [10, 8 + 20, 0]), costs, "a server");
        assert_eq!(verdict(60, [10, 8 + 200, 0]), is_profitable, "sha256sum");
        assert_eq!(verdict(2, [24, 8 + 16 + 4, 16]), costs, "swaps");
        assert_eq!(verdict(2, [27, 8 + 14 + 37, 14]), is_profitable, "gcc");
    }

    #[test]
    fn large_program_tolerates_first_syscall_burst() {
        // Like `cc1`, which makes 1,300 consecutive system calls to find its headers.
        let burst = CpuTime {
            vcpu_thread: Duration::from_millis(2),
            stub_process: Duration::from_millis(1),
            round_trips: 2 * WINDOW_STOPS,
            ..CpuTime::default()
        };
        let calls_endured = |has_returned, pages| {
            let mut cost = CostTracker::new(has_returned);
            (0..pages).for_each(|_| cost.add_code_page());
            let endures = |_: &u32| {
                cost.calls = WINDOW_STOPS;
                cost.evaluate(burst, ROUND_TRIP).is_none()
            };
            (1..).take_while(endures).last().unwrap_or(0) * WINDOW_STOPS
        };
        assert_eq!(calls_endured(false, 1500), 3200);
        assert_eq!(calls_endured(true, 1500), 320, "a server");
        assert_eq!(calls_endured(false, 20), 64, "a small program");
    }

    #[test]
    fn startup_faults_cause_no_fallback() {
        let first = CpuTime {
            vcpu_thread: Duration::from_millis(10),
            stub_process: Duration::from_millis(1),
            ..CpuTime::default()
        };
        let later = CpuTime {
            stub_process: Duration::from_millis(4),
            ..CpuTime::default()
        };
        let mut cost = CostTracker::default();
        assert_eq!(cost.evaluate(first, ROUND_TRIP), None);
        assert_eq!(cost.evaluate(later, ROUND_TRIP), Some(Verdict::Profitable));
        assert_eq!(cost.evaluate(first, ROUND_TRIP), None);
        assert_eq!(cost.evaluate(first, ROUND_TRIP), None);
    }
}
