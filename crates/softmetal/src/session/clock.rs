//! Sets the guest's time of day before its command starts. Shared files get their timestamps from
//! the host, and Linux reads only whole seconds from the RTC.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use linux_guests::initramfs::Streams;
use machine::Engine;

use super::Session;
use crate::config::{CpuArgs, NS_PER_INSTRUCTION};

/// Keeps the guest ahead despite the error of the exchange: `make` warns of future timestamps.
const MARGIN: Duration = Duration::from_millis(10);

/// The progress of the exchange on the control port.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClockSync {
    AwaitsRequest,
    /// The guest was told a whole second, which began at this instant.
    AwaitsAnswer(Instant),
    Done,
}

impl Session {
    pub(super) fn begin_clock_sync(&self) -> ClockSync {
        match self.directories().next() {
            Some(_) => ClockSync::AwaitsRequest,
            None => ClockSync::Done,
        }
    }

    /// Handles the guest's messages from the time slice that began at guest time `slice_start`.
    pub(super) fn sync_clock(&mut self, sync: &mut ClockSync, slice_start: u64, cpu: &CpuArgs) {
        match (*sync, &mut self.engine) {
            (ClockSync::AwaitsRequest, Engine::Dbt(engine))
                if self.status.wants_time() && cpu.ns_per_instruction == NS_PER_INSTRUCTION =>
            {
                // Catching up during the exchange would hide when the guest has set its clock.
                engine.resume(&self.board);
                let now = time_of_day();
                let fraction = Duration::new(0, now.subsec_nanos());
                let began = Instant::now().checked_sub(fraction);
                *sync = began.map_or(ClockSync::Done, ClockSync::AwaitsAnswer);
                self.send_request(&now.as_secs().to_string());
            }
            (ClockSync::AwaitsRequest, _) if self.status.wants_time() => {
                self.send_request(Streams::NO_TIME);
                *sync = ClockSync::Done;
            }
            (ClockSync::AwaitsAnswer(began), Engine::Dbt(engine)) if self.status.has_set_time() => {
                let now = Duration::from_nanos(slice_start) + began.elapsed();
                engine.track_host_clock(&mut self.board, now);
                self.board.set_time_of_day(time_of_day());
                *sync = ClockSync::Done;
            }
            (ClockSync::AwaitsAnswer(_), Engine::Dbt(engine)) => engine.resume(&self.board),
            _ => {}
        }
    }
}

fn time_of_day() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default() + MARGIN
}
