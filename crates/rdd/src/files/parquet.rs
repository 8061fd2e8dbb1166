//! Converts between Parquet's columns and rows.
//!
//! Reading goes from `input` and `batches` through `column` to `cursor`. Saving goes from `shape`
//! through `builder` to `output`.

mod batches;
pub(super) mod builder;
pub(super) mod chunks;
mod column;
mod column_order;
mod cursor;
mod dialect;
mod filter;
mod footer;
pub(crate) mod format;
pub(super) mod input;
mod kind;
pub(super) mod output;
pub(super) mod scan;
pub(super) mod schema;
pub(super) mod shape;
mod statistics;
