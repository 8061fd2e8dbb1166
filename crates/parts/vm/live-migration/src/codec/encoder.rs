//! Encodes a batch of pages.

use std::hash::Hasher;

use twox_hash::XxHash3_64;

use super::batch::TRAILER_LEN;
use super::{BATCH_PAGES_MAX, DeltaCache, Form, delta};
use crate::wire::{FrameWriter, HEADER_LEN, Kind, put_varint};
use crate::{Config, Layout, PageRange};

/// Pages that a source wants to send.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Batch {
    /// The batch's number, which the acknowledgement repeats.
    pub number: u32,
    /// The page ranges to send.
    pub pages: Vec<PageRange>,
    /// Whether the destination keeps its current versions of these pages, so that deltas against
    /// them can be sent.
    pub delta: bool,
}

/// Encodes batches as frames.
///
/// Guest memory may change while it is read, so each page is copied once, and the copy is hashed
/// and sent.
#[derive(Debug)]
pub struct PageEncoder {
    page_size: usize,
    /// The frame: header, data, records.
    frame: Vec<u8>,
    records: Vec<u8>,
    packed: Vec<u8>,
    cache: Option<DeltaCache>,
    compress: Option<i32>,
}

impl PageEncoder {
    /// Creates an encoder that only elides zero pages, and sends all others raw.
    pub fn new(layout: &Layout) -> Self {
        Self {
            page_size: usize::try_from(layout.page_size).expect("at most 2 MiB"),
            frame: Vec::new(),
            records: Vec::new(),
            packed: Vec::new(),
            cache: None,
            compress: None,
        }
    }

    /// Creates an encoder as `config` specifies, for a connection with `channels` channels.
    pub fn of(config: &Config, layout: &Layout, channels: u16) -> Self {
        let mut encoder = Self::new(layout);
        if config.delta_pages > 0 && channels == 1 {
            encoder.cache = Some(DeltaCache::new(config.delta_pages));
        }
        encoder.compress = config.zstd;
        encoder
    }

    /// Enables delta encoding of resent pages, with a cache of `pages` previously sent versions. A
    /// delta is used only if it is shorter than the page.
    ///
    /// With deltas, use one encoder for all channels, and [`reset`](Self::reset) it whenever the
    /// connection was lost.
    #[must_use]
    pub fn with_deltas(mut self, pages: usize) -> Self {
        self.cache = Some(DeltaCache::new(pages));
        self
    }

    /// Compresses pages by Zstandard at `level` if that makes them shorter.
    #[cfg(feature = "zstd")]
    #[must_use]
    pub fn with_zstd(mut self, level: i32) -> Self {
        self.compress = Some(level);
        self
    }

    /// Clears the delta cache.
    pub fn reset(&mut self) {
        if let Some(cache) = &mut self.cache {
            cache.clear();
        }
    }

    /// Encodes `batch` as a frame. `read` copies each page from guest memory.
    ///
    /// # Panics
    ///
    /// If the batch has more pages than a frame can hold, which never happens with batches of
    /// [`Source`](crate::Source).
    pub fn encode(
        &mut self,
        writer: &mut FrameWriter,
        batch: &Batch,
        mut read: impl FnMut(u64, &mut [u8]),
    ) -> &[u8] {
        let count = batch.pages.iter().map(|range| range.count).sum::<u32>();
        assert!(count <= BATCH_PAGES_MAX, "a batch of {count} pages");
        let room = HEADER_LEN + self.page_size * (count as usize);
        if self.frame.len() < room {
            self.frame.resize(room, 0);
        }
        self.records.clear();
        let mut end = HEADER_LEN;
        let mut runs = Runs::default();
        for page in batch.pages.iter().flat_map(|range| range.pages()) {
            let space = &mut self.frame[end..end + self.page_size];
            read(page, space);
            let (form, length) = encode_shortest(
                page,
                space,
                batch.delta,
                self.cache.as_mut(),
                self.compress,
                &mut self.packed,
            );
            runs.add_page(page, form, length, &mut self.records);
            end += length;
        }
        runs.flush(&mut self.records);
        self.finish(writer, batch.number, end)
    }

    /// Whether pages are only sent raw or as zero.
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn is_plain(&self) -> bool {
        self.cache.is_none() && self.compress.is_none()
    }

    /// Builds the frame's header and trailer, so that the raw pages of `batch` can be sent directly
    /// from guest memory. The pages must not change meanwhile. `read` copies a page for inspection.
    /// Returns the header, the raw pages to send and the trailer.
    #[cfg_attr(not(feature = "linux"), expect(dead_code))]
    pub(crate) fn encode_header_and_trailer(
        &mut self,
        writer: &mut FrameWriter,
        batch: &Batch,
        mut read: impl FnMut(u64, &mut [u8]),
    ) -> ([u8; HEADER_LEN], Vec<PageRange>, &[u8]) {
        self.packed.resize(self.page_size, 0);
        self.records.clear();
        let (mut runs, mut raw) = (Runs::default(), Vec::new());
        let (mut sum, mut length) = (XxHash3_64::new(), 0);
        for page in batch.pages.iter().flat_map(|range| range.pages()) {
            read(page, &mut self.packed);
            let form = if is_zero(&self.packed) {
                Form::Zero
            } else {
                sum.write(&self.packed);
                length += self.page_size;
                PageRange::append(&mut raw, page);
                Form::Raw
            };
            runs.add_page(page, form, 0, &mut self.records);
        }
        runs.flush(&mut self.records);
        self.end_records(batch.number);
        sum.write(&self.records);
        length += self.records.len();
        let header = writer.build_header(Kind::Pages, length, sum.finish());
        (header, raw, &self.records)
    }

    /// Appends the batch's number and the records' length to the records.
    fn end_records(&mut self, number: u32) {
        let records = u32::try_from(self.records.len()).expect("some bytes for each page");
        self.records.extend_from_slice(&number.to_le_bytes());
        self.records.extend_from_slice(&records.to_le_bytes());
        debug_assert!(self.records.len() >= TRAILER_LEN);
    }

    /// Appends the records to the data, which ends at `end`, and writes the header in front of it.
    fn finish(&mut self, writer: &mut FrameWriter, number: u32, end: usize) -> &[u8] {
        self.end_records(number);
        let length = end + self.records.len();
        if self.frame.len() < length {
            self.frame.resize(length, 0);
        }
        self.frame[end..length].copy_from_slice(&self.records);
        let header = writer.header(Kind::Pages, &self.frame[HEADER_LEN..length]);
        self.frame[..HEADER_LEN].copy_from_slice(&header);
        &self.frame[..length]
    }
}

/// Encodes the page in `space` in place, in its shortest form, and returns that form and its
/// length.
fn encode_shortest(
    page: u64,
    space: &mut [u8],
    delta: bool,
    cache: Option<&mut DeltaCache>,
    level: Option<i32>,
    packed: &mut Vec<u8>,
) -> (Form, usize) {
    let zero = is_zero(space);
    let mut form = if zero { Form::Zero } else { Form::Raw };
    packed.clear();
    if let Some(cache) = cache.filter(|_| delta) {
        // A delta is worth decoding only if it saves at least half of the page.
        let old = cache.get(page).filter(|_| !zero);
        if old.is_some_and(|old| delta::encode(old, space, space.len() / 2, packed)) {
            form = Form::Delta;
        }
        cache.put(page, space);
    }
    if form == Form::Raw && compress(space, level, packed) {
        form = Form::Zstd;
    }
    match form {
        Form::Zero => (form, 0),
        Form::Raw => (form, space.len()),
        Form::Delta | Form::Zstd => {
            space[..packed.len()].copy_from_slice(packed);
            (form, packed.len())
        }
    }
}

#[cfg(feature = "zstd")]
fn compress(page: &[u8], level: Option<i32>, packed: &mut Vec<u8>) -> bool {
    let Some(level) = level else { return false };
    packed.resize(page.len() * 3 / 4, 0);
    // Compression fails if the result does not fit into the buffer, that is, if it saves too
    // little.
    let length = zstd::bulk::compress_to_buffer(page, packed, level);
    length.is_ok_and(|length| {
        packed.truncate(length);
        true
    })
}

#[cfg(not(feature = "zstd"))]
fn compress(_: &[u8], _: Option<i32>, _: &mut Vec<u8>) -> bool {
    false
}

fn is_zero(page: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    page.chunks(ZEROS.len())
        .all(|part| *part == ZEROS[..part.len()])
}

/// Merges consecutive pages of one form into a record.
#[derive(Default)]
struct Runs {
    /// The page number just past the end of the last record that was written.
    written: u64,
    first: u64,
    count: u64,
    form: Option<Form>,
    lengths: Vec<u8>,
}

impl Runs {
    fn add_page(&mut self, page: u64, form: Form, length: usize, out: &mut Vec<u8>) {
        if self.form != Some(form) || page != self.first + self.count {
            self.flush(out);
            self.first = page;
            self.form = Some(form);
        }
        self.count += 1;
        if matches!(form, Form::Delta | Form::Zstd) {
            put_varint(&mut self.lengths, length as u64);
        }
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        let Some(form) = self.form.take() else { return };
        // Pages may be in any order: a step back is encoded as a large wrapping step.
        put_varint(out, self.first.wrapping_sub(self.written));
        put_varint(out, self.count << 2 | form as u64);
        out.append(&mut self.lengths);
        self.written = self.first + self.count;
        self.count = 0;
    }
}
