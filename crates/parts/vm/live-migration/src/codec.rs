//! Batches of pages: zero, raw, as a delta against the version sent before, or compressed.
//!
//! The payload of a frame with pages consists of their data, then records that describe the data,
//! then the batch's number and the length of the records. The records are last because the form of
//! a page is only known once it has been copied.

mod batch;
mod delta;
mod encoder;

pub use batch::{BATCH_PAGES_MAX, BatchError, Body, PageBatch, PageError, Record};
pub use delta::DeltaCache;
pub use encoder::{Batch, PageEncoder};

/// How a record's pages are encoded. It is stored in the low two bits of the record's second
/// number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Zero = 0,
    Raw = 1,
    Delta = 2,
    Zstd = 3,
}
