//! Conversion between memory chunks and the pages of a snapshot file.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;

use serde_bytes::ByteBuf;
use vm_snapshot::{Fill, Memory, PAGE, ReadAt, WriteError, Writer};

use super::FileError;
use super::memory::CopiedMemory;
use crate::memory::{CHUNK, is_zero};

/// The page numbers that a byte range touches.
pub(super) fn pages_in_byte_range(start: u64, length: u64) -> Range<u64> {
    let page = PAGE as u64;
    start / page..(start + length).div_ceil(page)
}

/// Writes a chunk unless it is all zero, in which case [`mark_unwritten_pages_zero`] covers it.
pub(super) fn write_chunk<W: Write>(
    writer: &mut Writer<W>,
    start: u64,
    bytes: &[u8],
) -> Result<(), WriteError> {
    if is_zero(bytes) {
        return Ok(());
    }
    writer.pages(start / PAGE as u64, &pad_to_page_boundary(bytes))
}

/// Marks every page of `regions` that has not been written to the file as a zero page.
pub(super) fn mark_unwritten_pages_zero<W: Write>(
    writer: &mut Writer<W>,
    regions: &[(u64, u64)],
) -> Result<(), WriteError> {
    let mut regions = regions.iter();
    regions.try_for_each(|&(start, length)| {
        writer.fill(pages_in_byte_range(start, length), Fill::Zero)
    })
}

/// Writes the pages that differ from `before`.
pub(super) fn write_changes<W: Write>(
    memory: &CopiedMemory,
    writer: &mut Writer<W>,
    before: &CopiedMemory,
) -> Result<(), WriteError> {
    let own: BTreeMap<_, _> = memory.chunks().collect();
    let old: BTreeMap<_, _> = before.chunks().collect();
    for &(start, length) in &memory.regions {
        for at in (start..start + length).step_by(CHUNK) {
            match (own.get(&at), old.get(&at)) {
                (None, Some(old)) => {
                    writer.fill(pages_in_byte_range(at, old.len() as u64), Fill::Zero)?;
                }
                (Some(own), old) => {
                    let (own, old) = (
                        pad_to_page_boundary(own),
                        old.map(|old| pad_to_page_boundary(old)),
                    );
                    let old = old.as_deref().unwrap_or_default();
                    write_changed_runs(writer, at / PAGE as u64, &own, old)?;
                }
                (None, None) => {}
            }
        }
        writer.fill(pages_in_byte_range(start, length), Fill::Parent)?;
    }
    Ok(())
}

/// Writes each run of changed pages. Pages beyond the end of `old` count as zero.
fn write_changed_runs<W: Write>(
    writer: &mut Writer<W>,
    first: u64,
    own: &[u8],
    old: &[u8],
) -> Result<(), WriteError> {
    let is_same = |page: usize| {
        let range = page * PAGE..(page + 1) * PAGE;
        match old.get(range.clone()) {
            Some(old) => old == &own[range],
            None => is_zero(&own[range]),
        }
    };
    let count = own.len() / PAGE;
    let mut page = 0;
    while page < count {
        let end = (page..count).find(|&page| is_same(page)).unwrap_or(count);
        if end > page {
            writer.pages(first + page as u64, &own[page * PAGE..end * PAGE])?;
        }
        page = end + 1;
    }
    Ok(())
}

/// Pads a chunk with zeros to a page boundary.
pub(super) fn pad_to_page_boundary(bytes: &[u8]) -> Cow<'_, [u8]> {
    let mut bytes = Cow::Borrowed(bytes);
    if !bytes.len().is_multiple_of(PAGE) {
        let length = bytes.len().next_multiple_of(PAGE);
        bytes.to_mut().resize(length, 0);
    }
    bytes
}

/// Reads all nonzero chunks of a file's memory.
pub(super) fn read_all<S: ReadAt>(
    memory: &mut Memory<S>,
    regions: &[(u64, u64)],
) -> Result<Vec<(u64, ByteBuf)>, FileError> {
    let mut chunks = Vec::new();
    for &(start, length) in regions {
        let end = start + length;
        let mut at = start;
        while at < end {
            let length = (end - at).min(CHUNK as u64);
            let pages = pages_in_byte_range(at, length);
            match memory.next_data(pages.start) {
                None => break,
                Some(data) if data.start >= pages.end => {
                    // Skip to the next chunk with data.
                    let skipped = (data.start * PAGE as u64 - start) / CHUNK as u64;
                    at = start + skipped * CHUNK as u64;
                }
                Some(_) => {
                    let count = usize::try_from(pages.end - pages.start).unwrap_or(0);
                    let mut bytes = vec![0; count * PAGE];
                    memory.read(pages.start, &mut bytes)?;
                    bytes.truncate(usize::try_from(length).unwrap_or(0));
                    // Drop chunks that are all zero, because mappable snapshot files store zero
                    // pages as data.
                    if !is_zero(&bytes) {
                        chunks.push((at, ByteBuf::from(bytes)));
                    }
                    at += length;
                }
            }
        }
    }
    Ok(chunks)
}
