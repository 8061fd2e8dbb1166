//! Saves datasets as Parquet, through Arrow.

use std::io;
use std::path::Path;
use std::sync::Arc;

use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::SchemaRef;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;

use crate::batch::BATCH;
use crate::data::Data;
use crate::job::JobError;
use crate::rdd::Rdd;
use crate::save::Destination;

impl<T: Data> Rdd<T> {
    /// Writes each partition to a file `part-00000.parquet` and so on in a new directory,
    /// compressed by Snappy. `columns` converts a batch of elements to the columns of `schema`. An
    /// empty file `_SUCCESS` marks a complete directory.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, the directory exists, or the columns do not fit the schema.
    pub fn save_as_parquet(
        &self,
        directory: impl AsRef<Path>,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.save_parquet(
            Arc::new(self.context.path_of_driver(directory.as_ref())),
            schema,
            columns,
        )
    }

    /// Like [`Self::save_as_parquet`], to objects below `name`.
    ///
    /// # Errors
    ///
    /// If the job fails, the columns do not fit the schema, or there are objects below `name`
    /// already.
    #[cfg(feature = "object-store")]
    pub fn save_as_parquet_objects(
        &self,
        objects: &crate::Objects,
        name: &str,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.save_parquet(Arc::new(objects.child(name)), schema, columns)
    }

    fn save_parquet(
        &self,
        destination: Arc<dyn Destination>,
        schema: SchemaRef,
        columns: impl Fn(&[T]) -> Vec<ArrayRef> + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.save(destination, ".parquet", move |rdd, task, part, failed| {
            let failed = |error: ParquetError| failed(io::Error::other(error));
            let properties = WriterProperties::builder()
                .set_compression(Compression::SNAPPY)
                .build();
            let mut writer =
                ArrowWriter::try_new(part, schema.clone(), Some(properties)).map_err(failed)?;
            // The writer holds a whole row group in memory.
            let limit = task.env().table_bytes().clamp(1 << 20, 128 << 20);
            rdd.partition_ref(task.partition(), task, &mut |batch| {
                for rows in batch.chunks(BATCH) {
                    let rows = RecordBatch::try_new(schema.clone(), columns(rows));
                    let rows = rows.map_err(|error| failed(error.into()))?;
                    writer.write(&rows).map_err(failed)?;
                    if writer.memory_size() > limit {
                        writer.flush().map_err(failed)?;
                    }
                }
                Ok(())
            })?;
            writer.close().map_err(failed)?;
            Ok(())
        })
    }
}
