//! Copies a guest's memory and disk to another host. A first pass copies everything while the guest
//! runs. Later passes copy what the guest has written in the meantime.

use std::io;

use anyhow::{Context, Result, ensure};
use live_migration::linux::{GuestRam, WriteLog};
use live_migration::{PageRange, PageSet};
use machine::kernel::Ram;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// A run of consecutive pages, given as the first page's number and the contents.
#[derive(Clone, Debug, PartialEq, Hash, Serialize, Deserialize)]
pub(crate) struct Pages(u64, ByteBuf);

impl Pages {
    /// Returns the total size of the pages in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.1.len() as u64
    }
}

/// Tracks which pages of its memory a running guest writes.
#[derive(Debug)]
pub(crate) struct DirtyLog {
    ram: GuestRam,
    /// The log of written pages, or `None` if the host cannot track writes. In that case, every
    /// page counts as dirty.
    log: Option<WriteLog>,
}

impl DirtyLog {
    pub(crate) fn start(ram: &Ram) -> Result<Self> {
        let ram = GuestRam::new(ram)
            .context("the size of guest memory is not a multiple of the page size")?;
        let log = WriteLog::start(&ram).ok();
        Ok(Self { ram, log })
    }

    pub(crate) fn ram(&self) -> GuestRam {
        self.ram.clone()
    }

    /// Returns the pages written since the last call.
    pub(crate) fn take_dirty_pages(&mut self) -> io::Result<PageSet> {
        match &mut self.log {
            Some(log) => log.take(),
            None => Ok(PageSet::full(self.ram.layout(0).pages)),
        }
    }

    /// Returns whether the host can track writes.
    pub(crate) fn is_supported(&self) -> bool {
        self.log.is_some()
    }
}

/// Storage that is copied page by page. This is either guest memory or a disk, whose blocks act as
/// pages.
pub(crate) trait PageStore {
    /// Returns the number of pages and the page size in bytes.
    fn layout(&self) -> (u64, usize);

    /// Reads pages, starting with page `first`.
    fn read_pages(&self, first: u64, into: &mut [u8]);

    /// Writes pages, starting with page `first`.
    fn write_pages(&self, first: u64, from: &[u8]);
}

impl PageStore for GuestRam {
    fn layout(&self) -> (u64, usize) {
        let layout = self.layout(0);
        (layout.pages, layout.page_size as usize)
    }

    fn read_pages(&self, first: u64, into: &mut [u8]) {
        let (_, size) = PageStore::layout(self);
        for (page, bytes) in (first..).zip(into.chunks_exact_mut(size)) {
            self.read(page, bytes);
        }
    }

    fn write_pages(&self, first: u64, from: &[u8]) {
        self.write(first, from);
    }
}

/// Reads pages, in chunks of limited length.
pub(crate) fn read<'a, T: PageStore>(
    from: &'a T,
    pages: &PageSet,
) -> impl Iterator<Item = Pages> + use<'a, T> {
    let chunks = pages.ranges().into_iter().flat_map(split_into_chunks);
    chunks.map(|chunk| read_chunk(from, chunk))
}

/// Lazily reads all pages in chunks. All-zero chunks are skipped, so the destination must start out
/// zeroed.
pub(crate) fn read_all<T: PageStore>(from: &T) -> impl Iterator<Item = Pages> {
    let all = PageSet::full(from.layout().0);
    read(from, &all).filter(|Pages(_, bytes)| !is_zero(bytes))
}

/// Returns whether all bytes are zero. Slice comparison is fast in debug builds too.
fn is_zero(bytes: &[u8]) -> bool {
    let zeros = [0; 4096];
    let mut chunks = bytes.chunks(zeros.len());
    chunks.all(|chunk| *chunk == zeros[..chunk.len()])
}

fn split_into_chunks(range: PageRange) -> impl Iterator<Item = PageRange> {
    let firsts = range.pages().step_by(CHUNK_PAGES as usize);
    firsts.map(move |first| PageRange {
        first,
        count: u32::try_from(range.end() - first).map_or(CHUNK_PAGES, |left| left.min(CHUNK_PAGES)),
    })
}

fn read_chunk(from: &impl PageStore, chunk: PageRange) -> Pages {
    let (_, size) = from.layout();
    let mut bytes = vec![0; size * chunk.count as usize];
    from.read_pages(chunk.first, &mut bytes);
    Pages(chunk.first, ByteBuf::from(bytes))
}

/// Writes pages received from another host. Writes nothing if any range is invalid.
pub(crate) fn write(to: &impl PageStore, pages: &[Pages]) -> Result<()> {
    let (page_count, size) = to.layout();
    // Validate all ranges before the first write.
    for Pages(first, bytes) in pages {
        let end = first.checked_add((bytes.len() / size) as u64);
        let is_in_range = end.is_some_and(|end| end <= page_count);
        ensure!(
            is_in_range && bytes.len().is_multiple_of(size),
            "the other host sent pages outside of the guest's memory or disk"
        );
    }
    for Pages(first, bytes) in pages {
        to.write_pages(*first, bytes);
    }
    Ok(())
}

/// Pages per chunk: 256 KiB.
const CHUNK_PAGES: u32 = 64;

#[cfg(test)]
mod tests {
    use machine::kernel::allocate_ram;
    use vm_memory::{Bytes, GuestAddress};

    use super::*;

    fn ram() -> (Ram, GuestRam) {
        let ram = allocate_ram(1 << 20).unwrap();
        let pages = GuestRam::new(&ram).unwrap();
        (ram, pages)
    }

    #[test]
    fn memory_round_trips() {
        let (from, from_pages) = ram();
        let (to, to_pages) = ram();
        for at in [0, 0x4_0000, 0xf_ffff] {
            from.write_obj(7_u8, GuestAddress(at)).unwrap();
        }
        let all: Vec<_> = read_all(&from_pages).collect();
        assert_eq!(all.len(), 3, "the piece without content is left out");
        write(&to_pages, &all).unwrap();
        from.write_obj(0_u8, GuestAddress(0xf_ffff)).unwrap();
        let mut last = PageSet::new(256);
        last.insert(255);
        let last: Vec<_> = read(&from_pages, &last).collect();
        write(&to_pages, &last).unwrap();
        let byte = |at| to.read_obj::<u8>(GuestAddress(at)).unwrap();
        assert_eq!([0, 1, 0x4_0000, 0xf_ffff].map(byte), [7, 0, 7, 0]);
    }

    #[test]
    fn out_of_range_pages_are_rejected_before_writing() {
        let (ram, pages) = ram();
        let page = |first, length| Pages(first, ByteBuf::from(vec![7; length]));
        for wrong in [page(256, 4096), page(u64::MAX, 4096), page(1, 100)] {
            assert!(write(&pages, &[page(0, 4096), wrong]).is_err());
        }
        assert_eq!(ram.read_obj::<u8>(GuestAddress(0)).unwrap(), 0);
    }
}
