//! Selects the snapshots of a run to keep, and plans how to reach any position.

use std::iter;

use crate::pos::Pos;

/// How many snapshots to keep, and how far apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Spacing {
    /// Maximum number of snapshots; at least 16.
    pub limit: usize,
    /// Number of instructions between two snapshots in normal execution, for instance those of 80
    /// ms.
    pub ticks: u64,
    /// Number of snapshot intervals before the current position within which all snapshots are
    /// kept.
    pub dense: u64,
    /// The maximum number of instructions between the position that [`Timeline::go`] reaches and
    /// the nearest earlier snapshot. This is the cost of the next step backwards. It can be
    /// slightly higher if `limit` leaves no room for that snapshot.
    pub step: u64,
}

impl Spacing {
    /// Returns the default spacing: 40 snapshots, of which the last 24 are `ticks` apart, and a
    /// `step` of 10,000 instructions.
    #[must_use]
    pub fn every(ticks: u64) -> Self {
        Self {
            limit: 40,
            ticks,
            dense: 24,
            step: 10_000,
        }
    }

    /// Returns the maximum number of instructions that should have to be replayed to reach a
    /// position at `distance` from the current one.
    fn max_replay_length(&self, distance: u64) -> u64 {
        let dense = self.ticks.saturating_mul(self.dense);
        if distance < self.ticks {
            self.step.min(self.ticks).max(distance)
        } else if distance <= dense {
            self.ticks
        } else {
            distance
        }
    }
}

/// The snapshots of a run; `I` identifies a snapshot for the machine.
///
/// Recent snapshots are close together, older ones further apart. With [`Spacing::every`] and a run
/// of up to 45,000 intervals, reaching a position in the last 24 intervals replays at most one
/// interval. Reaching any other replays at most 1.5 times its distance from the current position.
/// In longer runs this factor grows to 2.
///
/// ```rust
/// use vm_replay::{Pos, Spacing, Timeline};
///
/// let mut timeline = Timeline::new(Spacing::every(40_000_000));
/// let mut pos = Pos::default();
/// for snapshot in 0..100 {
///     let dropped = timeline.add(pos, snapshot);
///     assert_eq!(dropped.is_some(), snapshot >= 40);
///     pos = Pos::at(timeline.next_at(pos), 0);
/// }
/// let plan = timeline.go(Pos::at(3_900_000_123, 0)).expect("the first one is never dropped");
/// assert_eq!((plan.restore, plan.from.ticks), (97, 3_880_000_000));
/// // Snapshots on the way make the next step back short.
/// assert_eq!(plan.keep_at.last(), Some(&3_899_990_123));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Timeline<I> {
    spacing: Spacing,
    /// The snapshots in order, with at most one per position.
    kept: Vec<(Pos, I)>,
    /// The current position.
    present: u64,
}

/// How to reach a position.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Plan<I> {
    /// The snapshot to restore.
    pub restore: I,
    /// The position of the snapshot to restore.
    pub from: Pos,
    /// The position to run to.
    pub run_to: Pos,
    /// The instruction counts at which to take snapshots while replaying, in order, so that
    /// subsequent backward steps are cheap. These snapshots are optional, and may be taken slightly
    /// earlier or later.
    pub keep_at: Vec<u64>,
}

impl<I: Clone> Timeline<I> {
    /// Creates an empty timeline. First add a snapshot of the run's start, which is never dropped.
    ///
    /// # Panics
    ///
    /// If a distance is zero, or the limit is below 16.
    #[must_use]
    pub fn new(spacing: Spacing) -> Self {
        assert!(spacing.ticks > 0 && spacing.step > 0, "snapshots lie apart");
        assert!(spacing.limit >= 16, "there is no choice between so few");
        Self {
            spacing,
            kept: Vec::new(),
            present: 0,
        }
    }

    /// Returns the instruction count for the next snapshot in normal execution from `pos`: a
    /// multiple of [`Spacing::ticks`].
    #[must_use]
    pub fn next_at(&self, pos: Pos) -> u64 {
        let next = (pos.ticks / self.spacing.ticks).saturating_add(1);
        next.saturating_mul(self.spacing.ticks)
    }

    /// Adds a snapshot taken at `pos`. Returns the snapshot to drop, if there are too many now or
    /// there already was one at `pos`.
    #[must_use]
    pub fn add(&mut self, pos: Pos, snapshot: I) -> Option<I> {
        self.present = self.present.max(pos.ticks);
        match self.kept.binary_search_by_key(&pos, |(pos, _)| *pos) {
            Ok(index) => Some(std::mem::replace(&mut self.kept[index].1, snapshot)),
            Err(index) => {
                self.kept.insert(index, (pos, snapshot));
                (self.kept.len() > self.spacing.limit).then(|| self.evict_one())
            }
        }
    }

    /// Plans a seek to `target`: the snapshot to restore, and how far to replay. `target` becomes
    /// the current position. Returns `None` if no snapshot precedes it.
    pub fn go(&mut self, target: Pos) -> Option<Plan<I>> {
        let after = self.kept.partition_point(|(pos, _)| *pos <= target);
        let (from, restore) = self.kept.get(after.checked_sub(1)?)?.clone();
        self.present = target.ticks;
        Some(Plan {
            restore,
            from,
            run_to: target,
            keep_at: self.intermediate_snapshots(from.ticks, target.ticks),
        })
    }

    /// Removes the snapshots after `pos`, since the run will diverge there. Returns them, so that
    /// they can be dropped.
    #[must_use]
    pub fn forget_after(&mut self, pos: Pos) -> Vec<I> {
        self.present = self.present.min(pos.ticks);
        let after = self.kept.partition_point(|(kept, _)| *kept <= pos);
        let forgotten = self.kept.drain(after..);
        forgotten.map(|(_, snapshot)| snapshot).collect()
    }

    /// All snapshots, in order.
    pub fn kept(&self) -> impl ExactSizeIterator<Item = (Pos, &I)> {
        self.kept.iter().map(|(pos, snapshot)| (*pos, snapshot))
    }

    /// Returns the positions at which to take snapshots during a seek. Their spacing grows with the
    /// distance from the current position.
    fn intermediate_snapshots(&self, from: u64, to: u64) -> Vec<u64> {
        let Spacing {
            ticks, dense, step, ..
        } = self.spacing;
        let near = iter::successors(Some(step), |back| back.checked_mul(4));
        let near = near.take_while(|back| *back < ticks);
        let near = near.map(|back| to.saturating_sub(back));
        // For larger distances, use the same snapshot positions as normal execution.
        let doubled = iter::successors(Some(dense.max(1)), |back| back.checked_mul(2));
        let far = (0..dense).chain(doubled.take_while(|back| *back <= to / ticks));
        let far = far.map(|back| (to / ticks).saturating_sub(back) * ticks);
        let all = near.chain(far);
        let mut points: Vec<_> = all.filter(|point| (from + 1..to).contains(point)).collect();
        points.sort_unstable();
        points.dedup();
        points
    }

    /// Drops the least useful snapshot: the one whose neighbours are closest together, relative to
    /// their distance from the current position.
    fn evict_one(&mut self) -> I {
        let cost = |index: usize| {
            let before = self.kept[index - 1].0.ticks;
            let after = self.kept.get(index + 1);
            let after = after.map_or(self.present, |(pos, _)| pos.ticks).max(before);
            let distance = if self.present > after {
                self.present - after
            } else {
                before.saturating_sub(self.present)
            };
            // Scale the ratio by 1024, to avoid floating-point numbers.
            u128::from(after - before) * 1024 / u128::from(self.spacing.max_replay_length(distance))
        };
        // Never drop the first snapshot, because every position can be reached from it.
        let least = (1..self.kept.len()).min_by_key(|&index| cost(index));
        self.kept.remove(least.expect("there are more than 16")).1
    }
}
