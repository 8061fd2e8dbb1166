//! How a machine of our own processors runs: until when, and how its guest sleeps.

use std::thread;
use std::time::{Duration, Instant};

use pc_board::Board;
use x86_dbt::Exit;

use super::{DbtEngine, IdleTime, SliceOutcome};
use crate::stop::Stop;

impl DbtEngine {
    /// Runs until the guest stops the machine, or for `limit` of host time. Unless the engine is
    /// [repeatable](Self::make_repeatable), the guest's clock keeps up with the host's.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Stop {
        if let Some(stop) = self.run_parallel(board, limit) {
            return stop;
        }
        let repeats = self.idling != IdleTime::CatchUp;
        self.processors.set_long_slices(!repeats);
        let stop = self.run_by_clock(board, limit);
        self.processors.set_long_slices(false);
        stop
    }

    fn run_by_clock(&mut self, board: &mut Board, limit: Duration) -> Stop {
        let end = Instant::now() + limit;
        loop {
            let slice = match self.idling {
                IdleTime::CatchUp if self.late(board) > BUSY_STEP => CATCH_UP_SLICE / 4,
                IdleTime::CatchUp => CATCH_UP_SLICE,
                _ => SLICE,
            };
            match self.run_awake(board, slice) {
                SliceOutcome::Ended(stop) => return stop,
                SliceOutcome::Idle if self.idling == IdleTime::AtOnce => {
                    if !self.processors.skip_idle(board) {
                        return Stop::Halted;
                    }
                }
                SliceOutcome::Idle => self.idle(board, end),
                SliceOutcome::Runnable if self.idling == IdleTime::CatchUp => {
                    self.catch_up_clock(board);
                }
                SliceOutcome::Runnable => {}
            }
            if Instant::now() >= end {
                return Stop::TimeLimit;
            }
        }
    }

    /// Instructions that all processors have run, as positions in a run are counted.
    #[must_use]
    pub fn ticks(&self) -> u64 {
        self.processors.ticks()
    }

    /// Runs as [`run`](Self::run) does, but a halted guest sleeps to its next deadline or not at
    /// all, so that the run depends on nothing but where input comes.
    pub(crate) fn run_recorded(&mut self, board: &mut Board, limit: Duration) -> Stop {
        let end = Instant::now() + limit;
        loop {
            match self.run_awake(board, SLICE) {
                SliceOutcome::Ended(stop) => return stop,
                SliceOutcome::Idle => self.sleep_to_deadline(board, end),
                SliceOutcome::Runnable => {}
            }
            if Instant::now() >= end {
                return Stop::TimeLimit;
            }
        }
    }

    /// Runs `ticks` instructions at most, until the guest sleeps.
    pub(crate) fn run_awake(&mut self, board: &mut Board, ticks: u64) -> SliceOutcome {
        let entered = Instant::now();
        for cpu in self.processors.cpus_mut() {
            cpu.expect_outside_writes();
        }
        let exit = match &mut self.direct {
            Some(direct) => direct.run(self.processors.bootstrap(), board, ticks),
            None => self.processors.run(board, ticks),
        };
        self.busy += entered.elapsed();
        if let Some(outcome) = board.outcome() {
            return SliceOutcome::Ended(Stop::Outcome(outcome));
        }
        match exit {
            Exit::Shutdown => SliceOutcome::Ended(Stop::Shutdown),
            Exit::Halt if !self.processors.can_wake() && !self.processors.is_woken(board) => {
                SliceOutcome::Ended(Stop::Halted)
            }
            Exit::Halt => SliceOutcome::Idle,
            Exit::Deadline => SliceOutcome::Runnable,
        }
    }

    /// Lets a sleeping guest's time pass until a deadline of its devices, or `end`.
    pub(crate) fn sleep_to_deadline(&mut self, board: &mut Board, end: Instant) {
        if self.processors.is_woken(board) {
            return;
        }
        let left = end.saturating_duration_since(Instant::now());
        let Some(deadline) = board.next_deadline() else {
            thread::sleep(left.min(INPUT_POLL_INTERVAL));
            return;
        };
        let wait = self.left_to_sleep(board.now(), deadline);
        let sleep_time = wait.min(left);
        thread::sleep(sleep_time);
        if sleep_time == wait {
            self.slept = Duration::ZERO;
            board.skip_idle_to(deadline);
        } else {
            self.slept += sleep_time;
        }
    }

    fn left_to_sleep(&self, now: u64, deadline: u64) -> Duration {
        let requested = Duration::from_nanos(deadline.saturating_sub(now));
        let due = self.started + Duration::from_nanos(deadline);
        let due = due.saturating_duration_since(Instant::now());
        due.min((requested + requested / 8).saturating_sub(self.slept))
    }

    /// The time that a sleeping guest has come to, if it sleeps; it is woken then.
    pub(crate) fn take_wakeup_time(&mut self, board: &Board) -> Option<u64> {
        let slept = std::mem::take(&mut self.slept);
        let deadline = board.next_deadline()?;
        let left = self.left_to_sleep(board.now(), deadline);
        let requested = Duration::from_nanos(deadline.saturating_sub(board.now()));
        let passed = prorate_ns(requested, slept, slept + left);
        (passed > 0).then(|| board.now() + passed)
    }

    /// Runs to a position: `ticks` instructions, and then to the time `ns`, if the guest is idle
    /// there. Idle time passes at once. Why it stopped before, if the guest did. Several processors
    /// finish their round, unless they are to stop `exactly` there.
    pub(crate) fn run_to(
        &mut self,
        board: &mut Board,
        (ticks, ns): (u64, u64),
        exactly: bool,
    ) -> Option<Stop> {
        let entered = Instant::now();
        let stop = self.run_to_position(board, ticks, ns, exactly);
        self.busy += entered.elapsed();
        stop
    }

    fn run_to_position(
        &mut self,
        board: &mut Board,
        ticks: u64,
        ns: u64,
        exactly: bool,
    ) -> Option<Stop> {
        loop {
            let left = ticks.saturating_sub(self.processors.ticks());
            if self.processors.has_stopped() || exactly && self.processors.has_reached_step_target()
            {
                return None;
            }
            let exit = match left {
                0 if !exactly && self.processors.round().is_some() => self.processors.run(board, 0),
                0 if board.now() >= ns => return None,
                // A guest that could continue is not late, whatever the clock says.
                0 if self.processors.is_woken(board) => return None,
                0 => Exit::Halt,
                left if exactly => self.processors.run_exactly(board, left),
                left => self.processors.run(board, left),
            };
            if let Some(outcome) = board.outcome() {
                return Some(Stop::Outcome(outcome));
            }
            match exit {
                Exit::Shutdown => return Some(Stop::Shutdown),
                Exit::Deadline => {}
                Exit::Halt if self.processors.is_woken(board) => {}
                Exit::Halt => {
                    let reached = self.processors.ticks() >= ticks;
                    let deadline = board.next_deadline();
                    match deadline.filter(|&deadline| !reached || deadline <= ns) {
                        Some(deadline) if self.processors.can_wake() => {
                            board.skip_idle_to(deadline);
                        }
                        _ if reached => return None,
                        _ => return Some(Stop::Halted),
                    }
                }
            }
        }
    }

    /// Runs some `instructions` and lets idle time pass at once: it stops at the same instruction
    /// in every run. `None` when the guest can continue.
    pub fn run_for(&mut self, board: &mut Board, instructions: u64) -> Option<Stop> {
        let entered = Instant::now();
        let stop = self.run_budget(board, instructions);
        self.busy += entered.elapsed();
        stop
    }

    fn run_budget(&mut self, board: &mut Board, instructions: u64) -> Option<Stop> {
        let end = self.processors.retired() + instructions;
        // A guest that sleeps without ever being woken costs something as well.
        let mut idle_skips = instructions / IDLE_SKIP_COST + 1;
        while idle_skips > 0 {
            let left = end.saturating_sub(self.processors.retired());
            if left == 0 {
                break;
            }
            let exit = self.processors.run(board, left);
            if let Some(stop) = self.stop_or_skip_idle(board, exit) {
                return Some(stop);
            }
            idle_skips -= u64::from(exit == Exit::Halt);
        }
        None
    }

    /// Why the guest cannot continue after `exit`. If it is only halted, its idle time passes at
    /// once.
    pub(super) fn stop_or_skip_idle(&mut self, board: &mut Board, exit: Exit) -> Option<Stop> {
        if let Some(outcome) = board.outcome() {
            return Some(Stop::Outcome(outcome));
        }
        match exit {
            Exit::Shutdown => Some(Stop::Shutdown),
            Exit::Deadline => None,
            Exit::Halt => {
                let ends = !self.processors.can_wake() && !self.processors.is_woken(board);
                (ends || !self.processors.skip_idle(board)).then_some(Stop::Halted)
            }
        }
    }

    /// The guest's time, if it had always been the host's.
    fn host_time(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// How far the guest's clock is behind the host's, which it keeps up with when it can.
    #[must_use]
    pub fn late(&self, board: &Board) -> Duration {
        Duration::from_nanos(self.host_time().saturating_sub(board.now()))
    }

    /// Gives a guest that runs without a rest the time that it took, or its clock would fall behind
    /// further and further. Kernels that start measure one clock by another, and would be wrong for
    /// good: they have to wait.
    fn catch_up_clock(&self, board: &mut Board) {
        let late = self.late(board);
        if !late.is_zero() && board.now() > CALIBRATION_END_NS {
            let passed = nanoseconds(busy_clock_step(late));
            board.skip_idle_to(board.now().saturating_add(passed));
        }
    }

    /// Lets a halted guest's time pass.
    fn idle(&self, board: &mut Board, end: Instant) {
        if self.processors.is_woken(board) {
            // A guest that waits for devices alone never runs for a whole step.
            if self.idling == IdleTime::CatchUp {
                self.catch_up_clock(board);
            }
            return;
        }
        let Some(deadline) = board.next_deadline() else {
            thread::sleep(
                end.saturating_duration_since(Instant::now())
                    .min(INPUT_POLL_INTERVAL),
            );
            if self.idling == IdleTime::CatchUp {
                let passed = self.late(board).min(INPUT_POLL_INTERVAL + CATCH_UP);
                board.skip_idle_to(board.now().saturating_add(nanoseconds(passed)));
            }
            return;
        };
        if self.idling == IdleTime::CatchUp && deadline <= self.host_time() {
            let requested = Duration::from_nanos(deadline.saturating_sub(board.now()));
            let late = self.late(board);
            // Kernels take what time it is for their random numbers: no two machines that go on
            // from one saved state have the same steps.
            let jitter = nanoseconds(late) % JITTER_NS;
            let passed = match board.now() > CALIBRATION_END_NS {
                true => nanoseconds(idle_clock_step(late, requested)).saturating_sub(jitter),
                // Each tick of its timer is counted.
                false => 0,
            };
            let to = board.now().saturating_add(passed);
            return board.skip_idle_to(to.max(deadline));
        }
        let requested = Duration::from_nanos(deadline.saturating_sub(board.now()));
        let wait = match self.idling {
            IdleTime::WithHost => requested,
            _ => {
                let due = self.started + Duration::from_nanos(deadline);
                capped_sleep(requested, due.saturating_duration_since(Instant::now()))
            }
        };
        let sleep_time = wait.min(end.saturating_duration_since(Instant::now()));
        thread::sleep(sleep_time);
        // What is left of a long sleep is slept in the next run.
        board.skip_idle_to(deadline - prorate_ns(requested, wait - sleep_time, wait));
    }
}

/// How long a guest is made to wait that asked for `requested`, when the host's clock comes to its
/// deadline in `due`. Translated code can run faster than the guest's clock has it; who computed
/// for a minute's worth in ten seconds does not sleep for the rest.
fn capped_sleep(requested: Duration, due: Duration) -> Duration {
    due.min(requested + requested / 8)
}

/// How much of the time that a busy guest is `late` passes after each [`CATCH_UP_SLICE`], or each quarter of
/// one. Linux compares its clocks by the ticks of a timer until it has found the best: more than a
/// tick at once is one tick to it. A guest that is late by much, since the host has no time for it
/// or had it saved, comes nearer with each step, and its watchdogs see it run meanwhile.
fn busy_clock_step(late: Duration) -> Duration {
    late.min(BUSY_STEP.max(late / 4096).min(BUSY_STEP_MAX))
}

/// How much of the time that a sleeping guest is late passes at once. One that was saved days ago
/// has its timers fire late, as a computer that was suspended, but none of its watchdogs: those of
/// Linux wait for 20 s and more. They wait for no sleeping processor, so that the steps of a long
/// way may be longer, up to what a clock source can count.
///
/// Who `requested` for a tick only may wait for work in the background, which takes some ticks.
fn idle_clock_step(late: Duration, requested: Duration) -> Duration {
    match late < MINUTE || requested <= TICK {
        true => late.min(IDLE_STEP_SHORT),
        false => (late / 1024).clamp(IDLE_STEP, IDLE_STEP_MAX),
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The nanoseconds of `requested` that `left` is of `whole`.
fn prorate_ns(requested: Duration, left: Duration, whole: Duration) -> u64 {
    let share = requested.as_nanos() * left.as_nanos() / whole.as_nanos().max(1);
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Instructions between two looks at the host's clock: some 50 ms.
const SLICE: u64 = 3_000_000;
/// The same for a guest whose clock keeps up with the host's.
const CATCH_UP_SLICE: u64 = 100_000;
/// The guest's time, in nanoseconds, by which it has chosen its clock: Debian's kernels have after
/// 0.5 s.
const CALIBRATION_END_NS: u64 = 800_000_000;
/// Less than any usual tick of a timer.
const BUSY_STEP: Duration = Duration::from_millis(1);
const BUSY_STEP_MAX: Duration = Duration::from_millis(16);
/// Instructions that passing over idle time counts for.
pub(super) const IDLE_SKIP_COST: u64 = 1_000;
/// How long to sleep when only input can wake the guest.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// What a late guest that waits for input alone gets on top with each nap.
const CATCH_UP: Duration = Duration::from_millis(100);
/// Nanoseconds.
const JITTER_NS: u64 = 1 << 20;
/// The longest that timers of kernels have between two ticks.
const TICK: Duration = Duration::from_millis(10);
const MINUTE: Duration = Duration::from_secs(60);
/// Linux's slowest clock, the ACPI timer, begins anew after 4.7 s.
const IDLE_STEP_SHORT: Duration = Duration::from_secs(2);
const IDLE_STEP: Duration = Duration::from_secs(10);
const IDLE_STEP_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_is_capped_when_guest_is_ahead() {
        let [none, second, minute] = [0, 1, 60].map(Duration::from_secs);
        assert_eq!(capped_sleep(second, none), none, "late: goes on at once");
        assert_eq!(capped_sleep(second, second), second, "on time");
        assert_eq!(capped_sleep(second, minute), second * 9 / 8, "ahead");
    }

    #[test]
    fn idle_clock_steps_are_bounded() {
        let [second, month] = [1, 30 * 86_400].map(Duration::from_secs);
        assert_eq!(idle_clock_step(second, second), second);
        assert_eq!(idle_clock_step(second * 30, second), IDLE_STEP_SHORT);
        assert_eq!(idle_clock_step(second * 3600, TICK), IDLE_STEP_SHORT);
        assert_eq!(idle_clock_step(second * 3600, second), IDLE_STEP);
        let mut late = month;
        let steps = std::iter::from_fn(|| {
            late -= idle_clock_step(late, second);
            (late > MINUTE).then_some(())
        });
        assert!(steps.count() < 20_000, "a month is over soon");
    }

    #[test]
    fn busy_clock_steps_are_bounded() {
        let [micro, milli, second] = [1, 1_000, 1_000_000].map(Duration::from_micros);
        assert_eq!(busy_clock_step(300 * micro), 300 * micro);
        assert_eq!(
            busy_clock_step(50 * milli),
            milli,
            "the host was away for a while"
        );
        assert_eq!(
            busy_clock_step(8 * second),
            second / 512,
            "it is too slow all the time"
        );
        assert_eq!(
            busy_clock_step(86_400 * second),
            16 * milli,
            "saved yesterday"
        );
    }

    #[test]
    fn partial_sleep_is_prorated() {
        let [requested, wait] = [4, 8].map(Duration::from_secs);
        assert_eq!(prorate_ns(requested, wait, wait), 4_000_000_000);
        assert_eq!(prorate_ns(requested, wait / 4, wait), 1_000_000_000);
        assert_eq!(prorate_ns(requested, Duration::ZERO, Duration::ZERO), 0);
    }
}
