//! Writes batches of columns as one Parquet file.

use arrow_array::cast::AsArray;
use arrow_array::{Array, ArrayRef, RecordBatch};
use arrow_schema::{DataType, SchemaRef};
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{ArrowSchemaConverter, ArrowWriter};
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::errors::Result;
use parquet::file::properties::WriterProperties;
use parquet::schema::types::ColumnPath;
use rustc_hash::FxHashSet;

use super::column_order::WithTypeOrder;
use crate::files::layout::ROOT;
use crate::files::save::{PartRows, PartWriter};

/// Fewer values say too little about the rest of their column.
const SAMPLE_VALUES_MIN: usize = 1_000;

pub(crate) struct ParquetOutput<'a> {
    schema: SchemaRef,
    /// The columns of `schema` that are no partition columns.
    stored: Vec<usize>,
    compression: Compression,
    /// The writer holds a whole row group in memory.
    row_group_bytes: usize,
    /// The file, until the first batch shows how to encode its columns.
    file: Option<&'a mut PartWriter>,
    writer: Option<ArrowWriter<WithTypeOrder<&'a mut PartWriter>>>,
}

impl<'a> ParquetOutput<'a> {
    pub(crate) fn new<T>(
        schema: SchemaRef,
        rows: &PartRows<'_, T>,
        file: &'a mut PartWriter,
    ) -> Self {
        let is_stored = |index: &usize| !rows.omitted.contains(&rows.layout[ROOT].members[*index]);
        Self {
            stored: (0..schema.fields().len()).filter(is_stored).collect(),
            schema,
            compression: if rows.uses_zstd {
                Compression::ZSTD(ZstdLevel::default())
            } else {
                Compression::SNAPPY
            },
            row_group_bytes: rows.task.env().table_bytes().clamp(1 << 20, 128 << 20),
            file: Some(file),
            writer: None,
        }
    }

    pub(crate) fn write(&mut self, columns: Vec<ArrayRef>) -> Result<()> {
        let batch = RecordBatch::try_new(self.schema.clone(), columns)?.project(&self.stored)?;
        let mut writer = self.take_writer(&batch)?;
        writer.write(&batch)?;
        if writer.memory_size() > self.row_group_bytes {
            writer.flush()?;
        }
        self.writer = Some(writer);
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<()> {
        let no_rows = RecordBatch::new_empty(self.schema.project(&self.stored)?.into());
        Ok(self.take_writer(&no_rows)?.into_inner()?.finish()?)
    }

    fn take_writer(
        &mut self,
        first: &RecordBatch,
    ) -> Result<ArrowWriter<WithTypeOrder<&'a mut PartWriter>>> {
        let Some(file) = self.file.take() else {
            return Ok(self
                .writer
                .take()
                .expect("nothing is written after an error"));
        };
        let schema = first.schema();
        let mut properties = WriterProperties::builder().set_compression(self.compression);
        for (field, values) in schema.fields().iter().zip(first.columns()) {
            if !is_mostly_distinct(values) {
                continue;
            }
            let path = ColumnPath::from(field.name().as_str());
            properties = properties.set_column_dictionary_enabled(path.clone(), false);
            if is_stored_as_integer(field.data_type()) {
                // Packed differences are smaller than compressed integers, and faster to make.
                properties =
                    properties.set_column_encoding(path.clone(), Encoding::DELTA_BINARY_PACKED);
                if self.compression == Compression::SNAPPY {
                    properties = properties.set_column_compression(path, Compression::UNCOMPRESSED);
                }
            }
        }
        let leaves = ArrowSchemaConverter::new().convert(&schema)?.num_columns();
        // Arrow's own schema would only tell readers the widths that the builders have used.
        let options = ArrowWriterOptions::new()
            .with_properties(properties.build())
            .with_skip_arrow_metadata(true);
        ArrowWriter::try_new_with_options(WithTypeOrder::new(file, leaves), schema, options)
    }
}

/// Narrower and unsigned integers are left out, because not every reader unpacks them.
fn is_stored_as_integer(data_type: &DataType) -> bool {
    matches!(
        data_type,
        DataType::Int32 | DataType::Int64 | DataType::Decimal64(..) | DataType::Timestamp(..)
    )
}

/// A dictionary of such values takes most of the time of a save, and is then given up.
fn is_mostly_distinct(values: &dyn Array) -> bool {
    let distinct = if let Some(texts) = values.as_string_opt::<i64>() {
        FxHashSet::from_iter(texts.iter()).len()
    } else if let Some(width) = values.data_type().primitive_width() {
        let data = values.to_data();
        FxHashSet::from_iter(data.buffers()[0].chunks_exact(width)).len()
    } else {
        return false;
    };
    let present = values.len() - values.null_count();
    present >= SAMPLE_VALUES_MIN && distinct > present / 4 * 3
}
