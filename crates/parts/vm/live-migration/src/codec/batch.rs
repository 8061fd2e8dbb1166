//! Decodes and validates a batch of pages.

use super::{Form, delta};
use crate::wire::get_varint;
use crate::{Layout, PageRange};

/// Maximum number of pages in a batch.
pub const BATCH_PAGES_MAX: u32 = 4096;

/// Bytes after the records: the batch's number and the records' length.
pub(super) const TRAILER_LEN: usize = 8;

/// Received pages, with validated numbers and lengths.
#[derive(Clone, Copy, Debug)]
pub struct PageBatch<'a> {
    number: u32,
    data: &'a [u8],
    records: &'a [u8],
    page_size: usize,
}

/// Why a batch is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch ends within a record, or within the data of one.
    #[error("a batch of pages ends too early")]
    Short,
    /// The batch contains data without a record.
    #[error("{0} bytes of a batch belong to no page")]
    Long(usize),
    /// The batch contains a page that the guest does not have.
    #[error("page {0} is beyond the guest's memory")]
    Outside(u64),
    /// The batch contains too many pages, or an empty record.
    #[error("a batch of {0} pages")]
    Count(u64),
}

/// Why the data of a page is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The page is a delta against a version that the destination does not have.
    #[error("page {0} was sent as a difference to a version that this side does not have")]
    Delta(u64),
    /// The compressed data does not decompress to a page.
    #[error("page {0} could not be decompressed")]
    Zstd(u64),
    /// The `zstd` feature is off.
    #[error("page {0} is compressed, but this program was built without decompression")]
    NoZstd(u64),
}

/// The form in which a page was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// A page of zeros.
    Zero,
    /// The page's uncompressed bytes.
    Raw(&'a [u8]),
    /// The delta against the destination's version.
    Delta(&'a [u8]),
    /// Compressed by Zstandard.
    Zstd(&'a [u8]),
}

/// One page of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The page number.
    pub page: u64,
    /// The page's contents, as encoded.
    pub body: Body<'a>,
}

impl<'a> Record<'a> {
    /// Decodes the page and returns its contents. A raw page is returned directly. Other forms are
    /// decoded into `scratch`, which must be one page long. For a delta, `old` is called to get the
    /// destination's current version.
    pub fn content<'s>(
        &self,
        scratch: &'s mut [u8],
        old: impl FnOnce(&mut [u8]),
    ) -> Result<&'s [u8], PageError>
    where
        'a: 's,
    {
        match self.body {
            Body::Raw(bytes) => return Ok(bytes),
            Body::Zero => scratch.fill(0),
            Body::Delta(bytes) => {
                old(scratch);
                delta::apply(bytes, scratch).ok_or(PageError::Delta(self.page))?;
            }
            Body::Zstd(bytes) => self.decompress(bytes, scratch)?,
        }
        Ok(scratch)
    }

    #[cfg(feature = "zstd")]
    fn decompress(&self, bytes: &[u8], page: &mut [u8]) -> Result<(), PageError> {
        match zstd::bulk::decompress_to_buffer(bytes, page) {
            Ok(length) if length == page.len() => Ok(()),
            _ => Err(PageError::Zstd(self.page)),
        }
    }

    #[cfg(not(feature = "zstd"))]
    fn decompress(&self, _: &[u8], _: &mut [u8]) -> Result<(), PageError> {
        Err(PageError::NoZstd(self.page))
    }
}

impl<'a> PageBatch<'a> {
    /// Reads the payload of a frame of [`Kind::Pages`](crate::wire::Kind::Pages).
    pub fn parse(payload: &'a [u8], layout: &Layout) -> Result<Self, BatchError> {
        let (rest, length) = payload.split_last_chunk().ok_or(BatchError::Short)?;
        let (rest, number) = rest.split_last_chunk().ok_or(BatchError::Short)?;
        let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        let data_len = rest.len().checked_sub(length).ok_or(BatchError::Short)?;
        let (data, records) = rest.split_at(data_len);
        let batch = Self {
            number: u32::from_le_bytes(*number),
            data,
            records,
            page_size: usize::try_from(layout.page_size).unwrap_or(usize::MAX),
        };
        batch.check(layout.pages)?;
        Ok(batch)
    }

    /// Returns the batch number and page range of a batch that is a single range of raw pages.
    /// `records` is the payload without the page data.
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn parse_single_raw_range(records: &[u8]) -> Option<(u32, PageRange)> {
        let (rest, length) = records.split_last_chunk()?;
        let (rest, number) = rest.split_last_chunk()?;
        let mut walk = Walk {
            data: &[],
            records: rest,
            page_size: 0,
            next: 0,
        };
        let run = walk.next_run()?;
        let is_all = walk.records.is_empty() && rest.len() == u32::from_le_bytes(*length) as usize;
        let count = u32::try_from(run.count).ok()?;
        let first = run.first;
        (is_all && run.form == Form::Raw)
            .then_some((u32::from_le_bytes(*number), PageRange { first, count }))
    }

    fn check(&self, pages: u64) -> Result<(), BatchError> {
        let mut walk = self.walk();
        let mut count = 0;
        while !walk.records.is_empty() {
            let run = walk.next_run().ok_or(BatchError::Short)?;
            count += run.count;
            if run.count == 0 || count > u64::from(BATCH_PAGES_MAX) {
                return Err(BatchError::Count(count));
            }
            let end = run.first.checked_add(run.count);
            if end.is_none_or(|end| end > pages) {
                return Err(BatchError::Outside(run.first));
            }
            for _ in 0..run.count {
                walk.read_body(run.form).ok_or(BatchError::Short)?;
            }
        }
        match walk.data.len() {
            0 => Ok(()),
            left => Err(BatchError::Long(left)),
        }
    }

    fn walk(&self) -> Walk<'a> {
        Walk {
            data: self.data,
            records: self.records,
            page_size: self.page_size,
            next: 0,
        }
    }

    /// The batch's number, which the acknowledgement repeats.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The batch's pages, in the order of their data.
    pub fn ranges(&self) -> Vec<PageRange> {
        let mut ranges = Vec::new();
        self.records()
            .for_each(|record| PageRange::append(&mut ranges, record.page));
        ranges
    }

    /// Like [`records`](Self::records), but yields each run of consecutive raw pages or zero pages
    /// as one item. For a raw run, the [`Body::Raw`] contains the data of all its pages.
    pub fn runs(&self) -> impl Iterator<Item = (PageRange, Body<'a>)> + use<'a> {
        let mut walk = self.walk();
        let mut rest: Option<Run> = None;
        std::iter::from_fn(move || {
            let run = rest.take().or_else(|| walk.next_run())?;
            let first = run.first;
            let whole = matches!(run.form, Form::Zero | Form::Raw);
            let count = if whole { run.count } else { 1 };
            let body = match run.form {
                Form::Raw => {
                    let length = usize::try_from(count).ok()?.checked_mul(walk.page_size)?;
                    Body::Raw(walk.data(length)?)
                }
                form => walk.read_body(form)?,
            };
            rest = (count < run.count).then(|| Run {
                first: first + 1,
                count: run.count - 1,
                form: run.form,
            });
            let count = u32::try_from(count).ok()?;
            Some((PageRange { first, count }, body))
        })
    }

    /// The pages in the order in which they were sent.
    pub fn records(&self) -> impl Iterator<Item = Record<'a>> + use<'a> {
        let mut walk = self.walk();
        let mut run: Option<Run> = None;
        std::iter::from_fn(move || {
            if run.is_none_or(|run| run.count == 0) {
                run = walk.next_run();
            }
            let run = run.as_mut()?;
            let page = run.first;
            run.first += 1;
            run.count -= 1;
            let body = walk.read_body(run.form)?;
            Some(Record { page, body })
        })
    }
}

/// Consecutive pages with the same encoding.
#[derive(Clone, Copy)]
struct Run {
    first: u64,
    count: u64,
    form: Form,
}

struct Walk<'a> {
    data: &'a [u8],
    records: &'a [u8],
    page_size: usize,
    /// The page after the last run.
    next: u64,
}

impl<'a> Walk<'a> {
    fn next_run(&mut self) -> Option<Run> {
        let gap = get_varint(&mut self.records)?;
        let head = get_varint(&mut self.records)?;
        let run = Run {
            first: self.next.wrapping_add(gap),
            count: head >> 2,
            form: match head & 3 {
                0 => Form::Zero,
                1 => Form::Raw,
                2 => Form::Delta,
                _ => Form::Zstd,
            },
        };
        self.next = run.first.saturating_add(run.count);
        Some(run)
    }

    fn read_body(&mut self, form: Form) -> Option<Body<'a>> {
        let length = match form {
            Form::Zero => return Some(Body::Zero),
            Form::Raw => self.page_size,
            Form::Delta | Form::Zstd => usize::try_from(get_varint(&mut self.records)?).ok()?,
        };
        let bytes = self.data(length)?;
        Some(match form {
            Form::Delta => Body::Delta(bytes),
            Form::Zstd => Body::Zstd(bytes),
            _ => Body::Raw(bytes),
        })
    }

    fn data(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.data.split_at_checked(length)?;
        self.data = rest;
        Some(bytes)
    }
}
