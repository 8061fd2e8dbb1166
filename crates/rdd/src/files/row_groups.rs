//! Parquet files as datasets.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::OnceLock;

use arrow_array::RecordBatch;

use crate::data::Data;
use crate::files::contract::Contract;
use crate::files::file_system::{Location, invalid_data, with_path};
use crate::files::listing::{InputFile, Listing};
use crate::files::parquet::field_path::{Identify, identify};
use crate::files::parquet::input::ParquetInput;
use crate::files::parquet::scan::Scan;
use crate::files::parquet::schema::{DatasetSchema, FindShape, derived_shape};
use crate::files::row_type::{RowType, field_type};
use crate::files::rows::ReadOptions;
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::batch::BATCH_LENGTH;

impl Context {
    /// Reads Parquet files as a dataset of rows.
    ///
    /// Struct fields are matched by name against the columns and against partition directories such
    /// as `day=1`. Unmatched columns are not read. A tuple takes all columns by position. Files are
    /// split at row group boundaries. If a row cannot be converted to `T`, the action fails and
    /// reports the file, row and column. [`ParquetFormat`](crate::ParquetFormat) lists the
    /// conversions.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed, as for [`Self::text_file`], or has no files.
    pub fn read_parquet<T: Data>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_parquet_with(location, &ReadOptions::default())
    }

    /// Like [`Self::read_parquet`], but with custom options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files, no file has a column of the condition, or a
    /// file lacks a field of a derived row.
    pub fn read_parquet_with<T: Data>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        let (listing, scan) = self.plan_scan(
            &location.into(),
            &options.with_aliases::<T>(),
            RowType::of::<T>(),
            identify::<T>,
            field_type::<T>,
            |options| Ok((options.contract::<T>()?, derived_shape::<T>)),
        )?;
        Ok(
            self.read_listed("readParquet", listing, options, move |split, rows| {
                scan.read(split, rows)
            }),
        )
    }

    fn plan_scan(
        &self,
        location: &Location,
        options: &ReadOptions,
        row_type: RowType,
        identify: Identify,
        field_type: fn(&str) -> Option<&'static str>,
        contract: fn(&ReadOptions) -> io::Result<(Contract, FindShape)>,
    ) -> io::Result<(Listing, Scan)> {
        let (files, condition) = self.files_and_condition(location, options, field_type)?;
        let schema = self.io_on_driver(|| {
            let (contract, shape) = contract(options)?;
            DatasetSchema::resolve(&files, identify, &condition, &contract, shape)
        })?;
        let listing = Listing::of(
            schema
                .files
                .iter()
                .map(|index| files[*index].clone())
                .collect(),
        );
        Ok((
            listing,
            Scan {
                row_type,
                identify,
                schema,
                condition,
            },
        ))
    }

    /// Reads Parquet files as Arrow record batches, with one partition per row group.
    ///
    /// Only `columns` are read, in the given order. An empty list selects all columns. A nested
    /// column is selected by its top-level name and read as a whole. `rows` converts each batch to
    /// elements.
    ///
    /// A path may be a directory or a pattern, as for [`Self::text_file`]. An action fails if a row
    /// group cannot be read.
    ///
    /// # Errors
    ///
    /// If there is no file, a file's metadata cannot be read, or a column does not exist.
    #[track_caller]
    pub fn parquet_files<T: Data>(
        &self,
        paths: impl IntoIterator<Item = impl AsRef<Path>>,
        columns: &[&str],
        rows: impl Fn(&RecordBatch) -> Vec<T> + Send + Sync + 'static,
    ) -> io::Result<Rdd<T>> {
        self.warn_unchecked(&rows);
        let mut files = Vec::new();
        for location in paths.into_iter().map(Location::from) {
            let listing = Listing::from_driver(self, &location);
            files.extend(
                listing
                    .map_err(|error| with_path(&location.path, &error))?
                    .files,
            );
        }
        let groups = self.io_on_driver(|| plan_row_groups(&files, columns))?;
        let inputs: Vec<_> = files.iter().map(|_| OnceLock::new()).collect();
        Ok(self.rdd(
            "parquetFiles",
            groups.len().max(1),
            vec![],
            None,
            move |p, task, sink| {
                let Some((index, group, columns)) = groups.get(p) else {
                    return Ok(());
                };
                let failed = |error| files[*index].error(error);
                let input = match inputs[*index].get() {
                    Some(input) => input,
                    None => {
                        let input = ParquetInput::for_arrow(&files[*index]).map_err(failed)?;
                        inputs[*index].get_or_init(|| input)
                    }
                };
                let mut sorted = columns.clone();
                sorted.sort_unstable();
                sorted.dedup();
                let order: Vec<_> = columns
                    .iter()
                    .map(|column| sorted.partition_point(|other| other < column))
                    .collect();
                let mut batches = input
                    .batches(*group, &sorted, BATCH_LENGTH)
                    .map_err(failed)?;
                while let Some(batch) = batches.next_batch().map_err(failed)? {
                    let batch = batch
                        .project(&order)
                        .map_err(|error| failed(invalid_data(error)))?;
                    task.count_records(batch.num_rows())?;
                    sink(rows(&batch))?;
                }
                Ok(())
            },
        ))
    }
}

/// Returns the file index, the row group index and the columns to read for each row group.
fn plan_row_groups(
    files: &[InputFile],
    columns: &[&str],
) -> io::Result<Vec<(usize, usize, Vec<usize>)>> {
    if files.is_empty() {
        return Err(invalid_data("no path was given"));
    }
    let (mut groups, mut first_names) = (Vec::new(), None);
    for (index, file) in files.iter().enumerate() {
        let failed = |error| with_path(&file.path, &error);
        let input = ParquetInput::for_arrow(file).map_err(failed)?;
        let names = input.column_names();
        let position = |name: &&str| {
            let missing = || {
                failed(io::Error::new(
                    ErrorKind::InvalidInput,
                    format!("no column {name}"),
                ))
            };
            names
                .iter()
                .position(|known| known == name)
                .ok_or_else(missing)
        };
        let mut projection = columns
            .iter()
            .map(position)
            .collect::<io::Result<Vec<_>>>()?;
        if columns.is_empty() {
            // Callers access the columns of a batch by position, so use the first file's column
            // order for all files.
            let first = first_names.get_or_insert_with(|| names.clone());
            projection.extend(0..names.len());
            projection.sort_by_cached_key(|&column| {
                first
                    .iter()
                    .position(|name| *name == names[column])
                    .map_or((column, true), |known| (known, false))
            });
            let is_shifted = |(column, expected): &(&usize, &String)| {
                names[**column] != **expected && first.contains(&names[**column])
            };
            if let Some((_, missing)) = projection.iter().zip(&*first).find(is_shifted) {
                return Err(failed(invalid_data(format!(
                    "the first file has {missing} at a position of another column: name the \
                     columns to read, or use read_parquet"
                ))));
            }
        }
        groups
            .extend((0..input.row_groups().len()).map(|group| (index, group, projection.clone())));
    }
    Ok(groups)
}
