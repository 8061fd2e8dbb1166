//! Applies a condition to the row groups and rows of one Parquet file.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;

use arrow_array::{ArrayRef, StringViewArray};
use arrow_buffer::BooleanBuffer;

use super::column::Column;
use super::input::ParquetInput;
use super::kind::Kind;
use super::scalar::{Result, Scalar};
use super::statistics::bounds;
use crate::files::cell::RowError;
use crate::files::condition::{Constant, Operator, Predicate, Test, Tree};
use crate::files::file_system::invalid_data;
use crate::files::listing::InputFile;

pub(crate) struct Filter<'a> {
    tree: Tree<Check<'a>>,
    /// The tested columns, by their index in the file.
    columns: BTreeMap<usize, Column>,
}

/// The errors of rows whose values cannot be compared, by the row's index in its batch.
pub(crate) type Failures = BTreeMap<usize, RowError>;

enum Check<'a> {
    /// The result for all rows of the file.
    Fixed(bool),
    IsNull(usize, bool),
    Compare(usize, Comparison<'a>),
}

impl<'a> Filter<'a> {
    pub(crate) fn new(
        condition: &'a Tree<Test>,
        file: &InputFile,
        stored: &[Column],
    ) -> io::Result<Self> {
        let mut columns = BTreeMap::new();
        let tree = bind(condition, &mut |test| {
            let index = test.position(stored.iter().map(|column| &column.name));
            // A directory of just that name takes priority over a column in another spelling.
            let mut directories = file.partition_columns.iter();
            let names_directory = directories.any(|directory| directory.name == test.column);
            let is_meant = |index: &usize| !names_directory || stored[*index].name == test.column;
            let Some(index) = index.filter(is_meant) else {
                let if_missing = matches!(test.predicate, Predicate::IsNull(true));
                return Ok(Check::Fixed(
                    test.on_directories(file)?.unwrap_or(if_missing),
                ));
            };
            let column = columns
                .entry(index)
                .or_insert_with(|| stored[index].clone());
            match &test.predicate {
                Predicate::IsNull(expected) => Ok(Check::IsNull(index, *expected)),
                Predicate::Compare(operator, constant) => {
                    Comparison::new(column, *operator, constant)
                        .map(|comparison| Check::Compare(index, comparison))
                        .map_err(|error| {
                            invalid_data(format!(
                                "the condition on {}",
                                error.in_column(&column.name)
                            ))
                        })
                }
            }
        })?;
        Ok(Self { tree, columns })
    }

    pub(crate) fn columns(&self) -> impl Iterator<Item = usize> {
        self.columns.keys().copied()
    }

    /// Returns false if the statistics show that no row of the group meets the condition.
    pub(crate) fn may_match(&self, input: &ParquetInput, group: usize) -> bool {
        let (footer, group) = (
            input.metadata.file_metadata(),
            input.metadata.row_group(group),
        );
        let statistics = |index| group.column(self.columns[&index].leaf?).statistics();
        let nulls = |index| statistics(index)?.null_count_opt();
        // Some writers count too many nulls, but only values can have given a minimum.
        let has_minimum = |index| statistics(index).is_some_and(|it| it.min_bytes_opt().is_some());
        let rows = group.num_rows().unsigned_abs();
        let has_values = |index| nulls(index) != Some(rows) || has_minimum(index);
        let range = |index| {
            let column = &self.columns[&index];
            bounds(
                statistics(index)?,
                footer.column_order(column.leaf?),
                column.kind,
            )
        };
        let Ok(result) = self.tree.holds::<Infallible>(&|check| {
            Ok(match *check {
                Check::Fixed(result) => result,
                Check::IsNull(index, true) => nulls(index) != Some(0),
                Check::IsNull(index, false) => has_values(index),
                Check::Compare(index, ref comparison) => {
                    has_values(index)
                        && range(index).is_none_or(|range| comparison.may_match(range))
                }
            })
        });
        result
    }

    /// Returns which of a batch's `rows` meet the condition or have failed. `array` returns the
    /// values of a column.
    pub(crate) fn select<'b>(
        &mut self,
        rows: usize,
        array: &dyn Fn(usize) -> &'b ArrayRef,
    ) -> (BooleanBuffer, Failures) {
        for (index, column) in &mut self.columns {
            column.load(array(*index), None);
        }
        let mut failures = Failures::new();
        (
            self.evaluate(&self.tree, &BooleanBuffer::new_set(rows), &mut failures),
            failures,
        )
    }

    /// Returns those of `rows` that meet the condition or have failed.
    fn evaluate(
        &self,
        tree: &Tree<Check<'_>>,
        rows: &BooleanBuffer,
        failures: &mut Failures,
    ) -> BooleanBuffer {
        let none = || BooleanBuffer::new_unset(rows.len());
        let valid = |index| match &self.columns[index].nulls {
            Some(nulls) => rows & nulls.inner(),
            None => rows.clone(),
        };
        match tree {
            Tree::All(parts) => parts.iter().fold(rows.clone(), |rest, part| {
                self.evaluate(part, &rest, failures)
            }),
            Tree::Any(parts) => parts.iter().fold(none(), |any, part| {
                &any | &self.evaluate(part, &(rows ^ &any), failures)
            }),
            Tree::Leaf(Check::Fixed(true)) => rows.clone(),
            Tree::Leaf(Check::Fixed(false)) => none(),
            Tree::Leaf(Check::IsNull(index, true)) => rows ^ &valid(index),
            Tree::Leaf(Check::IsNull(index, false)) => valid(index),
            Tree::Leaf(Check::Compare(index, comparison)) => {
                comparison.evaluate(&self.columns[index], &valid(index), failures)
            }
        }
    }
}

fn bind<'a>(
    tree: &'a Tree<Test>,
    f: &mut dyn FnMut(&'a Test) -> io::Result<Check<'a>>,
) -> io::Result<Tree<Check<'a>>> {
    let mut each = |parts: &'a [_]| {
        parts
            .iter()
            .map(|part| bind(part, f))
            .collect::<io::Result<_>>()
    };
    match tree {
        Tree::All(parts) => each(parts).map(Tree::All),
        Tree::Any(parts) => each(parts).map(Tree::Any),
        Tree::Leaf(test) => f(test).map(Tree::Leaf),
    }
}

struct Comparison<'a> {
    operator: Operator,
    constant: Scalar<'a>,
    /// The first and last stored integer that match, or that do not match `NotEqual`.
    stored: Option<(i64, i64)>,
}

impl<'a> Comparison<'a> {
    fn new(column: &Column, operator: Operator, constant: &'a Constant) -> Result<Self> {
        let kind = column.kind;
        let constant = match constant {
            Constant::Boolean(value) => Scalar::Boolean(*value),
            Constant::Integer(value) => Scalar::Integer(*value),
            Constant::Float32(value) => Scalar::Float32(*value),
            Constant::Float64(value) => Scalar::Float64(*value),
            // Some writers store a UUID as plain bytes.
            Constant::Text(text) if kind == Kind::Bytes && text.contains('-') => {
                text.parse().map_or(Scalar::Text(text), Scalar::Uuid)
            }
            Constant::Character(text) if matches!(kind, Kind::Signed | Kind::Unsigned) => {
                Scalar::Integer(text.chars().next().map_or(0, u32::from).into())
            }
            Constant::Text(text) | Constant::Character(text) => Scalar::Text(text),
            Constant::Typed(typed) => typed.scalar()?,
        };
        if let Some(timestamps) = column.false_timestamps {
            timestamps.check(constant)?;
        }
        // A constant of the wrong type must fail the action, and not make every row a bad one.
        let is_ordered = match kind.sample() {
            Some(sample) => sample.compare(constant)?.is_some(),
            None if matches!(kind, Kind::List | Kind::Map | Kind::Struct) => {
                return Err(constant.mismatch("a nested value"));
            }
            None => false,
        };
        let is_signed = matches!(
            kind,
            Kind::Signed
                | Kind::Decimal { .. }
                | Kind::Date
                | Kind::HybridDate
                | Kind::Time(_)
                | Kind::Timestamp(..)
        );
        let stored = (is_ordered && is_signed)
            .then(|| stored_range(kind, operator, constant))
            .transpose()?;
        Ok(Self {
            operator,
            constant,
            stored,
        })
    }

    fn may_match(&self, range: [Scalar<'_>; 2]) -> bool {
        match (range[0], self.constant) {
            (Scalar::Bytes(_), Scalar::Text(_)) => {}
            // Parsed text has another order than its bytes.
            (Scalar::Bytes(_), _) => return true,
            (Scalar::Float32(_) | Scalar::Float64(_), _) if self.operator.accepts(None) => {
                return true;
            }
            _ => {}
        }
        let [Ok(Some(low)), Ok(Some(high))] = range.map(|bound| bound.compare(self.constant))
        else {
            return true;
        };
        // If the bounds lie on both sides of the constant, a value may equal it.
        let middle = if low == high { low } else { Ordering::Equal };
        [low, middle, high]
            .into_iter()
            .any(|order| self.operator.accepts(Some(order)))
    }

    /// None of `rows` may be null.
    fn evaluate(
        &self,
        column: &Column,
        rows: &BooleanBuffer,
        failures: &mut Failures,
    ) -> BooleanBuffer {
        let stored = self.stored.filter(|_| column.integers.len() == rows.len());
        let found = match (stored, column.kind, self.constant, self.operator) {
            (Some((first, last)), ..) if first > last => BooleanBuffer::new_unset(rows.len()),
            (Some((first, last)), ..) => {
                let span = last.abs_diff(first);
                retain_values(rows, &column.integers, |value| {
                    value.wrapping_sub(first).cast_unsigned() <= span
                })
            }
            (_, Kind::Text, Scalar::Text(text), Operator::Equal | Operator::NotEqual) => {
                equal_texts(rows, &column.texts, text)
            }
            _ => {
                return retain(rows, |row| {
                    match column
                        .stored_scalar(row)
                        .and_then(|value| value.compare(self.constant))
                    {
                        Ok(order) => self.operator.accepts(order),
                        Err(error) => {
                            failures.insert(row, error.in_column(&column.name));
                            true
                        }
                    }
                });
            }
        };
        if self.operator == Operator::NotEqual {
            rows ^ &found
        } else {
            found
        }
    }
}

/// Translates a comparison to stored integers. Bisection keeps it equal to [`Scalar::compare`].
fn stored_range(kind: Kind, operator: Operator, constant: Scalar<'_>) -> Result<(i64, i64)> {
    let (start, end) = (i128::from(i64::MIN), i128::from(i64::MAX) + 1);
    let first = |order| -> Result<i128> {
        let (mut low, mut high) = (start, end);
        while low < high {
            let middle = (low + high) >> 1;
            if kind
                .integer(Scalar::Integer(middle).to_integer()?)
                .compare(constant)?
                < Some(order)
            {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    };
    let (equal, greater) = (first(Ordering::Equal)?, first(Ordering::Greater)?);
    let range = match operator {
        Operator::Equal | Operator::NotEqual => equal..greater,
        Operator::Less => start..equal,
        Operator::LessOrEqual => start..greater,
        Operator::Greater => greater..end,
        Operator::GreaterOrEqual => equal..end,
    };
    // Only an empty range has an end that does not fit.
    Ok(range
        .start
        .try_into()
        .ok()
        .zip((range.end - 1).try_into().ok())
        .unwrap_or((1, 0)))
}

fn equal_texts(rows: &BooleanBuffer, texts: &StringViewArray, text: &str) -> BooleanBuffer {
    // A view holds a text of up to 12 bytes, or else starts with its length and first 4 bytes.
    let expected = arrow_array::builder::make_view(text.as_bytes(), 0, 0);
    if text.len() <= 12 {
        return retain_values(rows, texts.views(), |view| view == expected);
    }
    let similar = retain_values(rows, texts.views(), |view| (view ^ expected) << 64 == 0);
    retain(&similar, |row| texts.value(row) == text)
}

fn retain(rows: &BooleanBuffer, mut test: impl FnMut(usize) -> bool) -> BooleanBuffer {
    let mut bytes = vec![0u8; rows.len().div_ceil(8)];
    for row in rows.set_indices() {
        bytes[row / 8] |= u8::from(test(row)) << (row % 8);
    }
    BooleanBuffer::new(bytes.into(), 0, rows.len())
}

/// Unless few rows are left, it is cheaper to test all values, eight at a time without a branch.
fn retain_values<T: Copy>(
    rows: &BooleanBuffer,
    values: &[T],
    test: impl Fn(T) -> bool,
) -> BooleanBuffer {
    if rows.count_set_bits() < rows.len() / 4 {
        return retain(rows, |row| test(values[row]));
    }
    let byte = |chunk: &[T]| {
        chunk
            .iter()
            .rfold(0, |byte, value| byte << 1 | u8::from(test(*value)))
    };
    let (chunks, rest) = values.as_chunks::<8>();
    let bytes = Vec::from_iter(chunks.iter().map(|chunk| byte(chunk)).chain([byte(rest)]));
    rows & &BooleanBuffer::new(bytes.into(), 0, values.len())
}
