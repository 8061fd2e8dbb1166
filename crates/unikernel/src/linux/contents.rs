//! The contents of files: pages in memory. Pages that were never written stay in the initramfs.
#![expect(unsafe_code, reason = "pages that programs may have mapped")]

use alloc::vec::Vec;
use core::ptr::with_exposed_provenance_mut;

use syscalls::Errno;

use super::Result;
use super::frames::{self, PAGE};
use crate::shared::Shared;

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct Contents(Shared<Data>);

#[derive(Debug, Default)]
struct Data {
    size: usize,
    /// The initial contents.
    given: &'static [u8],
    /// The address of each page; 0 if it has its initial contents, or zeros.
    pages: Vec<usize>,
    /// Whether programs may have mapped the file's own pages, which are then kept as long as the
    /// file.
    is_mapped: bool,
    kept: Vec<usize>,
}

/// The location of a page's bytes.
enum Source {
    Zeros,
    At(*const u8),
}

impl Contents {
    pub(super) fn new(given: &'static [u8]) -> Self {
        let contents = Self::default();
        contents.0.with(|data| {
            data.size = given.len();
            data.given = given;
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
            // Copied outside of the lock: the program's memory may be a page of this file that is
            // not mapped yet.
            match self.0.with(|data| data.source(at, count)) {
                Source::Zeros => part.fill(0),
                // SAFETY: there are this many bytes, and no other thread runs.
                Source::At(from) => unsafe { part.as_mut_ptr().copy_from(from, count) },
            }
            done += count;
        }
        length
    }

    /// Writes at `offset`, and extends the file if it is shorter.
    pub(super) fn write(&self, offset: usize, from: &[u8]) -> Result {
        let end = offset.checked_add(from.len()).ok_or(Errno::EFBIG)?;
        if self.0.with(|data| data.reach(end)).is_none() {
            return Err(Errno::ENOSPC);
        }
        let mut done = 0;
        while done < from.len() {
            let at = offset + done;
            let count = (PAGE - at % PAGE).min(from.len() - done);
            let Some(page) = self.0.with(|data| data.own(at / PAGE)) else {
                break;
            };
            let to = with_exposed_provenance_mut::<u8>(page + at % PAGE);
            // SAFETY: the page belongs to this file, and no other thread runs.
            unsafe { to.copy_from(from[done..].as_ptr(), count) };
            done += count;
        }
        let end = end - (from.len() - done);
        self.0.with(|data| data.size = data.size.max(end));
        if done == 0 && !from.is_empty() {
            return Err(Errno::ENOSPC);
        }
        Ok(done)
    }

    /// Truncates the file, or extends it with zeros.
    pub(super) fn resize(&self, size: usize) -> Result {
        let resized = self.0.with(|data| data.resize(size));
        resized.map(|()| 0).ok_or(Errno::ENOSPC)
    }

    /// The address of a page to map for a program. With `is_shared` it is a page of the file's own,
    /// which can be written. `None` after the end, and without memory.
    pub(super) fn page(&self, index: usize, is_shared: bool) -> Option<usize> {
        self.0.with(|data| {
            if index * PAGE >= data.size {
                return None;
            }
            data.is_mapped = true;
            let own = data.pages.get(index).copied().unwrap_or(0);
            if own != 0 {
                return Some(own);
            }
            let given = data.given.get(index * PAGE..(index + 1) * PAGE);
            match given.map(|page| page.as_ptr().addr()) {
                Some(page) if page.is_multiple_of(PAGE) && !is_shared => Some(page),
                _ => data.own(index),
            }
        })
    }
}

impl Data {
    fn source(&self, at: usize, count: usize) -> Source {
        let page = self.pages.get(at / PAGE).copied().unwrap_or(0);
        if page != 0 {
            return Source::At(with_exposed_provenance_mut::<u8>(page + at % PAGE));
        }
        // Initial contents that were truncated have pages of their own from there on.
        match self.given.get(at..at + count) {
            Some(given) => Source::At(given.as_ptr()),
            None => Source::Zeros,
        }
    }

    /// A writable page with this index.
    fn own(&mut self, index: usize) -> Option<usize> {
        if self.pages.len() <= index {
            self.pages.try_reserve(index + 1 - self.pages.len()).ok()?;
            self.pages.resize(index + 1, 0);
        }
        if self.pages[index] == 0 {
            let page = frames::take_zeroed()?;
            let start = index * PAGE;
            let given = self.given.get(start..).unwrap_or_default();
            let given = &given[..given.len().min(PAGE)];
            let to = with_exposed_provenance_mut::<u8>(page);
            // SAFETY: the page is new.
            unsafe { to.copy_from_nonoverlapping(given.as_ptr(), given.len()) };
            self.pages[index] = page;
        }
        Some(self.pages[index])
    }

    /// Must come before the file becomes longer than its initial contents: the last page of those
    /// then needs a copy, followed by zeros.
    fn reach(&mut self, end: usize) -> Option<()> {
        let given = self.given.len();
        if end > given && !given.is_multiple_of(PAGE) {
            self.own(given / PAGE)?;
        }
        Some(())
    }

    fn resize(&mut self, size: usize) -> Option<()> {
        self.reach(size)?;
        if size < self.size {
            let whole = size.div_ceil(PAGE);
            if !size.is_multiple_of(PAGE)
                && let Some(page) = self.own(size / PAGE)
            {
                let from = with_exposed_provenance_mut::<u8>(page + size % PAGE);
                // SAFETY: the rest of a page of this file.
                unsafe { from.write_bytes(0, PAGE - size % PAGE) };
            }
            for page in self.pages.drain(whole.min(self.pages.len())..) {
                match page {
                    0 => {}
                    page if self.is_mapped => self.kept.push(page),
                    page => frames::give(page),
                }
            }
            self.given = &self.given[..self.given.len().min(size)];
        }
        self.size = size;
        Some(())
    }
}

impl Drop for Data {
    fn drop(&mut self) {
        let pages = self.pages.iter().chain(&self.kept);
        pages
            .filter(|&&page| page != 0)
            .for_each(|&page| frames::give(page));
    }
}
