//! Rounds without an event, for a device that may become ready without telling anyone.

/// The first and the longest wait, in nanoseconds.
pub(crate) const DELAY_MIN: u64 = 1_000_000;
const DELAY_MAX: u64 = 1_000_000_000;

/// The plan for the next retry. The wait doubles for as long as no request is served.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    next_at: Option<u64>,
    delay: u64,
}

impl Retries {
    pub(crate) fn next_at(&self) -> Option<u64> {
        self.next_at
    }

    /// Updates the plan after the queues have been served.
    pub(crate) fn schedule(&mut self, now: u64, has_progressed: bool, has_waiting: bool) {
        self.delay = match self.next_at.filter(|_| !has_progressed) {
            Some(at) if now < at => return,
            Some(_) => (2 * self.delay).min(DELAY_MAX),
            None => DELAY_MIN,
        };
        self.next_at = has_waiting.then(|| now.saturating_add(self.delay));
    }
}
