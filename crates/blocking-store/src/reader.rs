//! Reads one version of an object, range by range.

use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf, Bytes};
use object_store::GetOptions;
use object_store::path::Path;

use crate::BlockingStore;

/// The first and the maximum size of a range request. Requests start small, since many readers need
/// only a header.
const REQUEST_BYTES: Range<u64> = 64 << 10..4 << 20;

/// A range of an object. See [`BlockingStore::reader`].
#[derive(Debug)]
pub struct Reader {
    store: BlockingStore,
    path: Path,
    e_tag: Option<String>,
    unrequested: Range<u64>,
    request_bytes: u64,
    buffer: Bytes,
}

impl BlockingStore {
    /// Reads `range` of an object. A read fails if the object no longer has this `ETag`.
    pub fn reader(&self, path: Path, e_tag: Option<String>, range: Range<u64>) -> Reader {
        Reader {
            store: self.clone(),
            path,
            e_tag,
            unrequested: range,
            request_bytes: REQUEST_BYTES.start,
            buffer: Bytes::new(),
        }
    }
}

impl Reader {
    fn fetch_next_range(&mut self) -> io::Result<()> {
        let Range { start, end } = self.unrequested;
        let length = self.request_bytes.min(end - start);
        let options = GetOptions::new().with_range(Some(start..start + length));
        let (e_tag, bytes) = self.store.wait(async {
            let response = self.store.store.get_opts(&self.path, options).await?;
            Ok((response.meta.e_tag.clone(), response.bytes().await?))
        })?;
        // Compare the `ETag`s here, because not every store honours `If-Match`. Ignore quotes,
        // because some stores quote the tag only in headers.
        let tags = self.e_tag.as_deref().zip(e_tag.as_deref());
        if tags.is_some_and(|(a, b)| a.trim_matches('"') != b.trim_matches('"'))
            || bytes.len() as u64 != length
        {
            return Err(io::Error::other(
                "the object changed after it was listed: list it again",
            ));
        }
        self.buffer = bytes;
        self.unrequested.start += length;
        self.request_bytes = REQUEST_BYTES.end.min(8 * self.request_bytes);
        Ok(())
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() && !self.unrequested.is_empty() {
            self.fetch_next_range()?;
        }
        (&mut self.buffer).reader().read(buffer)
    }
}
