//! Reads one version of an object, range by range.

use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf, Bytes};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectMeta, Result};

use crate::BlockingStore;
use crate::errors::{generic, is_denied, is_unsupported};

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

    /// Reads a whole object, range by range.
    ///
    /// # Errors
    ///
    /// If the object is missing, is replaced meanwhile, or the store fails.
    pub fn get(&self, path: &Path) -> Result<Vec<u8>> {
        let first = (!self.is_local()).then_some(0..REQUEST_BYTES.end);
        let (object, start) = match self.fetch(path, first) {
            Ok(answer) => answer,
            Err(error @ Error::NotFound { .. }) => return Err(error),
            // S3 answers 403 for a missing object, unless the role may list the whole bucket.
            Err(error) if is_denied(&error) && self.is_unlisted(path) => {
                return Err(Error::NotFound {
                    path: path.to_string(),
                    source: error.into(),
                });
            }
            Err(error) if is_unsupported(&error) => self.fetch(path, None)?,
            // An empty object has no range.
            Err(_) if self.head(path).is_ok_and(|object| object.size == 0) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut bytes = Vec::from(start);
        let mut rest = self.reader(path.clone(), object.e_tag, bytes.len() as u64..object.size);
        rest.request_bytes = REQUEST_BYTES.end;
        while !rest.unrequested.is_empty() {
            rest.fetch_next_range()?;
            bytes.extend_from_slice(&rest.buffer);
        }
        Ok(bytes)
    }

    /// Returns whether a listing shows that the object is missing.
    fn is_unlisted(&self, path: &Path) -> bool {
        let listed = self.list(&path.parent().unwrap_or_default());
        listed.is_ok_and(|listed| listed.objects.iter().all(|object| object.location != *path))
    }

    fn fetch(&self, path: &Path, range: Option<Range<u64>>) -> Result<(ObjectMeta, Bytes)> {
        self.wait(async {
            let response = self
                .store
                .get_opts(path, GetOptions::new().with_range(range))
                .await?;
            Ok((response.meta.clone(), response.bytes().await?))
        })
    }
}

impl Reader {
    fn fetch_next_range(&mut self) -> Result<()> {
        let Range { start, end } = self.unrequested;
        let length = self.request_bytes.min(end - start);
        let (object, bytes) = self.store.fetch(&self.path, Some(start..start + length))?;
        // Compare the `ETag`s here, because not every store honours `If-Match`. Ignore quotes,
        // because some stores quote the tag only in headers.
        let tags = self.e_tag.as_deref().zip(object.e_tag.as_deref());
        if tags.is_some_and(|(a, b)| a.trim_matches('"') != b.trim_matches('"'))
            || bytes.len() as u64 != length
        {
            return Err(generic(
                "read",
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
