//! Orders runs of register operations by their zones, which are time intervals.
//!
//! A run has a forward zone if its earliest return precedes its latest invocation. The register
//! must then hold the run's values for that whole interval. Otherwise all operations of the run
//! overlap, and the run needs only one instant within the overlap, which is its backward zone. The
//! runs can be ordered if and only if no two forward zones overlap, and no backward zone lies
//! within a forward one.

use crate::Operation;

/// Operations that must follow each other without another value in between.
#[derive(Debug)]
pub(crate) struct Run {
    order: Vec<usize>,
    first_return: i128,
    last_invocation: i128,
}

impl Default for Run {
    fn default() -> Self {
        Self {
            order: Vec::new(),
            first_return: i128::MAX,
            last_invocation: i128::MIN,
        }
    }
}

impl Run {
    /// Adds the initial value, as if written before time 0.
    pub(crate) fn add_initial(&mut self) {
        (self.first_return, self.last_invocation) = (-1, -1);
    }

    /// Appends an operation. Returns `None` if that violates real-time order.
    pub(crate) fn add<I, O>(&mut self, index: usize, operation: &Operation<I, O>) -> Option<()> {
        let returned = operation.returned().map_or(i128::MAX, i128::from);
        if returned < self.last_invocation {
            return None;
        }
        self.order.push(index);
        self.first_return = self.first_return.min(returned);
        self.last_invocation = self.last_invocation.max(operation.invoked.into());
        Some(())
    }

    fn zone(&self) -> Zone {
        if self.first_return < self.last_invocation {
            Zone::Forward(self.first_return, self.last_invocation)
        } else {
            Zone::Backward(self.last_invocation, self.first_return)
        }
    }
}

/// A run's time interval.
#[derive(Clone, Copy, Debug)]
enum Zone {
    Forward(i128, i128),
    Backward(i128, i128),
}

/// All operations of the runs in order, if their zones allow one.
pub(crate) fn order_runs(runs: Vec<Run>) -> Option<Vec<usize>> {
    let mut forward: Vec<_> = runs.iter().filter_map(forward_zone).collect();
    forward.sort_unstable();
    if forward.windows(2).any(|pair| pair[1].0 < pair[0].1) {
        return None;
    }
    let mut placed = Vec::with_capacity(runs.len());
    for run in runs {
        placed.push((zone_sort_key(run.zone(), &forward)?, run));
    }
    placed.sort_by_key(|(place, _)| *place);
    let runs = placed.into_iter();
    Some(runs.flat_map(|(_, run)| run.order).collect())
}

fn forward_zone(run: &Run) -> Option<(i128, i128)> {
    match run.zone() {
        Zone::Forward(from, to) => Some((from, to)),
        Zone::Backward(..) => None,
    }
}

/// A run's sort key: its start time, with backward zones before a forward zone that starts at the
/// same time. `None` if it lies within a forward zone.
fn zone_sort_key(zone: Zone, forward: &[(i128, i128)]) -> Option<(i128, bool)> {
    let (from, to) = match zone {
        Zone::Forward(from, _) => return Some((from, true)),
        Zone::Backward(from, to) => (from, to),
    };
    let before = forward.partition_point(|zone| zone.0 < from);
    let around = before.checked_sub(1).map(|place| forward[place]);
    match around.filter(|zone| from < zone.1) {
        Some(zone) if to < zone.1 => None,
        Some(zone) => Some((zone.1, false)),
        None => Some((from, false)),
    }
}
