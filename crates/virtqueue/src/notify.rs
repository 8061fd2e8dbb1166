//! Deciding whether to notify the peer, for both sides and both layouts.

/// Whether the peer must be notified after chains have been published.
#[must_use = "a notification that is due and not sent stalls the queue"]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Notify {
    /// No new chains were published, so no notification is needed.
    Idle,
    /// Notify the peer: an interrupt to the driver, or a kick to the device.
    Send,
    /// The peer has suppressed notifications.
    Suppressed(Suppression),
}

/// Why a notification is suppressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Suppression {
    /// The peer has set `VIRTQ_AVAIL_F_NO_INTERRUPT`, `VIRTQ_USED_F_NO_NOTIFY` or
    /// `RING_EVENT_FLAGS_DISABLE`.
    Flag,
    /// The position that the peer is waiting for has not been reached.
    Event,
}

/// Whether entries are pending after notifications were enabled.
#[must_use = "entries that came before notifications were on cause none"]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Pending {
    /// No entries are pending: the next entry will cause a notification. It is safe to sleep.
    None,
    /// Entries are already pending and might never cause a notification. Process the queue again
    /// before sleeping.
    More,
}

/// Number of notifications that one side sent and suppressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NotifyCounters {
    /// Notifications that were sent.
    pub sent: u64,
    /// Notifications suppressed by the peer's flag.
    pub by_flag: u64,
    /// Notifications suppressed by the peer's event index.
    pub by_event: u64,
}

impl Notify {
    /// Returns whether a notification must be sent.
    #[must_use]
    pub fn is_due(self) -> bool {
        self == Self::Send
    }

    /// Combines the decisions about two publications.
    #[inline(always)]
    pub(crate) fn or(self, later: Self) -> Self {
        match self.is_due() || later == Self::Idle {
            true => self,
            false => later,
        }
    }
}

impl NotifyCounters {
    #[inline]
    pub(crate) fn count(&mut self, notify: Notify) -> Notify {
        match notify {
            Notify::Idle => {}
            Notify::Send => self.sent += 1,
            Notify::Suppressed(Suppression::Flag) => self.by_flag += 1,
            Notify::Suppressed(Suppression::Event) => self.by_event += 1,
        }
        notify
    }
}

/// Returns whether the event index `event` is in the newly published range `old..new`.
///
/// The peer must be notified when the entry at `event` is written (virtio 1.3, 2.7.7.2 and 2.7.10).
/// That entry may be in the middle of a batch, so checking only the newest entry is not enough.
#[inline(always)]
pub(crate) fn need_event(event: u16, old: u16, new: u16) -> bool {
    // Tests `old <= event < new` modulo 2^16.
    new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old)
}

/// Decides whether to notify a peer that uses an event index.
#[inline(always)]
pub(crate) fn decide_by_event_index(passed: bool) -> Notify {
    if passed {
        Notify::Send
    } else {
        Notify::Suppressed(Suppression::Event)
    }
}

/// Decides whether to notify a peer that uses a suppression flag.
#[inline(always)]
pub(crate) fn decide_by_flag(suppressed: bool) -> Notify {
    if suppressed {
        Notify::Suppressed(Suppression::Flag)
    } else {
        Notify::Send
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_index_triggers_only_within_range() {
        for old in [0, 1, 7, 0x7fff, 0xfff0, 0xffff_u16] {
            for count in 0..20 {
                let new = old.wrapping_add(count);
                for event in 0..=u16::MAX {
                    let written = (0..count).any(|i| old.wrapping_add(i) == event);
                    assert_eq!(need_event(event, old, new), written, "{event} {old} {new}");
                }
            }
        }
    }
}
