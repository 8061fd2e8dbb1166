//! Detects writes that may have allocated qcow2 metadata, whose refcounts must then be flushed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use parking_lot::Mutex;

use super::header::Header;

/// Tracks the L2 tables and refcount blocks whose own refcounts are already on disk.
///
/// `imago` starts using a new table immediately, but does not write the table's refcount until the
/// next flush. If the process were killed in between, the next user of the image would overwrite
/// the table. We therefore flush whenever a table may have been allocated. All other writes are
/// ordered so that the image stays consistent.
#[derive(Debug)]
pub(crate) struct MetadataTracker {
    file: File,
    /// Number of guest bytes that one L2 table covers.
    l2_coverage: u64,
    /// Number of file bytes that one refcount block covers.
    refcount_block_coverage: u64,
    flushed: Mutex<FlushedMetadata>,
}

#[derive(Debug, Default)]
struct FlushedMetadata {
    l2_tables: BTreeSet<u64>,
    refcount_blocks: u64,
}

impl MetadataTracker {
    pub(crate) fn new(file: &File, header: &Header) -> io::Result<Self> {
        let cluster = header.cluster_size()?;
        Ok(Self {
            file: file.try_clone()?,
            l2_coverage: cluster * cluster / 8,
            refcount_block_coverage: cluster * ((cluster * 8) >> header.refcount_order.min(6)),
            flushed: Mutex::default(),
        })
    }

    /// Returns whether a write to these bytes of the disk may have created a table.
    pub(crate) fn may_have_allocated(&self, offset: u64, length: u64) -> io::Result<bool> {
        // An empty write allocates no L2 table, so it must not count as the table's first write.
        if length == 0 {
            return Ok(false);
        }
        let refcount_blocks = self
            .file
            .metadata()?
            .len()
            .div_ceil(self.refcount_block_coverage);
        let mut flushed = self.flushed.lock();
        let mut is_new = refcount_blocks != flushed.refcount_blocks;
        flushed.refcount_blocks = refcount_blocks;
        // `imago` does not report allocations, so assume that the first write to the range of each
        // L2 table allocates that table.
        for table in offset / self.l2_coverage..(offset + length).div_ceil(self.l2_coverage) {
            is_new |= flushed.l2_tables.insert(table);
        }
        Ok(is_new)
    }
}
