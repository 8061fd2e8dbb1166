//! The combined watermark of several inputs.

use std::ops::Range;

use chandy_lamport::Channel;

use crate::time::IDLE;
use crate::{TaskError, Time};

/// Combines the watermarks of a task's inputs by taking the minimum over the inputs that are not
/// idle.
#[derive(Clone, Debug)]
pub(crate) struct Watermarks {
    inputs: Vec<Input>,
    /// Divides the inputs into those that become idle only together. Most groups have one input.
    groups: Vec<Range<Channel>>,
    /// The last emitted watermark, not counting the idle and end-of-input markers.
    current: Time,
    /// The combined state of all inputs after the last update.
    emitted: State,
}

#[derive(Clone, Copy, Debug)]
struct Input {
    time: Time,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Active,
    Idle,
    Ended,
}

impl Watermarks {
    pub(crate) fn new(groups: Vec<Range<Channel>>) -> Self {
        let inputs = groups.last().map_or(0, |group| group.end);
        let input = Input {
            time: 0,
            state: State::Active,
        };
        Self {
            inputs: vec![input; inputs],
            groups,
            current: 0,
            emitted: State::Active,
        }
    }

    /// Updates the watermark of one input, and returns up to two watermarks to emit. A new combined
    /// time comes first, followed by any idle or end-of-input marker.
    pub(crate) fn advance(&mut self, input: Channel, time: Time) -> impl Iterator<Item = Time> {
        let emitted = self.update_input(input, time).unwrap_or_default();
        emitted.into_iter().flatten()
    }

    fn update_input(&mut self, input: Channel, time: Time) -> Option<[Option<Time>; 2]> {
        let input = self.inputs.get_mut(input)?;
        input.state = match time {
            Time::MAX => State::Ended,
            IDLE => State::Idle,
            _ => State::Active,
        };
        if input.state == State::Active {
            input.time = input.time.max(time);
        }
        let all = self.inputs.iter().map(|input| input.state).min()?;
        let before = std::mem::replace(&mut self.emitted, all);
        if all == State::Ended {
            return Some([None, (before != all).then_some(Time::MAX)]);
        }
        let times = self.groups.iter().filter_map(|group| {
            let inputs = &self.inputs[group.clone()];
            let open = || inputs.iter().filter(|input| input.state != State::Ended);
            let counts = open().any(|input| input.state == all);
            open().map(|input| input.time).min().filter(|_| counts)
        });
        // If all inputs are idle, use the largest of their watermarks.
        let time = if all == State::Idle {
            times.max()?
        } else {
            times.min()?
        };
        let moved = time > self.current;
        self.current = self.current.max(time);
        let reactivated = all == State::Active && before != all;
        let idle = all == State::Idle && before != all;
        Some([
            (moved || reactivated).then_some(self.current),
            idle.then_some(IDLE),
        ])
    }

    /// Encodes each input's watermark, raised to at least the last emitted watermark. Whether an
    /// input has ended is not stored, because the input will signal its end again after a restore.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let times = self.inputs.iter().map(|input| input.time.max(self.current));
        times.flat_map(Time::to_le_bytes).collect()
    }

    /// Restores from the concatenated watermarks of one or more tasks, taking the minimum for each
    /// input. All inputs start at the overall minimum if the number of inputs does not match, or if
    /// an older snapshot stores a single watermark.
    pub(crate) fn restore(&mut self, bytes: &[u8]) -> Result<(), TaskError> {
        let times = decode_watermarks(bytes)?;
        self.current = times.iter().copied().min().unwrap_or(0);
        let inputs = self.inputs.len();
        let same = inputs > 0 && times.len().is_multiple_of(inputs);
        for (index, input) in self.inputs.iter_mut().enumerate() {
            let own = times.iter().skip(index).step_by(inputs).copied().min();
            input.time = own.filter(|_| same).unwrap_or(self.current);
        }
        Ok(())
    }
}

/// Adapts one task's stored watermarks to a task with `inputs` inputs. If the number of inputs has
/// changed, every input starts at the minimum of the stored watermarks.
pub(crate) fn adapt_watermarks(bytes: &[u8], inputs: usize) -> Result<Vec<u8>, TaskError> {
    if bytes.is_empty() || bytes.len() == inputs * size_of::<Time>() {
        return Ok(bytes.to_vec());
    }
    Ok(min_watermark(bytes)?.to_le_bytes().to_vec())
}

/// Resets stored watermarks that are later than `latest` to 0. Such watermarks stem from records
/// dated far in the future.
pub(crate) fn drop_future_watermarks(
    bytes: Vec<u8>,
    latest: Option<Time>,
) -> Result<Vec<u8>, TaskError> {
    let Some(latest) = latest else {
        return Ok(bytes);
    };
    let times = decode_watermarks(&bytes)?.into_iter();
    let times = times.map(|time| if time > latest { 0 } else { time });
    Ok(times.flat_map(Time::to_le_bytes).collect())
}

/// Returns the minimum of the watermarks in `bytes`, which has the format that
/// [`Watermarks::restore`] reads.
pub(crate) fn min_watermark(bytes: &[u8]) -> Result<Time, TaskError> {
    Ok(decode_watermarks(bytes)?.into_iter().min().unwrap_or(0))
}

fn decode_watermarks(bytes: &[u8]) -> Result<Vec<Time>, TaskError> {
    let (times, rest) = bytes.as_chunks();
    let times = times.iter().map(|time| match Time::from_le_bytes(*time) {
        // Older snapshots may contain the end-of-input watermark. Reset it to 0, because the source
        // may have grown since the snapshot.
        Time::MAX => 0,
        time => time,
    });
    rest.is_empty()
        .then(|| times.collect())
        .ok_or(TaskError::Snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: [Time; 0] = [];

    fn separate(inputs: usize) -> Watermarks {
        Watermarks::new((0..inputs).map(|input| input..input + 1).collect())
    }

    #[test]
    fn idle_input_holds_back_its_group_but_an_idle_group_holds_back_nothing() {
        let mut all = Watermarks::new(vec![0..2, 2..3]);
        let mut advance = |input, time| all.advance(input, time).collect::<Vec<_>>();
        assert_eq!(advance(2, 50), NOTHING);
        assert_eq!(advance(0, 10), NOTHING);
        assert_eq!(advance(1, 20), [10]);
        assert_eq!(advance(0, IDLE), NOTHING);
        assert_eq!(advance(1, 30), NOTHING);
        assert_eq!(advance(1, IDLE), [50]);
    }

    fn restored_watermarks(inputs: usize, times: &[Time]) -> Watermarks {
        let mut watermarks = separate(inputs);
        let bytes: Vec<_> = times.iter().copied().flat_map(Time::to_le_bytes).collect();
        watermarks.restore(&bytes).unwrap();
        watermarks
    }

    #[test]
    fn watermark_follows_slowest_active_input() {
        let mut all = separate(3);
        let mut advance = |input, time| all.advance(input, time).collect::<Vec<_>>();
        assert_eq!(advance(0, 25), NOTHING);
        assert_eq!(advance(1, 5), NOTHING);
        assert_eq!(advance(2, 9), [5]);
        assert_eq!(advance(1, IDLE), [9]);
        assert_eq!(advance(0, IDLE), NOTHING);
        assert_eq!(advance(2, IDLE), [25, IDLE]);
        assert_eq!(advance(1, 7), [25]);
        assert_eq!(advance(0, 30), NOTHING);
        assert_eq!(advance(1, Time::MAX), [30]);
        // The combined watermark is idle rather than ended, because one input is idle and may still
        // resume.
        assert_eq!(advance(0, Time::MAX), [IDLE]);
        assert_eq!(advance(2, Time::MAX), [Time::MAX]);
    }

    #[test]
    fn restore_keeps_per_input_watermarks() {
        let mut before = separate(2);
        before.advance(0, 25).for_each(drop);
        before.advance(1, 5).for_each(drop);
        let bytes = before.to_bytes();
        let mut after = separate(2);
        after.restore(&bytes).unwrap();
        assert!(after.advance(1, 30).eq([25]));
        // Restore the concatenated watermarks of two tasks that had the same inputs, and then
        // watermarks as an older release stored them.
        assert!(
            restored_watermarks(2, &[25, 5, 25, 5])
                .advance(1, 30)
                .eq([25])
        );
        assert!(restored_watermarks(2, &[5]).advance(1, 30).eq(NOTHING));
        assert!(restored_watermarks(3, &[5, 7]).advance(1, 30).eq(NOTHING));
        assert!(restored_watermarks(1, &[Time::MAX]).advance(0, 30).eq([30]));
    }
}
