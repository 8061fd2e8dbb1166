//! Parquet files as datasets.

use std::io;

use crate::Row;
use crate::files::file_system::Location;
use crate::files::parquet::scan::Scan;
use crate::files::parquet::schema::DatasetSchema;
use crate::files::read_options::ReadOptions;
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;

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
    pub fn read_parquet<T: Row>(&self, location: impl Into<Location>) -> io::Result<Rdd<T>> {
        self.read_parquet_with(location, &ReadOptions::default())
    }

    /// Like [`Self::read_parquet`], but with custom options.
    ///
    /// # Errors
    ///
    /// If `location` cannot be listed or has no files, no file has a column of the condition, or a
    /// file lacks a field.
    pub fn read_parquet_with<T: Row>(
        &self,
        location: impl Into<Location>,
        options: &ReadOptions,
    ) -> io::Result<Rdd<T>> {
        let mut input = self.find_input::<T>(&location.into(), options)?;
        let schema = self.io_on_driver(|| {
            DatasetSchema::resolve(&input.files, &input.layout, &input.condition)
        })?;
        input.files = schema
            .files
            .iter()
            .map(|index| input.files[*index].clone())
            .collect();
        let condition = input.condition.clone();
        let scan = Scan { schema, condition };
        Ok(input.read("readParquet", move |split, rows| scan.read(split, rows)))
    }
}
