//! Decodes a row group in batches of bounded size, and verifies its number of rows.
//!
//! The decoder takes a number of rows per batch. The footer gives only their average size, so the
//! pages that a batch loads are measured too. If they are too large, decoding starts again with
//! fewer rows per batch, and drops the rows that it has already returned.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow_array::RecordBatch;
use parking_lot::Mutex;
use parquet::arrow::arrow_reader::{ParquetRecordBatchReader, RowGroups};
use parquet::arrow::{FieldLevels, ProjectionMask};
use parquet::column::page::{Page, PageIterator, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, RowGroupMetaData};
use parquet::file::reader::Length;
use parquet::file::serialized_reader::SerializedPageReader;

use super::chunks::{Chunks, io_error};
use crate::files::file_system::invalid_data;
use crate::files::listing::InputFile;

/// The intended size of a batch of average rows.
const TARGET_BYTES: u64 = 1 << 20;
/// A batch of several rows may load this much, besides one page of each column.
const LIMIT_BYTES: u64 = 8 << 20;
/// The assumed size of a decoded value with its levels.
const VALUE_BYTES: u64 = 12;

pub(crate) struct Batches<'a> {
    group: RowGroup<'a>,
    levels: FieldLevels,
    reader: ParquetRecordBatchReader,
    /// A power of two, so that the batches after a restart end where earlier ones did.
    batch_rows: usize,
    decoded_rows: usize,
    returned_rows: usize,
}

impl<'a> Batches<'a> {
    pub(super) fn new(group: RowGroup<'a>, levels: FieldLevels, max_rows: usize) -> Result<Self> {
        let fitting = usize::try_from(TARGET_BYTES / group.average_row_bytes().max(1))?;
        let batch_rows = 1 << fitting.clamp(1, max_rows).ilog2();
        let reader = group.reader(&levels, batch_rows)?;
        Ok(Self {
            group,
            levels,
            reader,
            batch_rows,
            decoded_rows: 0,
            returned_rows: 0,
        })
    }

    pub(crate) fn next_batch(&mut self) -> io::Result<Option<RecordBatch>> {
        let stated = self.group.rows;
        while let Some(batch) = self.decode()? {
            self.decoded_rows += batch.num_rows();
            if self.decoded_rows > stated {
                break;
            } else if self.decoded_rows > self.returned_rows {
                self.returned_rows = self.decoded_rows;
                return Ok(Some(batch));
            }
        }
        if self.decoded_rows != stated {
            return Err(invalid_data(format!(
                "row group {} states {stated} rows, but {} were decoded: the file is damaged",
                self.group.index, self.decoded_rows
            )));
        }
        Ok(None)
    }

    fn decode(&mut self) -> io::Result<Option<RecordBatch>> {
        loop {
            self.group.meter.lock().start_batch(self.batch_rows);
            // The decoder panics on some damaged pages. It is not used after an error.
            let result = catch_unwind(AssertUnwindSafe(|| self.reader.next().transpose()))
                .map_err(|_| invalid_data("a page cannot be decoded: the file is damaged"))?;
            let interruption = self.group.meter.lock().interruption.take();
            match interruption {
                None => return result.map_err(invalid_data),
                Some(Interruption::Failed(error)) => return Err(error),
                Some(Interruption::TooLarge) => {
                    (self.batch_rows, self.decoded_rows) = (self.batch_rows.div_ceil(8), 0);
                    self.reader = self
                        .group
                        .reader(&self.levels, self.batch_rows)
                        .map_err(io_error)?;
                }
            }
        }
    }
}

pub(super) struct RowGroup<'a> {
    metadata: &'a ParquetMetaData,
    index: usize,
    rows: usize,
    /// The column chunks to read, by the index of their leaf.
    columns: BTreeMap<usize, ColumnChunkMetaData>,
    chunks: Arc<Chunks>,
    meter: Arc<Mutex<Meter>>,
}

impl<'a> RowGroup<'a> {
    pub(super) fn open(
        file: &InputFile,
        metadata: &'a ParquetMetaData,
        index: usize,
        mask: &ProjectionMask,
    ) -> Result<Self> {
        let (mut chunks, mut columns) = (Chunks::new(file), BTreeMap::new());
        for (leaf, column) in metadata.row_group(index).columns().iter().enumerate() {
            if mask.leaf_included(leaf) {
                columns.insert(leaf, with_true_range(column, metadata, chunks.len())?);
            }
        }
        chunks.prefetch(columns.values())?;
        let rows = metadata.row_group_num_rows(index)?;
        Ok(Self {
            metadata,
            index,
            rows,
            columns,
            chunks: chunks.into(),
            meter: Arc::default(),
        })
    }

    fn average_row_bytes(&self) -> u64 {
        let sizes = self.columns.values().flat_map(|column| {
            let unencoded = column.unencoded_byte_array_data_bytes().unwrap_or(0);
            [
                column.uncompressed_size().max(unencoded).unsigned_abs(),
                column
                    .num_values()
                    .unsigned_abs()
                    .saturating_mul(VALUE_BYTES),
            ]
        });
        sizes.fold(0, u64::saturating_add) / self.rows.max(1) as u64
    }

    fn reader(&self, levels: &FieldLevels, batch_rows: usize) -> Result<ParquetRecordBatchReader> {
        ParquetRecordBatchReader::try_new_with_row_groups(levels, self, batch_rows, None)
    }
}

/// Whether the writer left the header of a dictionary page out of the size of its column chunk, as
/// the first releases of parquet-mr did. They wrote no version.
fn understates_sizes(metadata: &ParquetMetaData) -> bool {
    metadata.file_metadata().created_by() == Some("parquet-mr")
}

/// Checks the byte range of a column chunk, and corrects the known mistakes of writers.
fn with_true_range(
    column: &ColumnChunkMetaData,
    metadata: &ParquetMetaData,
    file_bytes: u64,
) -> Result<ColumnChunkMetaData> {
    const PAGE_HEADER_BYTES: u64 = 100;
    // Offset 0 holds the magic number, so it means that there is no dictionary.
    let dictionary = column
        .dictionary_page_offset()
        .filter(|offset| *offset != 0);
    let start = u64::try_from(dictionary.unwrap_or_else(|| column.data_page_offset()))?;
    let mut length = u64::try_from(column.compressed_size())?;
    if understates_sizes(metadata) {
        length += PAGE_HEADER_BYTES.min(file_bytes.saturating_sub(start + length));
    }
    column
        .clone()
        .into_builder()
        .set_dictionary_page_offset(dictionary)
        .set_total_compressed_size(length.try_into()?)
        .build()
}

impl RowGroups for RowGroup<'_> {
    fn num_rows(&self) -> usize {
        self.rows
    }

    fn column_chunks(&self, leaf: usize) -> Result<Box<dyn PageIterator>> {
        let column = &self.columns[&leaf];
        Ok(Box::new(OneChunk(Some(Box::new(Pages {
            reader: SerializedPageReader::new(self.chunks.clone(), column, self.rows, None)?,
            name: column.column_path().string(),
            values_left: understates_sizes(self.metadata)
                .then(|| column.num_values().unsigned_abs()),
            meter: self.meter.clone(),
            last_batch: 0,
        })))))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new(std::iter::once(self.metadata.row_group(self.index)))
    }

    fn metadata(&self) -> &ParquetMetaData {
        self.metadata
    }
}

struct OneChunk(Option<Box<dyn PageReader>>);

impl Iterator for OneChunk {
    type Item = Result<Box<dyn PageReader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.take().map(Ok)
    }
}

impl PageIterator for OneChunk {}

/// What the columns have loaded for the current batch.
#[derive(Default)]
struct Meter {
    batch: u64,
    bytes_left: u64,
    /// Kept here, because the decoder turns errors into text.
    interruption: Option<Interruption>,
}

enum Interruption {
    TooLarge,
    Failed(io::Error),
}

impl Meter {
    fn start_batch(&mut self, rows: usize) {
        self.batch += 1;
        self.bytes_left = if rows > 1 { LIMIT_BYTES } else { u64::MAX };
    }

    fn interrupt(&mut self, cause: Interruption) -> ParquetError {
        self.interruption = Some(cause);
        ParquetError::General("decoding was interrupted".into())
    }
}

/// The pages of one column chunk.
struct Pages {
    reader: SerializedPageReader<Chunks>,
    name: String,
    /// Marks the end of a chunk whose size is not known exactly.
    values_left: Option<u64>,
    meter: Arc<Mutex<Meter>>,
    /// The batch that loaded the last data page.
    last_batch: u64,
}

impl Pages {
    fn read<T>(
        &mut self,
        f: fn(&mut SerializedPageReader<Chunks>) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        if self.values_left == Some(0) {
            return Ok(None);
        }
        f(&mut self.reader).map_err(io_error).map_err(|error| {
            let error = io::Error::new(error.kind(), format!("column {}: {error}", self.name));
            self.meter.lock().interrupt(Interruption::Failed(error))
        })
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let page = self.read(PageReader::get_next_page)?;
        if let Some(page) = page.as_ref().filter(|page| page.is_data_page()) {
            let values = u64::from(page.num_values());
            self.values_left = self.values_left.map(|left| left.saturating_sub(values));
            let mut meter = self.meter.lock();
            if std::mem::replace(&mut self.last_batch, meter.batch) == meter.batch {
                let bytes = page.buffer().len() as u64 + values * VALUE_BYTES;
                let left = meter.bytes_left.checked_sub(bytes);
                meter.bytes_left = left.ok_or_else(|| meter.interrupt(Interruption::TooLarge))?;
            }
        }
        Ok(page)
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.read(PageReader::peek_next_page)
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.get_next_page().map(drop)
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        Ok(self
            .read(|reader| reader.at_record_boundary().map(Some))?
            .unwrap_or(true))
    }
}

impl Iterator for Pages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
