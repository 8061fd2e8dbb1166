//! Checks a qcow2 image's reference counts before the image is written.
//!
//! Any cluster with a reference count of zero can be allocated. If a table that is in use has lost
//! its reference count, the next write could therefore overwrite the table. See "Host cluster
//! management" in QEMU's `docs/interop/qcow2.rst`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::header::{Header, read_be};

/// Checks that the clusters of the header and of all tables have nonzero reference counts.
pub(crate) fn check_metadata_refcounts(file: &File, header: &Header) -> io::Result<()> {
    match metadata_has_refcounts(file, header) {
        Ok(true) => Ok(()),
        Ok(false) => Err(corrupt_refcounts()),
        // A table offset points past the end of the file.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(corrupt_refcounts()),
        Err(error) => Err(error),
    }
}

fn corrupt_refcounts() -> io::Error {
    let text = "its reference counts are damaged: repair it (qemu-img check -r all)";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn metadata_has_refcounts(file: &File, header: &Header) -> io::Result<bool> {
    // The header is untrusted: bound the table sizes before iterating over them.
    if header.l1_entries * 8 > L1_MAX || header.refcount_table_clusters > REFCOUNT_TABLE_MAX {
        return Ok(false);
    }
    let mut counts = RefcountReader::new(file, header)?;
    let size = counts.cluster_size;
    let bytes = header.refcount_table_clusters * size;
    let areas = [
        (0, 1),
        (header.refcount_table, bytes),
        (header.l1_table, header.l1_entries * 8),
    ];
    for (start, length) in areas {
        let end = start.checked_add(length).ok_or_else(corrupt_refcounts)?;
        for cluster in start / size..end.div_ceil(size) {
            if !counts.has_refcount(cluster)? {
                return Ok(false);
            }
        }
    }
    let l2_tables = TableOffsets::new(file, header.l1_table, header.l1_entries, L1_OFFSET_MASK);
    let blocks = TableOffsets::new(file, header.refcount_table, bytes / 8, REFCOUNT_OFFSET_MASK);
    for table in l2_tables.chain(blocks) {
        if !counts.has_refcount(table? / size)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Looks up the reference counts of clusters, and caches the most recently used refcount block.
struct RefcountReader<'a> {
    file: &'a File,
    header: &'a Header,
    cluster_size: u64,
    cached_index: u64,
    block: Vec<u8>,
}

impl<'a> RefcountReader<'a> {
    fn new(file: &'a File, header: &'a Header) -> io::Result<Self> {
        if header.refcount_order > 6 {
            return Err(corrupt_refcounts());
        }
        Ok(Self {
            file,
            header,
            cluster_size: header.cluster_size()?,
            cached_index: u64::MAX,
            block: Vec::new(),
        })
    }

    fn has_refcount(&mut self, cluster: u64) -> io::Result<bool> {
        let order = self.header.refcount_order;
        let entries_per_block = (self.cluster_size * 8) >> order;
        if self.cached_index != cluster / entries_per_block {
            self.load(cluster / entries_per_block)?;
        }
        let bit = usize::try_from((cluster % entries_per_block) << order).unwrap_or(usize::MAX);
        let counted = match order {
            // Refcounts narrower than a byte are packed starting at the least significant bit.
            0..3 => {
                let byte = self.block.get(bit / 8).copied().unwrap_or(0);
                byte >> (bit % 8) & ((1 << (1 << order)) - 1) != 0
            }
            _ => {
                let bytes = self.block.get(bit / 8..).unwrap_or_default();
                bytes.iter().take(1 << (order - 3)).any(|byte| *byte != 0)
            }
        };
        Ok(counted)
    }

    fn load(&mut self, block_index: u64) -> io::Result<()> {
        self.cached_index = block_index;
        self.block.clear();
        let entries = self.header.refcount_table_clusters * self.cluster_size / 8;
        if block_index >= entries {
            return Ok(());
        }
        let entry = self.header.refcount_table.checked_add(block_index * 8);
        let at =
            read_be::<8>(self.file, entry.ok_or_else(corrupt_refcounts)?)? & REFCOUNT_OFFSET_MASK;
        // An unallocated refcount block means that all its clusters are free.
        if at != 0 {
            let length = usize::try_from(self.cluster_size).unwrap_or(0);
            self.block.resize(length, 0);
            self.file.read_exact_at(&mut self.block, at)?;
        }
        Ok(())
    }
}

/// Iterates over the nonzero file offsets in a table. The table is read in chunks, because its size
/// comes from the untrusted header.
struct TableOffsets<'a> {
    file: &'a File,
    at: u64,
    remaining: u64,
    offset_mask: u64,
    chunk: std::vec::IntoIter<u64>,
}

impl<'a> TableOffsets<'a> {
    fn new(file: &'a File, at: u64, entries: u64, offset_mask: u64) -> Self {
        Self {
            file,
            at,
            remaining: entries,
            offset_mask,
            chunk: Vec::new().into_iter(),
        }
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let count = self.remaining.min(CHUNK_ENTRIES);
        let mut bytes = vec![0; usize::try_from(count * 8).unwrap_or(0)];
        self.file.read_exact_at(&mut bytes, self.at)?;
        self.at += count * 8;
        self.remaining -= count;
        let entries = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        let offsets: Vec<_> = entries
            .map(|entry| entry & self.offset_mask)
            .filter(|offset| *offset != 0)
            .collect();
        self.chunk = offsets.into_iter();
        Ok(())
    }
}

impl Iterator for TableOffsets<'_> {
    type Item = io::Result<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(offset) = self.chunk.next() {
                return Some(Ok(offset));
            }
            if self.remaining == 0 {
                return None;
            }
            if let Err(error) = self.read_chunk() {
                self.remaining = 0;
                return Some(Err(error));
            }
        }
    }
}

/// Maximum size of the L1 table in bytes, and maximum number of refcount table clusters, as in
/// QEMU.
const L1_MAX: u64 = 32 << 20;
const REFCOUNT_TABLE_MAX: u64 = (8 << 20) / 512;
/// Number of entries read at a time.
const CHUNK_ENTRIES: u64 = 4096;
/// The bits of an L1 entry that hold the L2 table's offset.
const L1_OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// The bits of a refcount table entry that hold the refcount block's offset.
const REFCOUNT_OFFSET_MASK: u64 = !0x1ff;
