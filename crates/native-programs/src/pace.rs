//! Whether running directly pays: processor time is compared, of this thread and of the stub's
//! process. Waiting for disks, or for others who want the host's processors, is not in it.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use user_stubs::{Stub, StubError};

/// What a program costs that runs directly. Looking at clocks costs something as well, so not all
/// of its stops are judged while it pays.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Stops for the guest's kernel since judging began, and how many of them were no page faults.
    stops: u32,
    calls: u32,
    is_judged: bool,
    spent: Spent,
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
struct Spent {
    /// This thread's, for pages and for the ways to the stub.
    here: Duration,
    /// The stub's.
    there: Duration,
    /// Of the stub's, what the [sampled](SAMPLED) mappings have taken, with their ways.
    mapping: Duration,
    /// Ways to the stub and back for the program, and those for mappings alone, which are there to
    /// tell the two apart.
    ways: u32,
    extra: u32,
}

/// What a program has stopped for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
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
    Pays,
    /// The program is to go back to the translator.
    Costs,
}

impl Pace {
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
        self.is_judged = self.stops < JUDGED;
        if !self.is_judged {
            return None;
        }
        if self.spent.ways == 0 {
            self.began = stub.processor_time().ok()?;
        }
        Some(processor_time())
    }

    /// Must come whenever the stub is entered.
    pub(crate) fn enter(&mut self, stub: &mut Stub) -> Result<(), StubError> {
        if !self.is_judged {
            return Ok(());
        }
        self.spent.ways += 1;
        if !self.spent.ways.is_multiple_of(SAMPLED) {
            return Ok(());
        }
        let began = stub.processor_time()?;
        if stub.settle()? {
            self.spent.mapping += stub.processor_time()?.saturating_sub(began);
            self.spent.extra += 1;
        }
        Ok(())
    }

    /// The stub has stopped for `need`; `started` is what [`start`](Self::start) has answered, and
    /// `way` the cost of one entry.
    pub(crate) fn stop(
        &mut self,
        stub: &Stub,
        started: Option<Duration>,
        need: Need,
        way: Duration,
    ) -> Option<Verdict> {
        if let Some(started) = started {
            self.spent.here += processor_time().saturating_sub(started);
        }
        self.stops += u32::from(need != Need::None);
        self.calls += u32::from(need == Need::Call);
        if need == Need::None || self.stops != JUDGED {
            if self.stops == EVERY {
                (self.stops, self.calls) = (0, 0);
            }
            return None;
        }
        let spent = std::mem::take(&mut self.spent);
        let there = stub.processor_time().ok()?.saturating_sub(self.began);
        self.judge(Spent { there, ..spent }, way)
    }

    /// Programs need many pages when they begin, and now and then later: they go back when they
    /// have lost as much as coming again would cost them.
    fn judge(&mut self, spent: Spent, way: Duration) -> Option<Verdict> {
        let serves = self.calls * 4 >= JUDGED * 3;
        let (direct, own) = spent.compare(way);
        let (slower, most) = if serves {
            (SERVERS_SLOWER, SERVERS_DEBT_MAX)
        } else {
            (SLOWER, DEBT_MAX)
        };
        self.debt = (self.debt + direct).saturating_sub(own * slower / 2);
        let pays = self.debt.is_zero();
        if serves || !pays {
            // The next stops are judged, too.
            (self.stops, self.calls) = (0, 0);
        }
        if pays {
            return Some(Verdict::Pays);
        }
        (self.debt > most + self.return_cost).then_some(Verdict::Costs)
    }
}

impl Spent {
    /// What the program has cost, and how much of that its own code has.
    fn compare(&self, way: Duration) -> (Duration, Duration) {
        let unsampled = self.mapping.saturating_sub(way * self.extra) * (SAMPLED - 1);
        let guest = self.there.saturating_sub(self.mapping + unsampled);
        let own = guest.saturating_sub(way * self.ways);
        // The way here is about as long.
        let all = (self.here + self.there).saturating_sub(way * self.extra * 2);
        (all, own)
    }
}

/// Processor time of this thread.
fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Stops that are judged together, and of how many while it pays.
const JUDGED: u32 = 64;
const EVERY: u32 = 512;
/// Of so many judged entries one has its mappings timed, which doubles its cost. A prime, so that
/// a program's own rhythm cannot hide them.
const SAMPLED: u32 = 5;
/// How many times as long as running directly the translator takes, in halves: 2.5 times for small
/// loops, 9 for compilers, which are far from the border.
const SLOWER: u32 = 6;
/// Likewise for programs that mostly stop for system calls, as servers do: they wait for memory
/// more than for instructions.
const SERVERS_SLOWER: u32 = 3;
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

    const WAY: Duration = Duration::from_micros(8);

    /// What is found after up to 100 times [`JUDGED`] stops, so many of which are calls, with so
    /// many microseconds here, there, and there for mappings at each.
    fn verdict(calls: u32, [here, there, mapping]: [u32; 3]) -> Option<Verdict> {
        let time = |micros: u32| Duration::from_micros((micros * JUDGED).into());
        let spent = Spent {
            here: time(here),
            there: time(there),
            mapping: time(mapping) / SAMPLED,
            ways: JUDGED,
            extra: 0,
        };
        let mut pace = Pace::default();
        (0..100).find_map(|_| {
            pace.calls = calls;
            pace.judge(spent, WAY)
        })
    }

    #[test]
    fn who_computes_between_two_stops_pays() {
        let pays = Some(Verdict::Pays);
        let costs = Some(Verdict::Costs);
        assert_eq!(verdict(32, [10, 8 + 10, 0]), pays);
        assert_eq!(verdict(32, [10, 8 + 6, 0]), costs);
        assert_eq!(verdict(60, [10, 8 + 20, 0]), costs, "a server");
        assert_eq!(verdict(60, [10, 8 + 200, 0]), pays, "sha256sum");
        assert_eq!(verdict(2, [24, 8 + 16 + 4, 16]), costs, "swaps");
        assert_eq!(verdict(2, [27, 8 + 14 + 37, 14]), pays, "gcc");
    }

    #[test]
    fn a_large_program_stays_through_a_burst_of_calls_once() {
        // As `cc1`, which looks for its headers by 1,300 calls in a row.
        let burst = Spent {
            here: Duration::from_millis(2),
            there: Duration::from_millis(1),
            ways: 2 * JUDGED,
            ..Spent::default()
        };
        let calls_endured = |has_returned, pages| {
            let mut pace = Pace::new(has_returned);
            (0..pages).for_each(|_| pace.add_code_page());
            let endures = |_: &u32| {
                pace.calls = JUDGED;
                pace.judge(burst, WAY).is_none()
            };
            (1..).take_while(endures).last().unwrap_or(0) * JUDGED
        };
        assert_eq!(calls_endured(false, 1500), 3200);
        assert_eq!(calls_endured(true, 1500), 320, "a server");
        assert_eq!(calls_endured(false, 20), 64, "a small program");
    }

    #[test]
    fn the_first_pages_are_no_reason_to_go_back() {
        let first = Spent {
            here: Duration::from_millis(10),
            there: Duration::from_millis(1),
            ..Spent::default()
        };
        let later = Spent {
            there: Duration::from_millis(4),
            ..Spent::default()
        };
        let mut pace = Pace::default();
        assert_eq!(pace.judge(first, WAY), None);
        assert_eq!(pace.judge(later, WAY), Some(Verdict::Pays));
        assert_eq!(pace.judge(first, WAY), None);
        assert_eq!(pace.judge(first, WAY), None);
    }
}
