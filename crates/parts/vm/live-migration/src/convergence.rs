//! Decides whether another round of copying is worthwhile: a pure function of the last round's
//! results.

use crate::{Config, PostCopy};

/// One pre-copy round, which copies all memory or the pages dirtied since the previous round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Round {
    /// The round's number, from 1. The last round runs while the guest is paused.
    pub number: u32,
    /// Number of pages sent.
    pub pages: u64,
    /// The size of the sent pages in bytes on the wire.
    pub bytes: u64,
    /// The round's duration, in nanoseconds.
    pub time: u64,
    /// Number of pages that the guest has written since, and that must be sent again.
    pub left: u64,
    /// The predicted downtime if the guest moved now, in nanoseconds. For the last round, this is
    /// the downtime that the source measured.
    pub downtime: u64,
}

/// The decision after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Continue,
    /// Continue, with the guest throttled by this many thousandths.
    Throttle(u16),
    /// Pause the guest, and send the rest before it runs again.
    StopAndCopy,
    /// Switch to post-copy: pause and move the guest, then send the remaining pages.
    PostCopy,
    /// The downtime would exceed its maximum.
    Fail,
}

/// The time to send `pages` at the speed of the round, in nanoseconds.
///
/// The estimate uses the round's average encoded page size, which accounts for zero and compressed
/// pages. The first round is not representative, because it includes pages that the guest never
/// writes, so the full page size is used there.
fn sending_time(round: &Round, page_size: u32, pages: u64) -> u64 {
    let length = match round.number {
        0 | 1 => u128::from(page_size),
        _ => u128::from(round.bytes / round.pages.max(1)),
    };
    let time = u128::from(pages) * length * u128::from(round.time) / u128::from(round.bytes.max(1));
    u64::try_from(time).unwrap_or(u64::MAX)
}

/// Predicts the downtime as the time to send the remaining pages at the last round's speed, plus
/// the device time and the message round trips.
pub(crate) fn predict_downtime(
    config: &Config,
    round: &Round,
    page_size: u32,
    round_trip: u64,
) -> u64 {
    sending_time(round, page_size, round.left)
        .saturating_add(config.device_time)
        .saturating_add(round_trip * 3 / 2)
}

/// Decides what to do after a round. Its `left` and `downtime` fields must already be set.
pub(crate) fn decide(config: &Config, round: &Round, throttle: u16) -> Decision {
    if round.downtime < config.downtime_goal && config.post_copy != PostCopy::Always {
        return Decision::StopAndCopy;
    }
    // Pre-copy is stuck if a round leaves nearly as many dirty pages as it sent, because the next
    // round will do the same.
    let stuck = round.number > 1 && round.left >= round.pages / 4 * 3;
    if round.number < config.live_rounds {
        if !stuck {
            return Decision::Continue;
        }
        if config.throttle_step > 0 && throttle < config.throttle_max {
            let more = throttle.saturating_add(config.throttle_step);
            return Decision::Throttle(more.min(config.throttle_max));
        }
        if config.post_copy == PostCopy::Never {
            return Decision::Continue;
        }
    }
    match config.post_copy {
        PostCopy::Always | PostCopy::WhenNeeded => Decision::PostCopy,
        PostCopy::Never if round.downtime > config.downtime_max => Decision::Fail,
        PostCopy::Never => Decision::StopAndCopy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Builds a round that sent `pages` pages of 4 KiB at 1000 pages per millisecond, while the
    /// guest dirtied `left` pages.
    fn round(config: &Config, number: u32, pages: u64, left: u64) -> Round {
        let mut round = Round {
            number,
            pages,
            bytes: pages * 4096,
            time: pages * MS / 1000,
            left,
            downtime: 0,
        };
        round.downtime = predict_downtime(config, &round, 4096, 2 * MS);
        round
    }

    #[test]
    fn downtime_sums_pages_devices_and_round_trips() {
        let config = Config::PRE_COPY;
        assert_eq!(
            round(&config, 2, 9000, 7000).downtime,
            7 * MS + 2 * MS + 3 * MS
        );
        assert_eq!(round(&config, 1, 0, 7000).downtime, 5 * MS);
    }

    #[test]
    fn pre_copy_rounds_continue_while_dirty_set_shrinks() {
        let mut config = Config::AUTOMATIC;
        let after = |config: &Config, number, pages, left, throttle| {
            decide(config, &round(config, number, pages, left), throttle)
        };
        assert_eq!(after(&config, 1, 250_000, 40_000, 0), Decision::StopAndCopy);
        assert_eq!(after(&config, 1, 250_000, 100_000, 0), Decision::Continue);
        assert_eq!(after(&config, 2, 100_000, 70_000, 0), Decision::Continue);
        assert_eq!(after(&config, 2, 100_000, 75_000, 0), Decision::PostCopy);
        assert_eq!(after(&config, 30, 100_000, 70_000, 0), Decision::PostCopy);

        config.throttle_step = 600;
        assert_eq!(
            after(&config, 2, 100_000, 75_000, 0),
            Decision::Throttle(600)
        );
        assert_eq!(
            after(&config, 2, 100_000, 75_000, 600),
            Decision::Throttle(990)
        );
        assert_eq!(after(&config, 2, 100_000, 75_000, 990), Decision::PostCopy);

        config = Config::PRE_COPY;
        assert_eq!(after(&config, 29, 100_000, 100_000, 0), Decision::Continue);
        assert_eq!(
            after(&config, 30, 100_000, 100_000, 0),
            Decision::StopAndCopy
        );
        config.downtime_max = 100 * MS;
        assert_eq!(after(&config, 30, 100_000, 100_000, 0), Decision::Fail);
        assert_eq!(after(&Config::HYBRID, 1, 100_000, 1, 0), Decision::PostCopy);
    }
}
