//! What a device can tell the library about a round, and learn from it.

/// One turn of the library's loop on one queue. It ends when the queue is empty, when the device is
/// not ready, or at its limit.
#[derive(Debug)]
pub struct Round {
    pub(crate) queue: u16,
    pub(crate) now: u64,
    /// How many more requests the device gets.
    pub(crate) limit: u32,
    /// Whether the device has set the limit.
    pub(crate) is_limited: bool,
    pub(crate) reads_tables: bool,
    pub(crate) has_requests_left: bool,
    #[doc(hidden)]
    pub timing: Timing,
}

/// The choices with which softmetal's own devices decide when the driver is notified. Recordings of
/// VMs depend on them, and a device that makes one is responsible for its consequence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Kicks are not disabled. After a restore, `wants` must name a queue that has requests left.
    pub leaves_kicks: bool,
    /// Kicks stay disabled after a round that has taken new requests.
    pub polls: bool,
    /// Postponed requests are not offered in this round.
    pub skips_postponed: bool,
    /// Completions are published without an interrupt, until a round `checks_interrupt`.
    pub delays_interrupt: bool,
    /// The round first sends an interrupt that was delayed, if the driver still waits for it.
    pub checks_interrupt: bool,
    /// At the end: whether kicks are enabled.
    pub has_kicks_enabled: bool,
    /// At the end: whether completions were published with a delayed interrupt.
    pub owes_interrupt: bool,
    /// At the end: whether the queue has postponed requests.
    pub has_postponed: bool,
}

impl Round {
    #[inline(always)]
    pub(crate) fn new(queue: u16, now: u64, size: u16) -> Self {
        Self {
            queue,
            now,
            limit: size.into(),
            is_limited: false,
            reads_tables: false,
            has_requests_left: false,
            timing: Timing::default(),
        }
    }

    /// Allows another ring of requests after a publication, unless the device has set a limit.
    /// Nothing more is published until the end, so a correct driver cannot exceed that.
    pub(crate) fn renew_limit(&mut self, size: u16) {
        if !self.is_limited {
            self.limit = size.into();
        }
    }

    /// Returns the index of the queue.
    #[must_use]
    pub fn queue(&self) -> u16 {
        self.queue
    }

    /// Returns the transport's time in nanoseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Ends the round after at most `requests` further requests, so that the driver and the other
    /// queues need not wait for a whole ring. Another round follows for the rest.
    pub fn set_limit(&mut self, requests: u16) {
        self.limit = self.limit.min(requests.into());
        self.is_limited = true;
    }

    /// Returns whether the round has ended at its limit, with requests still in the queue.
    #[must_use]
    pub fn has_requests_left(&self) -> bool {
        self.has_requests_left
    }

    /// Calls [`treat_tables_as_readable`](crate::DeviceQueue::treat_tables_as_readable) on the
    /// queue. A network device does this in `begin_round` for its transmit queues.
    pub fn treat_tables_as_readable(&mut self) {
        self.reads_tables = true;
    }
}
