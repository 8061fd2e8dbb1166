//! Stores file contents in pages of memory. Pages that were never written are read directly from
//! the initramfs.
#![expect(unsafe_code, reason = "pages that programs may have mapped")]

use alloc::vec::Vec;
use core::ptr::with_exposed_provenance_mut;

use syscalls::Errno;

use super::Result;
use super::frames::{self, PAGE};
use crate::shared::Shared;

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct FileContents(Shared<Data>);

#[derive(Debug, Default)]
struct Data {
    size: usize,
    /// The file's initial contents in the initramfs.
    initial: &'static [u8],
    /// The address of each page's frame. 0 means that the page has no frame, and reads as its
    /// initial contents or as zeros.
    pages: Vec<usize>,
    /// Whether the file was ever mapped. If so, truncated pages stay allocated until the file is
    /// dropped.
    is_mapped: bool,
    truncated_pages: Vec<usize>,
}

/// The location of a page's bytes.
enum Source {
    Zeros,
    At(*const u8),
}

impl FileContents {
    pub(super) fn new(initial: &'static [u8]) -> Self {
        let contents = Self::default();
        contents.0.with(|data| {
            data.size = initial.len();
            data.initial = initial;
        });
        contents
    }

    pub(super) fn size(&self) -> usize {
        self.0.with(|data| data.size)
    }

    /// Reads from `offset` on, up to the end of the file.
    pub(super) fn read(&self, offset: usize, into: &mut [u8]) -> usize {
        let length = into.len().min(self.size().saturating_sub(offset));
        let mut done = 0;
        while done < length {
            let at = offset + done;
            let count = (PAGE - at % PAGE).min(length - done);
            let part = &mut into[done..done + count];
            // Copy outside the lock: the destination may be a mapping of this file, whose page
            // fault takes the lock too.
            match self.0.with(|data| data.locate_bytes(at, count)) {
                Source::Zeros => part.fill(0),
                // SAFETY: `from` and `part` are valid for `count` bytes, and no other thread runs.
                Source::At(from) => unsafe { part.as_mut_ptr().copy_from(from, count) },
            }
            done += count;
        }
        length
    }

    /// Writes at `offset`, and extends the file if it is shorter.
    pub(super) fn write(&self, offset: usize, from: &[u8]) -> Result {
        if from.is_empty() {
            return Ok(0);
        }
        let end = offset.checked_add(from.len()).ok_or(Errno::EFBIG)?;
        if self.0.with(|data| data.prepare_growth(end)).is_none() {
            return Err(Errno::ENOSPC);
        }
        let mut done = 0;
        while done < from.len() {
            let at = offset + done;
            let count = (PAGE - at % PAGE).min(from.len() - done);
            let Some(page) = self.0.with(|data| data.writable_page(at / PAGE)) else {
                break;
            };
            let to = with_exposed_provenance_mut::<u8>(page + at % PAGE);
            // SAFETY: the page belongs to this file, and no other thread runs.
            unsafe { to.copy_from(from[done..].as_ptr(), count) };
            done += count;
        }
        if done == 0 {
            return Err(Errno::ENOSPC);
        }
        let end = end - (from.len() - done);
        self.0.with(|data| data.size = data.size.max(end));
        Ok(done)
    }

    /// Truncates the file, or extends it with zeros.
    pub(super) fn resize(&self, size: usize) -> Result {
        let resized = self.0.with(|data| data.resize(size));
        resized.map(|()| 0).ok_or(Errno::ENOSPC)
    }

    /// Returns the frame to map for page `index`. A shared mapping gets a writable copy of
    /// initramfs data. Returns `None` past the end of the file, or if memory is exhausted.
    pub(super) fn page(&self, index: usize, is_shared: bool) -> Option<usize> {
        self.0.with(|data| {
            if index * PAGE >= data.size {
                return None;
            }
            data.is_mapped = true;
            let frame = data.pages.get(index).copied().unwrap_or(0);
            if frame != 0 {
                return Some(frame);
            }
            let initial = data.initial.get(index * PAGE..(index + 1) * PAGE);
            match initial.map(|page| page.as_ptr().addr()) {
                Some(page) if page.is_multiple_of(PAGE) && !is_shared => Some(page),
                _ => data.writable_page(index),
            }
        })
    }
}

impl Data {
    fn locate_bytes(&self, at: usize, count: usize) -> Source {
        let page = self.pages.get(at / PAGE).copied().unwrap_or(0);
        if page != 0 {
            return Source::At(with_exposed_provenance_mut::<u8>(page + at % PAGE));
        }
        // Pages that were never written come from the initramfs, or else are holes.
        match self.initial.get(at..at + count) {
            Some(initial) => Source::At(initial.as_ptr()),
            None => Source::Zeros,
        }
    }

    /// Returns a writable frame for page `index`, copying its initial contents on first use.
    fn writable_page(&mut self, index: usize) -> Option<usize> {
        if self.pages.len() <= index {
            self.pages.try_reserve(index + 1 - self.pages.len()).ok()?;
            self.pages.resize(index + 1, 0);
        }
        if self.pages[index] == 0 {
            let page = frames::allocate_zeroed()?;
            let start = index * PAGE;
            let initial = self.initial.get(start..).unwrap_or_default();
            let initial = &initial[..initial.len().min(PAGE)];
            let to = with_exposed_provenance_mut::<u8>(page);
            // SAFETY: the page is new.
            unsafe { to.copy_from_nonoverlapping(initial.as_ptr(), initial.len()) };
            self.pages[index] = page;
        }
        Some(self.pages[index])
    }

    /// Prepares to extend the file to `end`: copies a partial last page out of the initramfs, so
    /// that it is followed by zeros.
    fn prepare_growth(&mut self, end: usize) -> Option<()> {
        let initial = self.initial.len();
        if end > initial && !initial.is_multiple_of(PAGE) {
            self.writable_page(initial / PAGE)?;
        }
        Some(())
    }

    fn resize(&mut self, size: usize) -> Option<()> {
        self.prepare_growth(size)?;
        if size < self.size {
            let page_count = size.div_ceil(PAGE);
            if !size.is_multiple_of(PAGE)
                && let Some(page) = self.writable_page(size / PAGE)
            {
                let from = with_exposed_provenance_mut::<u8>(page + size % PAGE);
                // SAFETY: the range is the tail of a page that this file owns.
                unsafe { from.write_bytes(0, PAGE - size % PAGE) };
            }
            for page in self.pages.drain(page_count.min(self.pages.len())..) {
                match page {
                    0 => {}
                    page if self.is_mapped => self.truncated_pages.push(page),
                    page => frames::release(page),
                }
            }
            self.initial = &self.initial[..self.initial.len().min(size)];
        }
        self.size = size;
        Some(())
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        let pages = self.pages.iter().chain(&self.truncated_pages);
        pages
            .filter(|&&page| page != 0)
            .for_each(|&page| frames::release(page));
    }
}

#[cfg(test)]
mod tests {
    use super::FileContents;

    #[test]
    fn empty_write_past_end_does_not_extend_file() {
        let file = FileContents::default();
        assert_eq!(file.write(100, &[]), Ok(0));
        assert_eq!(file.size(), 0);
    }
}
