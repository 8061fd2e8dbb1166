//! Applies a condition to the row groups and rows of one Parquet file.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::Range;

use arrow_array::{Array, ArrayRef, StringViewArray};
use arrow_buffer::{ArrowNativeType, BooleanBuffer};
use num_traits::Bounded;

use super::column::Column;
use super::input::ParquetInput;
use super::kind::Kind;
use super::schema;
use super::statistics::bounds;
use crate::files::condition::{Comparison, Operator, Predicate, Test, Tree};
use crate::files::file_system::invalid_data;
use crate::files::rows::FileSplit;
use crate::row::access::Integers;
use crate::row::value::{Result, RowError, Value};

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
    Compare(usize, ColumnTest<'a>),
}

impl<'a> Filter<'a> {
    pub(crate) fn new(
        condition: &'a Tree<Test>,
        split: &FileSplit<'a>,
        stored: &[Column],
    ) -> io::Result<Self> {
        let FileSplit { file, layout, .. } = *split;
        let names = Vec::from_iter(stored.iter().map(|column| &column.name));
        let mut columns = BTreeMap::new();
        let tree = bind(condition, &mut |test| {
            // Without a field, a directory of just that name hides a column in another spelling.
            let mut directories = file.partition_columns.iter();
            let names_directory =
                test.field.is_none() && directories.any(|it| it.name == test.column);
            let is_meant = |index: &usize| !names_directory || stored[*index].name == test.column;
            let index = test.position(&names, layout).filter(is_meant);
            let Some(index) = index.filter(|index| stored[*index].kind != Kind::Null) else {
                let on_directories = test
                    .on_directories(file, layout)?
                    .filter(|_| index.is_none());
                let if_missing = matches!(test.predicate, Predicate::IsNull(true));
                return Ok(Check::Fixed(on_directories.unwrap_or(if_missing)));
            };
            let mut column = stored[index].clone();
            if let Some(field) = test.field {
                schema::bind(&mut column, layout, field)?;
            }
            let failed = |error: RowError| {
                invalid_data(format!(
                    "the condition on {}",
                    error.in_column(&test.column)
                ))
            };
            let check = match test
                .comparison(layout, column.kind.leaf())
                .map_err(failed)?
            {
                Some(comparison) => {
                    Check::Compare(index, ColumnTest::new(&column, comparison).map_err(failed)?)
                }
                None => Check::IsNull(index, matches!(test.predicate, Predicate::IsNull(true))),
            };
            columns.insert(index, column);
            Ok(check)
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

struct ColumnTest<'a> {
    comparison: Comparison<'a>,
    /// Whether the comparison agrees with the order of the stored values.
    is_ordered: bool,
    /// The stored integers that match, or that do not match `NotEqual`.
    stored: Option<Range<i128>>,
}

impl<'a> ColumnTest<'a> {
    fn new(column: &Column, comparison: Comparison<'a>) -> Result<Self> {
        let kind = column.kind;
        if matches!(kind, Kind::List | Kind::Map | Kind::Struct) {
            return Err(RowError::schema(
                "a nested value cannot be compared: use Rdd::filter",
            ));
        }
        if let Some((timestamps, constant)) = column.false_timestamps.zip(comparison.constant) {
            timestamps.check(constant)?;
        }
        let is_ordered = comparison.is_plain() && kind.is_ordered_like(comparison.leaf);
        let is_signed = matches!(
            kind,
            Kind::Signed
                | Kind::Decimal { .. }
                | Kind::Date
                | Kind::HybridDate
                | Kind::Timestamp(..)
        );
        let stored = (is_ordered && is_signed)
            .then(|| stored_range(kind, &comparison))
            .flatten();
        Ok(Self {
            comparison,
            is_ordered,
            stored,
        })
    }

    fn may_match(&self, range: [Value<'_>; 2]) -> bool {
        let operator = self.comparison.operator;
        // The bounds of floats say nothing about NaN.
        let may_match_nan =
            matches!(range[0], Value::Float32(_) | Value::Float64(_)) && operator.accepts(None);
        if !self.is_ordered || may_match_nan {
            return true;
        }
        let order = |bound| match bound {
            // A writer may cut a text in the middle of a character.
            Value::Bytes(bytes) => Ok(bytes.partial_cmp(&self.comparison.text[..])),
            _ => self.comparison.order(bound),
        };
        let [Ok(Some(low)), Ok(Some(high))] = range.map(order) else {
            return true;
        };
        // If the bounds lie on both sides of the constant, a value may equal it.
        let middle = if low == high { low } else { Ordering::Equal };
        [low, middle, high]
            .into_iter()
            .any(|order| operator.accepts(Some(order)))
    }

    /// None of `rows` may be null.
    fn evaluate(
        &self,
        column: &Column,
        rows: &BooleanBuffer,
        failures: &mut Failures,
    ) -> BooleanBuffer {
        let operator = self.comparison.operator;
        let is_equality = matches!(operator, Operator::Equal | Operator::NotEqual);
        let found = match (&self.stored, column.integers(), &column.texts) {
            (Some(range), Some(Integers::Narrow(values)), _) => in_range(rows, values, range),
            (Some(range), Some(Integers::Wide(values)), _) => in_range(rows, values, range),
            (_, _, Some(texts)) if self.is_ordered && is_equality => {
                equal_texts(rows, texts, &self.comparison.text)
            }
            _ => return self.evaluate_each(column, rows, failures),
        };
        if operator == Operator::NotEqual {
            rows ^ &found
        } else {
            found
        }
    }

    fn evaluate_each(
        &self,
        column: &Column,
        rows: &BooleanBuffer,
        failures: &mut Failures,
    ) -> BooleanBuffer {
        // A dictionary that is smaller than the batch is tested in place of the rows.
        if let Some(coded) = column
            .coded
            .as_ref()
            .filter(|it| it.texts.len() < rows.len())
        {
            let texts = coded
                .texts
                .iter()
                .map(|text| Value::Text(text.unwrap_or_default()));
            if let Ok(results) = texts
                .map(|it| self.comparison.accepts(it))
                .collect::<Result<Vec<_>>>()
            {
                return retain_values(rows, &coded.codes, |code| {
                    results.get(code.as_usize()) == Some(&true)
                });
            }
        }
        retain(rows, |row| {
            let result = column
                .stored_value(row)
                .and_then(|value| self.comparison.accepts(value));
            result.unwrap_or_else(|error| {
                failures.insert(row, error.in_column(&column.name));
                true
            })
        })
    }
}

/// Translates a comparison to stored integers, unless it fails for some. Bisection keeps it equal
/// to [`Comparison::order`].
fn stored_range(kind: Kind, comparison: &Comparison<'_>) -> Option<Range<i128>> {
    let all = i128::from(i64::MIN)..i128::from(i64::MAX) + 1;
    let first = |order| {
        let mut range = all.clone();
        while !range.is_empty() {
            let middle = (range.start + range.end) >> 1;
            if comparison
                .order(kind.integer(middle.try_into().ok()?))
                .ok()??
                < order
            {
                range.start = middle + 1;
            } else {
                range.end = middle;
            }
        }
        Some(range.start)
    };
    let equal = first(Ordering::Equal)?;
    let greater = first(Ordering::Greater)?;
    Some(match comparison.operator {
        Operator::Equal | Operator::NotEqual => equal..greater,
        Operator::Less => all.start..equal,
        Operator::LessOrEqual => all.start..greater,
        Operator::Greater => greater..all.end,
        Operator::GreaterOrEqual => equal..all.end,
    })
}

fn in_range<N>(rows: &BooleanBuffer, values: &[N], range: &Range<i128>) -> BooleanBuffer
where
    N: Copy + Bounded + Ord + Into<i128> + TryFrom<i128>,
{
    let first = N::try_from(range.start.max(N::min_value().into()));
    let last = N::try_from((range.end - 1).min(N::max_value().into()));
    match (first, last) {
        (Ok(first), Ok(last)) => {
            retain_values(rows, values, |value| (first <= value) & (value <= last))
        }
        _ => BooleanBuffer::new_unset(rows.len()),
    }
}

fn equal_texts(rows: &BooleanBuffer, texts: &StringViewArray, text: &[u8]) -> BooleanBuffer {
    // A view holds a text of up to 12 bytes, or else starts with its length and first 4 bytes.
    let expected = arrow_array::builder::make_view(text, 0, 0);
    if text.len() <= 12 {
        return retain_values(rows, texts.views(), |view| view == expected);
    }
    let similar = retain_values(rows, texts.views(), |view| (view ^ expected) << 64 == 0);
    retain(&similar, |row| texts.value(row).as_bytes() == text)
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
