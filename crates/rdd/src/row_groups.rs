//! Parquet files as datasets, read through Arrow.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use arrow_array::RecordBatch;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader,
    ParquetRecordBatchReaderBuilder,
};

use crate::batch::BATCH;
use crate::context::Context;
use crate::data::Data;
use crate::listing::with_path;
use crate::rdd::Rdd;
use crate::task::TaskError;

impl Context {
    /// The rows of Parquet files, with one partition per row group. Only `columns` are read, in
    /// that order, or all if none are given; `rows` converts a batch of them to elements. A nested
    /// column is read as a whole, by its outer name.
    ///
    /// A path may be a directory or a pattern, as for [`Self::text_file`]; it is listed at once.
    /// An action fails if a row group cannot be read.
    ///
    /// # Errors
    ///
    /// If a file's metadata cannot be read, a column does not exist, or there is no row group at
    /// all.
    pub fn parquet_files<T: Data>(
        &self,
        paths: impl IntoIterator<Item = impl AsRef<Path>>,
        columns: &[&str],
        rows: impl Fn(&RecordBatch) -> Vec<T> + Send + Sync + 'static,
    ) -> io::Result<Rdd<T>> {
        let mut groups = Vec::new();
        for path in paths {
            let path = path.as_ref();
            for file in self
                .files_of_driver(path)
                .map_err(|error| with_path(path, &error))?
            {
                groups.extend(
                    RowGroup::all_of(&file, columns).map_err(|error| with_path(&file, &error))?,
                );
            }
        }
        if groups.is_empty() {
            let message = "these files have no row groups";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let count = groups.len();
        Ok(
            self.rdd("parquetFiles", count, vec![], None, move |p, task, sink| {
                let failed = |source| TaskError::Source {
                    path: groups[p].path.clone(),
                    source,
                };
                for batch in groups[p].batches().map_err(failed)? {
                    let wrong = |error| failed(io::Error::other(error));
                    let batch = batch.map_err(wrong)?;
                    let batch = batch.project(&groups[p].order).map_err(wrong)?;
                    task.count_records(batch.num_rows())?;
                    sink(rows(&batch))?;
                }
                Ok(())
            }),
        )
    }
}

/// The location of a partition's rows.
struct RowGroup {
    path: PathBuf,
    /// The file's metadata, read once and shared by its row groups.
    metadata: ArrowReaderMetadata,
    number: usize,
    columns: ProjectionMask,
    /// The index of each requested column among the columns read, which are in file order.
    order: Vec<usize>,
}

impl RowGroup {
    fn all_of(path: &Path, columns: &[&str]) -> io::Result<Vec<Self>> {
        let file = File::open(path)?;
        let metadata = ArrowReaderMetadata::load(&file, ArrowReaderOptions::new())?;
        let schema = metadata.parquet_schema();
        let known = metadata.schema();
        // Selected by index instead of name, since a name may contain dots.
        let place = |name: &&str| {
            let absent =
                |_| io::Error::new(io::ErrorKind::InvalidInput, format!("no column {name}"));
            known.index_of(name).map_err(absent)
        };
        let wanted: Vec<usize> = match columns {
            [] => (0..known.fields().len()).collect(),
            _ => columns.iter().map(place).collect::<io::Result<_>>()?,
        };
        let mut read = wanted.clone();
        read.sort_unstable();
        read.dedup();
        let order = wanted
            .iter()
            .map(|place| read.partition_point(|other| other < place));
        let order: Vec<usize> = order.collect();
        let mask = ProjectionMask::roots(schema, read);
        let groups = 0..metadata.metadata().num_row_groups();
        Ok(groups
            .map(|number| Self {
                path: path.to_owned(),
                metadata: metadata.clone(),
                number,
                columns: mask.clone(),
                order: order.clone(),
            })
            .collect())
    }

    fn batches(&self) -> io::Result<ParquetRecordBatchReader> {
        let file = File::open(&self.path)?;
        let builder =
            ParquetRecordBatchReaderBuilder::new_with_metadata(file, self.metadata.clone())
                .with_row_groups(vec![self.number])
                .with_projection(self.columns.clone())
                .with_batch_size(BATCH);
        Ok(builder.build()?)
    }
}
