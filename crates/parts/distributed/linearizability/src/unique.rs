//! Decides register histories with unique written values, without a search.
//!
//! Follows Gibbons and Korach, "Testing shared memories", 1997, section 4: each value is current
//! during one interval. A successful compare-and-set chains two values, and each such chain forms a
//! [`Run`]. Runs are ordered by their zones. Failed compare-and-sets are then placed where a
//! different value is current.

use std::hash::Hash;

use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::failed_cas::{FailedCas, insert};
use crate::zones::{Run, order_runs};
use crate::{Operation, RegisterInput, RegisterOutput, Shortcut, Witness};

type RegisterOp<'a, V> = Operation<&'a RegisterInput<V>, &'a RegisterOutput<V>>;

/// Decides the history of a register that starts with `initial` in O(n log n), if no value is
/// written twice.
///
/// Reads and writes are always decided, and compare-and-sets nearly always.
/// [`Register`](crate::Register) uses this shortcut automatically.
pub(crate) fn unique_writes_after<'a, V: Eq + Hash>(
    initial: Option<&'a V>,
    operations: &'a [RegisterOp<'a, V>],
) -> Shortcut {
    let Some(mut values) = Values::from_unique_writes(initial, operations) else {
        return Shortcut::NotApplicable;
    };
    let failed_cas = values.record_responses();
    let order = failed_cas
        .as_ref()
        .and_then(|_| order_runs(values.build_runs()?));
    let (Some(failed_cas), Some(order)) = (failed_cas, order) else {
        return Shortcut::NotLinearizable;
    };
    match insert(operations, order, failed_cas, |order| {
        values.current_value_ranges(order)
    }) {
        Some(order) => Shortcut::Linearizable(Witness { order }),
        None => Shortcut::NotApplicable,
    }
}

/// A value's writer, its readers, and the value that replaced it by compare-and-set.
#[derive(Debug, Default)]
struct Value {
    /// The index of the operation that wrote the value; `None` for the initial value.
    writer: Option<usize>,
    reads: Vec<usize>,
    next: Option<usize>,
    /// Whether the value was certainly stored. An unobserved pending write may never take effect.
    certain: bool,
}

/// All written values, indexed by ID.
struct Values<'a, V> {
    operations: &'a [RegisterOp<'a, V>],
    numbers: FxHashMap<Option<&'a V>, usize>,
    all: Vec<Value>,
}

impl<'a, V: Eq + Hash> Values<'a, V> {
    /// Collects the written values. Returns `None` for a duplicate.
    fn from_unique_writes(
        initial: Option<&'a V>,
        operations: &'a [RegisterOp<'a, V>],
    ) -> Option<Self> {
        let certain = Value {
            certain: true,
            ..Value::default()
        };
        let room = operations.len() + 1;
        let mut values = Self {
            operations,
            numbers: FxHashMap::with_capacity_and_hasher(room, FxBuildHasher),
            all: Vec::with_capacity(room),
        };
        values.numbers.insert(initial, 0);
        values.all.push(certain);
        for (index, operation) in operations.iter().enumerate() {
            let Some(value) = written_value(operation) else {
                continue;
            };
            if values
                .numbers
                .insert(Some(value), values.all.len())
                .is_some()
            {
                return None;
            }
            values.all.push(Value {
                writer: Some(index),
                certain: operation.response.is_some(),
                ..Value::default()
            });
        }
        Some(values)
    }

    /// Attaches reads to their values, and returns the failed compare-and-sets. Returns `None` if a
    /// value was read but never written, or a response does not match its request.
    fn record_responses(&mut self) -> Option<Vec<FailedCas>> {
        let mut failed_cas = Vec::new();
        for (index, operation) in self.operations.iter().enumerate() {
            match (operation.input, operation.output().copied()) {
                (RegisterInput::Read, Some(RegisterOutput::Value(value))) => {
                    let value = &mut self.all[*self.numbers.get(&value.as_ref())?];
                    value.reads.push(index);
                    value.certain = true;
                }
                (
                    RegisterInput::CompareAndSet { expected, .. },
                    Some(RegisterOutput::Swapped(false)),
                ) => {
                    let expected = self.numbers.get(&Some(expected)).copied();
                    failed_cas.push(FailedCas { index, expected });
                }
                (_, None)
                | (RegisterInput::Write(_), Some(RegisterOutput::Written))
                | (RegisterInput::CompareAndSet { .. }, Some(RegisterOutput::Swapped(true))) => {}
                _ => return None,
            }
        }
        Some(failed_cas)
    }

    /// Builds the runs. Returns `None` on a contradiction.
    fn build_runs(&mut self) -> Option<Vec<Run>> {
        let certain = self.link_cas_chains()?;
        let (mut runs, mut held) = (Vec::new(), 0);
        for number in 0..self.all.len() {
            if !self.all[number].certain || self.cas_expected_value(number).is_some() {
                continue;
            }
            let mut run = Run::default();
            let mut next = Some(number);
            while let Some(number) = next {
                let value = &mut self.all[number];
                let invoked = |index: &usize| self.operations[*index].invoked;
                value.reads.sort_by_key(invoked);
                match value.writer {
                    Some(writer) => run.add(writer, &self.operations[writer])?,
                    None => run.add_initial(),
                }
                for &read in &value.reads {
                    run.add(read, &self.operations[read])?;
                }
                held += 1;
                next = value.next;
            }
            runs.push(run);
        }
        // Fail if some certain value was not reached, because it is then part of a cycle of
        // compare-and-sets.
        (held == certain).then_some(runs)
    }

    /// Links each value written by compare-and-set to its expected value, which thus becomes
    /// certain. Returns the number of certain values.
    fn link_cas_chains(&mut self) -> Option<usize> {
        let mut to_tie: Vec<_> = (0..self.all.len())
            .filter(|number| self.all[*number].certain)
            .collect();
        let mut certain = to_tie.len();
        while let Some(number) = to_tie.pop() {
            let Some(condition) = self.cas_expected_value(number) else {
                continue;
            };
            let before = *self.numbers.get(&Some(condition))?;
            let value = &mut self.all[before];
            if value.next.replace(number).is_some() {
                return None;
            }
            if !std::mem::replace(&mut value.certain, true) {
                to_tie.push(before);
                certain += 1;
            }
        }
        Some(certain)
    }

    /// If a compare-and-set wrote value `number`, returns the value that it expected.
    fn cas_expected_value(&self, number: usize) -> Option<&'a V> {
        match self.operations[self.all[number].writer?].input {
            RegisterInput::CompareAndSet { expected, .. } => Some(expected),
            _ => None,
        }
    }

    /// The range of positions in `order` during which each value is current.
    fn current_value_ranges(&self, order: &[usize]) -> Vec<std::ops::Range<usize>> {
        let mut held = vec![0..0; self.all.len()];
        let (mut number, mut from) = (0, 0);
        for (position, index) in order.iter().enumerate() {
            if let Some(value) = written_value(&self.operations[*index]) {
                held[number] = from..position + 1;
                (number, from) = (self.numbers[&Some(value)], position + 1);
            }
        }
        held[number] = from..usize::MAX;
        held
    }
}

/// The value that an operation writes if it takes effect.
fn written_value<'a, V>(operation: &RegisterOp<'a, V>) -> Option<&'a V> {
    match (operation.input, operation.output().copied()) {
        (RegisterInput::Read, _)
        | (RegisterInput::CompareAndSet { .. }, Some(RegisterOutput::Swapped(false))) => None,
        (RegisterInput::Write(value) | RegisterInput::CompareAndSet { new: value, .. }, _) => {
            Some(value)
        }
    }
}
