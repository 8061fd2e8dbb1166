//! The rows that stages exchange. Each contains one block.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, BinaryArray, BinaryBuilder, Int32Array, RecordBatch, UInt32Array, UInt64Array,
};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::error::Result;

use crate::error::Error;

/// A row with one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    /// The shuffle that the block belongs to, or [`NO_SHUFFLE`].
    pub(crate) shuffle: u64,
    /// The map task that produced the block.
    pub(crate) map: u32,
    /// The partition that reads the block.
    pub(crate) reduce: u32,
    /// The value that Ballista hashes to select the partition.
    pub(crate) token: i32,
    /// The contents of the block.
    pub(crate) block: Vec<u8>,
}

/// The value of [`Row::shuffle`] in rows that belong to no shuffle: source rows, which hold only a
/// partition number, and result rows.
pub(crate) const NO_SHUFFLE: u64 = u64::MAX;
/// The column that Ballista hashes.
pub(crate) const TOKEN: usize = 3;

pub(crate) fn schema() -> SchemaRef {
    Arc::new(Schema::new(vec![
        Field::new("shuffle", DataType::UInt64, false),
        Field::new("map", DataType::UInt32, false),
        Field::new("reduce", DataType::UInt32, false),
        Field::new("token", DataType::Int32, false),
        Field::new("block", DataType::Binary, false),
    ]))
}

pub(crate) fn to_batch(rows: &[Row]) -> Result<RecordBatch> {
    let mut blocks = BinaryBuilder::new();
    rows.iter().for_each(|row| blocks.append_value(&row.block));
    let columns: Vec<ArrayRef> = vec![
        Arc::new(UInt64Array::from_iter_values(
            rows.iter().map(|r| r.shuffle),
        )),
        Arc::new(UInt32Array::from_iter_values(rows.iter().map(|r| r.map))),
        Arc::new(UInt32Array::from_iter_values(rows.iter().map(|r| r.reduce))),
        Arc::new(Int32Array::from_iter_values(rows.iter().map(|r| r.token))),
        Arc::new(blocks.finish()),
    ];
    Ok(RecordBatch::try_new(schema(), columns)?)
}

/// Adds the rows of `batch` to `rows`, grouped by the partition that reads them.
pub(crate) fn group_by_partition(
    batch: &RecordBatch,
    rows: &mut BTreeMap<u32, Vec<Row>>,
) -> Result<(), Error> {
    fn column<'a, T: 'static>(batch: &'a RecordBatch, i: usize) -> Result<&'a T, Error> {
        batch
            .columns()
            .get(i)
            .and_then(|column| column.as_any().downcast_ref::<T>())
            .ok_or_else(|| Error::Rows {
                what: format!("column {i} is not a block's"),
            })
    }
    let shuffles = column::<UInt64Array>(batch, 0)?;
    let maps = column::<UInt32Array>(batch, 1)?;
    let reduces = column::<UInt32Array>(batch, 2)?;
    let tokens = column::<Int32Array>(batch, TOKEN)?;
    let blocks = column::<BinaryArray>(batch, 4)?;
    for i in 0..batch.num_rows() {
        rows.entry(reduces.value(i)).or_default().push(Row {
            shuffle: shuffles.value(i),
            map: maps.value(i),
            reduce: reduces.value(i),
            token: tokens.value(i),
            block: blocks.value(i).to_vec(),
        });
    }
    Ok(())
}
