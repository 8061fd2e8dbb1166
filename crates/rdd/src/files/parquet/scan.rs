//! Reads the rows of one split of a Parquet dataset.

use std::io;

use arrow_buffer::BooleanBuffer;

use super::column::Column;
use super::cursor::{Cursor, WholeColumn};
use super::filter::{Failures, Filter};
use super::schema::{DatasetSchema, RowColumns};
use crate::Row;
use crate::files::bad_rows::Place;
use crate::files::condition::{Test, Tree};
use crate::files::layout::ROOT;
use crate::files::rows::{FileSplit, RowSink};
use crate::storage::batch::{BATCH_BYTES, batch_length};
use crate::storage::task::Halt;

/// Enough rows to amortize the decoder's cost per batch, and few enough for the L2 cache.
const BATCH_ROWS: usize = 4096;

/// What all tasks of a dataset share.
pub(crate) struct Scan {
    pub(crate) schema: DatasetSchema,
    pub(crate) condition: Tree<Test>,
}

struct Batch<'a> {
    root: &'a Column,
    rows: usize,
    /// The rows that meet the condition or have failed it.
    selected: &'a [usize],
    failures: Failures,
    /// The number of the first row in the file, counted from 1.
    first_row: u64,
}

impl Batch<'_> {
    /// Builds the selected rows, which `build` cannot fail to do.
    #[inline(always)]
    fn build_all<T: Row>(
        &self,
        build: impl Fn(usize) -> T,
        rows: &mut RowSink<'_, T>,
    ) -> Result<(), Halt> {
        if T::ALLOCATES {
            // Allocations are freed fastest if each row is used before the next is built.
            return self.selected.iter().try_for_each(|row| {
                let value = build(*row);
                let bytes = value.heap_bytes();
                rows.push(value, bytes)
            });
        }
        // Shared text is in memory already, so only the number of rows needs a limit.
        for chunk in self.selected.chunks(batch_length::<T>()) {
            rows.push_batch(
                chunk
                    .iter()
                    .map(
                        #[inline(always)]
                        |row| build(*row),
                    )
                    .collect(),
            )?;
        }
        Ok(())
    }

    /// Reads the rows one by one, and reports those that fail.
    fn read_each<T: Row>(
        mut self,
        split: &FileSplit<'_>,
        rows: &mut RowSink<'_, T>,
    ) -> Result<(), Halt> {
        for &row in self.selected {
            let place = Place::Table(split.file, self.first_row.saturating_add(row as u64));
            let read = || T::read(&mut Cursor::new(split.layout, ROOT, self.root, row));
            match self.failures.remove(&row).map_or_else(read, Err) {
                Ok(value) => {
                    let bytes = value.heap_bytes();
                    rows.push(value, bytes)?;
                }
                Err(error) if error.affects_all_rows() => return Err(place.error(&error)),
                Err(error) => rows.reject(place, b"", &error)?,
            }
        }
        Ok(())
    }
}

impl Scan {
    pub(crate) fn read<T: Row>(
        &self,
        split: &FileSplit<'_>,
        rows: &mut RowSink<'_, T>,
    ) -> Result<(), Halt> {
        self.for_each_batch(split, &mut |batch| {
            let column = WholeColumn {
                layout: split.layout,
                slot: ROOT,
                column: batch.root,
                rows: batch.rows,
                selected: batch.selected,
                optional: None,
            };
            // A dictionary can repeat a long text in any number of rows that each copy it.
            let is_bounded = !T::ALLOCATES
                || batch.root.row_bytes.saturating_mul(batch.selected.len()) <= 16 * BATCH_BYTES;
            let may_succeed = batch.failures.is_empty() && is_bounded;
            match may_succeed.then(|| T::read_column(column)).flatten() {
                Some(build) => batch.build_all(build, rows),
                None => batch.read_each(split, rows),
            }
        })
    }

    fn for_each_batch(
        &self,
        split: &FileSplit<'_>,
        f: &mut dyn FnMut(Batch<'_>) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        let failed = |error: io::Error| split.file.error(error);
        let (mut input, stored) = self.schema.open(split.file).map_err(failed)?;
        let RowColumns { mut root, read } =
            RowColumns::bind(split.file, &stored, split.layout).map_err(failed)?;
        for (column, index) in root
            .children
            .iter()
            .zip(&read)
            .filter(|(it, _)| it.has_few_values)
        {
            input.keep_dictionary(*index, column.leaf);
        }
        let mut filter = Filter::new(&self.condition, split, &stored).map_err(failed)?;
        let mut decoded = Vec::from_iter(read.iter().copied().chain(filter.columns()));
        decoded.sort_unstable();
        decoded.dedup();
        if decoded.is_empty() && !stored.is_empty() {
            // All fields come from directories. One column is read to verify the number of rows.
            decoded.push(0);
        }
        // Assume rows of equal size, and assign each group to the split that contains its midpoint.
        let length = u128::from(split.file.version.length.unwrap_or(0));
        let all_rows: u128 = input.row_groups().map(u128::from).sum();
        let offset_of = |row: u64| (length * u128::from(row) / (all_rows + 2)).try_into();
        let mut first_row = 1u64;
        let all = Vec::from_iter(0..BATCH_ROWS);
        let mut some = Vec::new();
        for (group, row_count) in input.row_groups().enumerate() {
            let midpoint = offset_of(first_row.saturating_add(row_count / 2));
            if !midpoint.is_ok_and(|offset| split.range.contains(&offset))
                || !filter.may_match(&input, group)
            {
                first_row = first_row.saturating_add(row_count);
                continue;
            }
            let mut batches = input.batches(group, &decoded, BATCH_ROWS).map_err(failed)?;
            while let Some(batch) = batches.next_batch().map_err(failed)? {
                let rows = batch.num_rows();
                let array = |index| batch.column(decoded.partition_point(|other| *other < index));
                let (selection, failures) = filter.select(rows, &array);
                let selected = selected_rows(&selection, &all, &mut some);
                if !selected.is_empty() {
                    root.load_fields(read.iter().map(|index| array(*index)));
                    f(Batch {
                        root: &root,
                        rows,
                        selected,
                        failures,
                        first_row,
                    })?;
                }
                first_row = first_row.saturating_add(rows as u64);
            }
        }
        Ok(())
    }
}

fn selected_rows<'a>(
    selection: &BooleanBuffer,
    all: &'a [usize],
    some: &'a mut Vec<usize>,
) -> &'a [usize] {
    if selection.count_set_bits() == selection.len() {
        return &all[..selection.len()];
    }
    some.clear();
    some.extend(selection.set_indices());
    some
}
