//! Writes pages to the destination's memory.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use super::connection::invalid_data_error;
use super::sys::{Faults, populated_pages};
use super::{GuestRam, socket};
use crate::{Body, PageBatch, PageRange, PageSet};

/// The memory of the destination.
#[derive(Debug)]
pub(super) struct Memory {
    ram: GuestRam,
    page_size: usize,
    /// The pages that may contain nonzero data.
    touched: Mutex<PageSet>,
    /// The page fault handler, which is created once pages are discarded for post-copy.
    faults: Mutex<Option<Arc<Faults>>>,
    /// The set of pages that have not arrived yet, and the page that is expected next.
    due: Mutex<(PageSet, u64)>,
}

impl Memory {
    pub(super) fn new(ram: &GuestRam) -> Self {
        Self {
            ram: ram.clone(),
            page_size: ram.layout(0).page_size as usize,
            touched: Mutex::new(populated_pages(ram)),
            faults: Mutex::default(),
            due: Mutex::new((PageSet::full(ram.layout(0).pages), 0)),
        }
    }

    /// Predicts which pages a payload of `length` bytes holds, assuming raw pages that follow the
    /// previous batch. Only pages not yet received qualify, so a misprediction is harmless.
    pub(super) fn predict_pages(&self, length: usize) -> Option<PageRange> {
        let count = length / self.page_size;
        let records = length % self.page_size;
        if !RECORDS.contains(&records) || self.faults.lock().is_some() {
            return None;
        }
        let due = self.due.lock();
        let (pages, first) = &*due;
        let range = PageRange {
            first: *first,
            count: u32::try_from(count).ok()?,
        };
        let is_due = range.count > 0 && range.pages().all(|page| pages.contains(page));
        is_due.then_some(range)
    }

    /// Reads the next batch from a socket directly into the pages that it is predicted to contain.
    pub(super) fn receive(
        &self,
        socket: &OwnedFd,
        pages: PageRange,
        sum: &mut XxHash3_64,
    ) -> io::Result<()> {
        self.touched.lock().insert_range(pages);
        socket::receive(socket, &self.ram, pages, sum)
    }

    /// After a misprediction, returns the bytes that were received into these pages, so that they
    /// can be written to the right place.
    pub(super) fn copy_misplaced_bytes(&self, pages: PageRange) -> Vec<u8> {
        let mut bytes = vec![0; self.page_size * pages.count as usize];
        let places = pages.pages().zip(bytes.chunks_mut(self.page_size));
        places.for_each(|(page, bytes)| self.ram.read(page, bytes));
        bytes
    }

    /// Records that these pages have arrived.
    pub(super) fn mark_received(&self, ranges: &[PageRange]) {
        let mut due = self.due.lock();
        let (pages, next) = &mut *due;
        for &range in ranges {
            pages.remove_range(range);
            *next = range.end();
        }
    }

    /// Makes accesses to the pages in `missing` block until they arrive. The first call returns the
    /// source of fault events.
    pub(super) fn discard(&self, missing: &PageSet) -> io::Result<Option<Arc<Faults>>> {
        let mut faults = self.faults.lock();
        let watched = match &*faults {
            Some(_) => None,
            None => Some(Arc::new(Faults::watch(&self.ram)?)),
        };
        if let Some(new) = &watched {
            *faults = Some(Arc::clone(new));
        }
        // Discard all missing pages, even those never written here. With transparent huge pages, a
        // write to a neighbouring page may have populated them with zeros, and accesses to them
        // would then not fault.
        let mut touched = self.touched.lock();
        for range in missing.ranges() {
            self.ram.discard(range)?;
            touched.remove_range(range);
        }
        Ok(watched)
    }

    pub(super) fn wake(&self, page: u64) -> io::Result<()> {
        match &*self.faults.lock() {
            Some(faults) => faults.wake(page),
            None => Ok(()),
        }
    }

    /// Stops handling page faults, because all pages have arrived or no more will.
    pub(super) fn stop_watching(&self) -> io::Result<()> {
        match self.faults.lock().take() {
            Some(faults) => faults.stop(),
            None => Ok(()),
        }
    }

    /// Writes the pages of a batch that are in `wanted`. Without `replace`, pages that are already
    /// present stay unchanged.
    pub(super) fn write(
        &self,
        batch: &PageBatch<'_>,
        wanted: &[PageRange],
        replace: bool,
    ) -> io::Result<()> {
        let faults = self.faults.lock().clone();
        let mut scratch = vec![0; self.page_size];
        if batch.ranges() == wanted {
            for (pages, body) in batch.runs() {
                self.write_run(pages, body, replace, faults.as_deref(), &mut scratch)?;
            }
            return Ok(());
        }
        let is_wanted = |page| wanted.iter().any(|range| range.pages().contains(&page));
        for record in batch.records().filter(|record| is_wanted(record.page)) {
            let pages = PageRange {
                first: record.page,
                count: 1,
            };
            self.write_run(pages, record.body, replace, faults.as_deref(), &mut scratch)?;
        }
        Ok(())
    }

    fn write_run(
        &self,
        pages: PageRange,
        body: Body<'_>,
        replace: bool,
        faults: Option<&Faults>,
        scratch: &mut [u8],
    ) -> io::Result<()> {
        match (body, faults) {
            (Body::Zero, None) => self.put_zeros(pages, scratch),
            (Body::Zero, Some(faults)) => {
                for page in pages.pages() {
                    if !faults.place_zero(page)? && replace {
                        scratch.fill(0);
                        self.ram.write(page, scratch);
                    }
                }
            }
            (Body::Raw(bytes), None) => {
                self.touched.lock().insert_range(pages);
                self.ram.write(pages.first, bytes);
            }
            (Body::Raw(bytes), Some(faults)) => {
                self.touched.lock().insert_range(pages);
                self.fill_pages(pages.first, bytes, replace, faults)?;
            }
            (body, faults) => {
                let page = pages.first;
                let record = crate::Record { page, body };
                let old = |bytes: &mut [u8]| self.ram.read(page, bytes);
                let content = record.content(scratch, old).map_err(invalid_data_error)?;
                self.touched.lock().insert(page);
                match faults {
                    None => self.ram.write(page, content),
                    Some(faults) => self.fill_pages(page, content, replace, faults)?,
                }
            }
        }
        Ok(())
    }

    /// Zeroes pages. Untouched memory is already zero, and is skipped so that it stays unallocated.
    fn put_zeros(&self, pages: PageRange, scratch: &mut [u8]) {
        let touched = self.touched.lock();
        let mut old = touched.at_or_after(pages.first);
        while let Some(page) = old.filter(|&page| page < pages.end()) {
            scratch.fill(0);
            self.ram.write(page, scratch);
            old = touched.at_or_after(page + 1);
        }
    }

    /// Copies `bytes` into consecutive pages from `page` on. Pages that are already present are
    /// overwritten only if `replace` is set.
    fn fill_pages(
        &self,
        mut page: u64,
        mut bytes: &[u8],
        replace: bool,
        faults: &Faults,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            let placed = faults.fill_missing_pages(page, bytes)?;
            bytes = &bytes[placed * self.page_size..];
            page += placed as u64;
            // The next page is already present.
            if let Some((old, rest)) = bytes.split_at_checked(self.page_size) {
                if replace {
                    self.ram.write(page, old);
                }
                bytes = rest;
                page += 1;
            }
        }
        Ok(())
    }
}

/// The possible lengths of the metadata for a batch of consecutive raw pages. It consists of the
/// batch number, the records' length, a position and a count.
const RECORDS: std::ops::RangeInclusive<usize> = 10..=20;
