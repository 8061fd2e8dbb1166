//! Places failed compare-and-sets in a linearization, at points where their comparison fails.

use std::ops::Range;

use crate::Operation;

/// A failed compare-and-set, with the ID of its expected value if that was ever written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedCas {
    pub(crate) index: usize,
    pub(crate) expected: Option<usize>,
}

/// Inserts the operations in `failed_cas` into `order`, a legal linearization. `held` returns, for
/// each value, the range of positions in which that value is current. Returns `None` if some
/// operation has no legal position, although it might have one in another order.
pub(crate) fn insert<I, O>(
    operations: &[Operation<I, O>],
    order: Vec<usize>,
    mut failed_cas: Vec<FailedCas>,
    held: impl FnOnce(&[usize]) -> Vec<Range<usize>>,
) -> Option<Vec<usize>> {
    if failed_cas.is_empty() {
        return Some(order);
    }
    let held = held(&order);
    let span = |index: usize| {
        let operation = &operations[index];
        (operation.invoked, operation.returned().unwrap_or(u64::MAX))
    };
    let (invoked_before, returned_after) = time_bounds(order.iter().map(|index| span(*index)));
    failed_cas.sort_by_key(|refusal| span(refusal.index).0);
    let mut placed: Vec<(usize, usize)> = Vec::with_capacity(failed_cas.len());
    // Place each operation at the earliest position that real-time order allows, which leaves the
    // most room for the others.
    let mut returning = Vec::from_iter(0..failed_cas.len());
    returning.sort_by_key(|position| span(failed_cas[*position].index).1);
    let (mut returned, mut first) = (returning.into_iter().peekable(), 0);
    for FailedCas { index, expected } in failed_cas {
        let (from, to) = span(index);
        while let Some(&earlier) = returned.peek()
            && let Some(&(position, of)) = placed.get(earlier)
            && span(of).1 < from
        {
            first = first.max(position);
            returned.next();
        }
        let mut position = returned_after
            .partition_point(|time| *time < from)
            .max(first);
        if let Some(held) = expected.map(|number| &held[number])
            && held.contains(&position)
        {
            position = held.end;
        }
        if position >= invoked_before.partition_point(|time| *time <= to) {
            return None;
        }
        placed.push((position, index));
    }
    Some(merge_placed(order, placed))
}

/// For each position in an order, the latest invocation before it and the earliest return after it.
fn time_bounds(order: impl DoubleEndedIterator<Item = (u64, u64)> + Clone) -> (Vec<u64>, Vec<u64>) {
    let latest = order.clone().scan(0, |latest, (invoked, _)| {
        *latest = invoked.max(*latest);
        Some(*latest)
    });
    let earliest = order.rev().scan(u64::MAX, |earliest, (_, returned)| {
        *earliest = returned.min(*earliest);
        Some(*earliest)
    });
    let before = [0].into_iter().chain(latest).collect();
    let mut after: Vec<_> = [u64::MAX].into_iter().chain(earliest).collect();
    after.reverse();
    (before, after)
}

/// Merges `placed` into `order`, breaking ties by invocation time.
fn merge_placed(order: Vec<usize>, mut placed: Vec<(usize, usize)>) -> Vec<usize> {
    placed.sort_by_key(|(position, _)| *position);
    let mut merged = Vec::with_capacity(order.len() + placed.len());
    let mut placed = placed.into_iter().peekable();
    for (position, index) in order.into_iter().enumerate() {
        while let Some((_, refused)) = placed.next_if(|(before, _)| *before <= position) {
            merged.push(refused);
        }
        merged.push(index);
    }
    merged.extend(placed.map(|(_, refused)| refused));
    merged
}
