//! Whether running directly pays: processor time is compared, of this thread and of the stub's
//! process. Waiting for disks, or for others who want the host's processors, is not in it.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use user_stubs::{Stub, StubError};

/// What a program costs that runs directly. Looking at clocks costs something as well, so not all
/// of its stops are judged while it pays.
#[derive(Debug, Default)]
pub(crate) struct CostTracker {
    /// Stops for the guest's kernel since judging began, and how many of them were no page faults.
    stops: u32,
    calls: u32,
    is_measuring: bool,
    spent: CpuTime,
    /// The stub's clock then.
    began: Duration,
    /// What the translator would have saved of late.
    debt: Duration,
    /// The cost of a return to the translator: for each page of code, and for those mapped so far.
    page_cost: Duration,
    return_cost: Duration,
}

/// Processor time while stops are judged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CpuTime {
    /// This thread's, for pages and for the ways to the stub.
    vcpu_thread: Duration,
    /// The stub's.
    stub_process: Duration,
    /// Of the stub's, what the [sampled](SAMPLED) mappings have taken, with their ways.
    mapping: Duration,
    /// Ways to the stub and back for the program, and those for mappings alone, which are there to
    /// tell the two apart.
    round_trips: u32,
    mapping_trips: u32,
}

/// What a program has stopped for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopCause {
    /// Nothing of the guest's.
    None,
    /// A page from its kernel.
    Page,
    /// A system call, most often.
    Call,
}

/// What has come of judging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Profitable,
    /// The program is to go back to the translator.
    Unprofitable,
}

impl CostTracker {
    /// For a program that `has_returned` to the translator before, or not.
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

    /// Notes that a page of code was mapped for the first time.
    pub(crate) fn add_code_page(&mut self) {
        self.return_cost += self.page_cost;
    }

    /// Must come before the stub is looked after and entered: this thread's clock, if it counts.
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

    /// Must come whenever the stub is entered.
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

    /// The stub has stopped for `need`; `started` is what [`start`](Self::start) has answered, and
    /// `way` the cost of one entry.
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

    /// Programs need many pages when they begin, and now and then later: they go back when they
    /// have lost as much as coming again would cost them.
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
            // The next stops are judged, too.
            (self.stops, self.calls) = (0, 0);
        }
        if is_profitable {
            return Some(Verdict::Profitable);
        }
        (self.debt > debt_max + self.return_cost).then_some(Verdict::Unprofitable)
    }
}

impl CpuTime {
    /// What the program has cost, and how much of that its own code has.
    fn compare(&self, round_trip: Duration) -> (Duration, Duration) {
        let unsampled =
            self.mapping.saturating_sub(round_trip * self.mapping_trips) * (SAMPLE_PERIOD - 1);
        let guest = self.stub_process.saturating_sub(self.mapping + unsampled);
        let guest_code = guest.saturating_sub(round_trip * self.round_trips);
        // The way here is about as long.
        let all = (self.vcpu_thread + self.stub_process)
            .saturating_sub(round_trip * self.mapping_trips * 2);
        (all, guest_code)
    }
}

/// Processor time of this thread.
fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Stops that are judged together, and of how many while it pays.
const WINDOW_STOPS: u32 = 64;
const WINDOW_PERIOD: u32 = 512;
/// Of so many judged entries one has its mappings timed, which doubles its cost. A prime, so that
/// a program's own rhythm cannot hide them.
const SAMPLE_PERIOD: u32 = 5;
/// How many times as long as running directly the translator takes, in halves: 2.5 times for small
/// loops, 9 for compilers, which are far from the border.
const SLOWDOWN_HALVES: u32 = 6;
/// Likewise for programs that mostly stop for system calls, as servers do: they wait for memory
/// more than for instructions.
const SERVER_SLOWDOWN_HALVES: u32 = 3;
/// A stub, and the pages that a program needs first.
const DEBT_MAX: Duration = Duration::from_millis(16);
/// The time to decode and translate what a compiler uses of a page of its code.
const PAGE_TRANSLATED: Duration = Duration::from_micros(100);
/// The time to map it again, for a program whose code the translator has already.
const PAGE_MAPPED: Duration = Duration::from_micros(10);
/// Servers make the same calls all the time, so less is enough to judge them.
const SERVERS_DEBT_MAX: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_micros(8);

    /// What is found after up to 100 times [`JUDGED`] stops, so many of which are calls, with so
    /// many microseconds here, there, and there for mappings at each.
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
        // As `cc1`, which looks for its headers by 1,300 calls in a row.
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
