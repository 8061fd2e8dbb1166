//! How the `dbt` engine keeps the guest clock near the host clock: idle time and catch-up.

use std::num::NonZeroU16;
use std::thread;
use std::time::{Duration, Instant};

use pc_board::Board;

use super::{DbtEngine, IdleTime};

/// Detects when the kernel calibrates its clocks, which a jump of the guest clock would corrupt.
/// Calibration is assumed during the first [`CALIBRATION_NS`] with paging. Firmware and boot
/// loaders run without paging, for any length of time, and often spin until a timer expires.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BootPhase {
    is_firmware: bool,
    /// Guest time spent without paging.
    firmware_ns: u64,
    updated_at: u64,
}

impl BootPhase {
    fn update(&mut self, now: u64, has_paging: bool) {
        self.is_firmware = !has_paging;
        if self.is_firmware {
            let passed = now.saturating_sub(self.updated_at);
            self.firmware_ns = self.firmware_ns.saturating_add(passed);
        }
        self.updated_at = now;
    }

    fn is_calibrating(self) -> bool {
        !self.is_firmware && self.updated_at.saturating_sub(self.firmware_ns) <= CALIBRATION_NS
    }
}

impl DbtEngine {
    /// Records whether the BSP is running firmware. Call this before advancing the clock to catch
    /// up.
    fn update_boot_phase(&mut self, board: &Board) {
        let has_paging = self.processors.bsp_mut().state().cr0 & CR0_PG != 0;
        self.boot_phase.update(board.now(), has_paging);
    }

    /// Returns how many instructions to run before the guest clock is next advanced to catch up.
    pub(super) fn catch_up_slice(&self, board: &Board) -> u64 {
        if self.late(board) <= BUSY_STEP {
            CATCH_UP_SLICE
        } else if self.boot_phase.is_firmware && !self.tracks_host {
            FIRMWARE_SLICE
        } else {
            CATCH_UP_SLICE / 4
        }
    }

    /// Sleeps until the next device deadline or `end`. The guest clock advances only if the
    /// deadline is reached.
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

    /// Ends a sleep that has not reached its deadline. Returns the guest time reached, or `None` if
    /// no time has passed.
    pub(crate) fn take_wakeup_time(&mut self, board: &Board) -> Option<u64> {
        let slept = std::mem::take(&mut self.slept);
        let deadline = board.next_deadline()?;
        let left = self.left_to_sleep(board.now(), deadline);
        let requested = Duration::from_nanos(deadline.saturating_sub(board.now()));
        let passed = prorate_ns(requested, slept, slept + left);
        (passed > 0).then(|| board.now() + passed)
    }

    /// The host clock, in nanoseconds since guest time zero.
    fn host_time(&self) -> u64 {
        saturating_nanos(self.started.elapsed())
    }

    /// How far the guest clock lags behind the host clock.
    #[must_use]
    pub fn late(&self, board: &Board) -> Duration {
        Duration::from_nanos(self.host_time().saturating_sub(board.now()))
    }

    /// Advances the guest clock to `now`, and from then on keeps it close to the host clock even
    /// while the guest is busy. Each instruction counts as 1 ns, and the clock jumps forward to
    /// make up the remaining lag.
    ///
    /// Call between runs with [`IdleTime::CatchUp`], once the kernel has selected its clock source.
    pub fn track_host_clock(&mut self, board: &mut Board, now: Duration) {
        board.set_ns_per_instruction(NonZeroU16::MIN);
        board.skip_idle_to(saturating_nanos(now));
        self.set_clock(saturating_nanos(now));
        self.tracks_host = true;
    }

    /// Returns whether the guest clock may make up a lag of `late` in a single jump.
    pub(super) fn can_catch_up_in_one_jump(&self, late: Duration) -> bool {
        self.tracks_host && late <= IDLE_STEP_SHORT
    }

    /// Advances a busy guest's clock, which would otherwise fall ever further behind. Disabled
    /// while a kernel calibrates its clocks.
    pub(super) fn catch_up_clock(&mut self, board: &mut Board) {
        self.update_boot_phase(board);
        let late = self.late(board);
        let step = if self.can_catch_up_in_one_jump(late) {
            late
        } else if self.tracks_host {
            BUSY_STEP_MAX
        } else if self.boot_phase.is_calibrating() {
            Duration::ZERO
        } else {
            busy_clock_step(late)
        };
        advance_busy_clock(board, step);
    }

    /// Advances a halted guest's clock according to the idle time policy.
    pub(super) fn advance_idle_clock(&mut self, board: &mut Board, end: Instant) {
        if self.processors.is_woken(board) {
            // An I/O-bound guest never completes a slice, so catch up here too.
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
                board.skip_idle_to(board.now().saturating_add(saturating_nanos(passed)));
            }
            return;
        };
        if self.idling == IdleTime::CatchUp && deadline <= self.host_time() {
            let requested = Duration::from_nanos(deadline.saturating_sub(board.now()));
            let late = self.late(board);
            // Add jitter to the step. Kernels mix the time into their RNG, so this gives machines
            // that were restored from the same snapshot different random numbers.
            let jitter = saturating_nanos(late) % JITTER_NS;
            self.update_boot_phase(board);
            let passed = match board.now() <= CALIBRATION_NS || self.boot_phase.is_calibrating() {
                // Skip no extra time during boot, when the kernel counts timer ticks to calibrate
                // its clocks.
                true => 0,
                false => {
                    saturating_nanos(idle_catch_up_step(late, requested)).saturating_sub(jitter)
                }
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
        // Advance the guest clock only in proportion to the time slept. The next run sleeps for the
        // remainder.
        board.skip_idle_to(deadline - prorate_ns(requested, wait - sleep_time, wait));
    }
}

/// Advances a busy guest's clock by `step`, but stops early if that takes too much host time.
/// Devices process every timer that expires during the jump. If that is slower than real time,
/// completing each jump would only increase the lag and starve the guest.
fn advance_busy_clock(board: &mut Board, step: Duration) {
    let target = board.now().saturating_add(saturating_nanos(step));
    let began = Instant::now();
    while board.now() < target {
        let least = board.now().saturating_add(saturating_nanos(BUSY_STEP));
        let deadline = board.next_deadline().unwrap_or(target);
        board.skip_idle_to(deadline.max(least).min(target));
        if began.elapsed() > JUMP_HOST_TIME_MAX {
            return;
        }
    }
}

/// Returns how long the host should sleep for a `requested` idle period whose deadline is `due`
/// from now on the host clock. Translated code can run ahead of the host clock, so the sleep is
/// capped to reduce the guest's lead gradually.
fn capped_sleep(requested: Duration, due: Duration) -> Duration {
    due.min(requested + requested / 8)
}

/// How far to advance a lagging busy guest's clock after each slice. Linux checks its clock sources
/// against timer ticks and counts a jump of several ticks as one, so steps are normally below a
/// tick. They grow with a large lag (overloaded host, old snapshot), but stay small enough for the
/// guest's watchdogs.
fn busy_clock_step(late: Duration) -> Duration {
    late.min(BUSY_STEP.max(late / 4096).min(BUSY_STEP_MAX))
}

/// How far to advance a lagging idle guest's clock in one step. Timers fire late, as after a
/// suspend, but Linux's watchdogs (20 s or more) must not trigger. They ignore idle CPUs, so a
/// large lag allows longer steps, up to the range of the clock source.
///
/// If the `requested` idle period is a single tick, the step stays short, because the guest may be
/// waiting for background work that takes several ticks.
fn idle_catch_up_step(late: Duration, requested: Duration) -> Duration {
    match late < MINUTE || requested <= TICK {
        true => late.min(IDLE_STEP_SHORT),
        false => (late / 1024).clamp(IDLE_STEP, IDLE_STEP_MAX),
    }
}

fn saturating_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns `requested * left / whole` in nanoseconds.
fn prorate_ns(requested: Duration, left: Duration, whole: Duration) -> u64 {
    let share = requested.as_nanos() * left.as_nanos() / whole.as_nanos().max(1);
    u64::try_from(share).unwrap_or(u64::MAX)
}

const CR0_PG: u64 = 1 << 31;
/// The guest time allowed for a kernel to select its clock source. Debian's kernels need 0.5 s.
const CALIBRATION_NS: u64 = 800_000_000;
/// Instructions between checks of the host clock, for a guest clock that tracks it.
const CATCH_UP_SLICE: u64 = 100_000;
/// The slice length, in instructions, while firmware runs. Firmware stores variables next to its
/// code, so its busy-wait loops run in the slow interpreter. The slice is short enough to take less
/// host time than [`BUSY_STEP`] even there.
const FIRMWARE_SLICE: u64 = 2_000;
/// The usual step of a busy guest's clock. It is no longer than any common timer tick.
const BUSY_STEP: Duration = Duration::from_millis(1);
const BUSY_STEP_MAX: Duration = Duration::from_millis(16);
/// The maximum host time to spend on one clock jump. It is about the duration of one slice, so that
/// the guest keeps a fair share of the CPU.
const JUMP_HOST_TIME_MAX: Duration = Duration::from_micros(200);
/// How long to sleep when only input can wake the guest.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The most lag that the guest clock makes up per input poll when no device deadline is pending.
const CATCH_UP: Duration = Duration::from_millis(100);
/// Upper bound of the jitter in an idle clock step.
const JITTER_NS: u64 = 1 << 20;
/// The longest common kernel tick period.
const TICK: Duration = Duration::from_millis(10);
const MINUTE: Duration = Duration::from_secs(60);
/// A step that is safely below 4.7 s, the wrap-around period of the ACPI PM timer (Linux's slowest
/// clock source).
const IDLE_STEP_SHORT: Duration = Duration::from_secs(2);
const IDLE_STEP: Duration = Duration::from_secs(10);
const IDLE_STEP_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_is_capped_when_guest_is_ahead() {
        let [none, second, minute] = [0, 1, 60].map(Duration::from_secs);
        assert_eq!(capped_sleep(second, none), none, "a late guest resumes");
        assert_eq!(capped_sleep(second, second), second, "on time");
        assert_eq!(capped_sleep(second, minute), second * 9 / 8, "ahead");
    }

    #[test]
    fn idle_clock_steps_are_bounded() {
        let [second, month] = [1, 30 * 86_400].map(Duration::from_secs);
        assert_eq!(idle_catch_up_step(second, second), second);
        assert_eq!(idle_catch_up_step(second * 30, second), IDLE_STEP_SHORT);
        assert_eq!(idle_catch_up_step(second * 3600, TICK), IDLE_STEP_SHORT);
        assert_eq!(idle_catch_up_step(second * 3600, second), IDLE_STEP);
        let mut late = month;
        let steps = std::iter::from_fn(|| {
            late -= idle_catch_up_step(late, second);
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
    fn calibration_phase_begins_when_guest_enables_paging() {
        const SECOND: u64 = 1_000_000_000;
        let mut phase = BootPhase::default();
        for (now, has_paging, is_calibrating) in [
            (1_000, false, false),
            (5 * SECOND, false, false),
            (5 * SECOND + 1, true, true),
            (5 * SECOND + CALIBRATION_NS, true, true),
            (5 * SECOND + CALIBRATION_NS + 1, true, false),
            // A later BIOS call does not restart the calibration phase.
            (7 * SECOND, false, false),
            (7 * SECOND + 1, true, false),
        ] {
            phase.update(now, has_paging);
            assert_eq!(phase.is_calibrating(), is_calibrating, "{now}");
        }
        let mut restored = BootPhase::default();
        restored.update(SECOND, true);
        assert!(!restored.is_calibrating());
    }

    #[test]
    fn interrupted_sleep_advances_guest_time_proportionally() {
        let [requested, wait] = [4, 8].map(Duration::from_secs);
        assert_eq!(prorate_ns(requested, wait, wait), 4_000_000_000);
        assert_eq!(prorate_ns(requested, wait / 4, wait), 1_000_000_000);
        assert_eq!(prorate_ns(requested, Duration::ZERO, Duration::ZERO), 0);
    }
}
