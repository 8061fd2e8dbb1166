//! Interrupt causes, masks, and moderation timers (manual, 3.2.7, 3.4.3 and 13.4.17 to 13.4.21).

use crate::counters::InterruptCounters;
use crate::registers::{ICR_RXT0, ICR_TXDW};

/// Saved state of the interrupt logic. Times are in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct InterruptState {
    /// Pending interrupt causes (ICR).
    pub icr: u32,
    /// Enabled interrupt causes (IMS).
    pub ims: u32,
    /// The level of INTA#.
    pub line: bool,
    /// The earliest time at which interrupt throttling (ITR) allows the next interrupt.
    pub throttled_until: u64,
    /// Deadline of the receive delay timer (RDTR), which each frame restarts.
    pub receive_packet: Option<u64>,
    /// Deadline of the absolute receive delay timer (RADV), which the first frame starts.
    pub receive_absolute: Option<u64>,
    /// Deadline of the transmit delay timer (TIDV), which each descriptor restarts.
    pub transmit_packet: Option<u64>,
    /// Deadline of the absolute transmit delay timer (TADV), which the first descriptor starts.
    pub transmit_absolute: Option<u64>,
}

/// The interrupt delay settings of one direction, in units of 1.024 us.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delay {
    /// The per-packet delay (RDTR or TIDV). 0 disables delays.
    pub(crate) packet: u32,
    /// The maximum total delay (RADV or TADV). 0 means unlimited.
    pub(crate) absolute: u32,
}

/// Selects the ring and the delay timers for receiving or for transmitting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Receive,
    Transmit,
}

impl InterruptState {
    pub(crate) fn raise(&mut self, causes: u32) {
        self.icr |= causes;
    }

    /// Returns the pending interrupt causes and clears them (manual, 13.4.17).
    pub(crate) fn read_icr(&mut self) -> u32 {
        std::mem::take(&mut self.icr)
    }

    /// Starts the delay timers for a completed descriptor. If no delay is configured, raises the
    /// interrupt cause immediately.
    pub(crate) fn schedule_interrupt(
        &mut self,
        direction: Direction,
        delay: Delay,
        now: u64,
        counters: &mut InterruptCounters,
    ) {
        if delay.packet == 0 {
            return self.expire(direction);
        }
        counters.delayed += 1;
        let after = |units: u32| now.saturating_add(u64::from(units) * DELAY_UNIT_NS);
        let (packet, absolute) = self.timers(direction);
        *packet = Some(after(delay.packet));
        if delay.absolute != 0 {
            // The absolute timer is never restarted, which bounds the delay under continuous
            // traffic.
            absolute.get_or_insert(after(delay.absolute));
        }
    }

    /// Stops the direction's delay timers and raises its interrupt cause.
    pub(crate) fn expire(&mut self, direction: Direction) {
        let (packet, absolute) = self.timers(direction);
        *packet = None;
        *absolute = None;
        self.raise(match direction {
            Direction::Receive => ICR_RXT0,
            Direction::Transmit => ICR_TXDW,
        });
    }

    /// Returns whether a delay timer is running for `direction`.
    pub(crate) fn is_delayed(&mut self, direction: Direction) -> bool {
        self.timers(direction).0.is_some()
    }

    fn timers(&mut self, direction: Direction) -> (&mut Option<u64>, &mut Option<u64>) {
        match direction {
            Direction::Receive => (&mut self.receive_packet, &mut self.receive_absolute),
            Direction::Transmit => (&mut self.transmit_packet, &mut self.transmit_absolute),
        }
    }

    pub(crate) fn advance(&mut self, now: u64) {
        for direction in [Direction::Receive, Direction::Transmit] {
            let (packet, absolute) = self.timers(direction);
            if [*packet, *absolute]
                .into_iter()
                .flatten()
                .any(|at| at <= now)
            {
                self.expire(direction);
            }
        }
    }

    /// Updates INTA# according to the causes. `interval` is ITR, in units of 256 ns.
    pub(crate) fn update_irq(&mut self, interval: u32, now: u64, counters: &mut InterruptCounters) {
        let is_pending = self.icr & self.ims != 0;
        if !is_pending {
            self.line = false;
        } else if !self.line && now >= self.throttled_until {
            self.line = true;
            counters.raised += 1;
            let interval = u64::from(interval) * ITR_UNIT_NS;
            self.throttled_until = now.saturating_add(interval);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        // An interrupt that is pending but throttled needs a timer to assert the line later.
        let is_throttled = !self.line && self.icr & self.ims != 0;
        let timers = [
            self.receive_packet,
            self.receive_absolute,
            self.transmit_packet,
            self.transmit_absolute,
            is_throttled.then_some(self.throttled_until),
        ];
        timers.into_iter().flatten().min()
    }

    pub(crate) fn is_valid(&self, causes: u32) -> bool {
        (self.icr | self.ims) & !causes == 0
            && (!self.line || self.icr & self.ims != 0)
            && (self.receive_absolute.is_none() || self.receive_packet.is_some())
            && (self.transmit_absolute.is_none() || self.transmit_packet.is_some())
    }
}

/// The unit of the interrupt delay registers (manual, 13.4.30).
const DELAY_UNIT_NS: u64 = 1_024;
/// The unit of the interrupt throttling register (manual, 13.4.18).
const ITR_UNIT_NS: u64 = 256;
